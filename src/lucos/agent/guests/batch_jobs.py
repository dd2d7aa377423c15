"""The Jobs port (`actors.jobs`) for real guests, through their guest agents.

A command runs detached, and its state is in files of the guest. So it outlives suspends, migrations and
agents, and each step here can be repeated.
"""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
import tempfile
import time
from collections.abc import Awaitable, Callable
from shlex import quote

from msgspec.structs import replace

from lucos.actors import Message
from lucos.actors.jobs import KeepJobFiles, RunTasks, Task, TaskChanged, TaskState, TaskStates
from lucos.actors.ports import Ran
from lucos.common.errors import EnvironmentMissing, LucError, UnknownObject
from lucos.control.calls import serve
from lucos.model.ve.vjob import GUEST_FILES, LOG_BYTES_MAX, RESULTS_BYTES_MAX, Exit
from lucos.storage.jobfiles import JobFiles

log = logging.getLogger("lucos.jobs")

STEP_S = 120.0
SILENT_S = 600.0
POLL_MIN_S, POLL_MAX_S = 1.0, 10.0
PIECE_BYTES = 256 * 1024
READ_BYTES = 32 * PIECE_BYTES
# From SIGTERM to SIGKILL.
TERM_S = 10.0

Shell = Callable[[str, str, bytes], Awaitable[Ran]]
"""Runs a shell command in a VM, with standard input."""

# $state is in memory: the exit status can be written even on a full disk, and a reboot deletes it.
_STATUS = """
if read -r pid <$state/wrapper && kill -0 $pid && [ ! -s $state/end ]; then
    echo running; [ -e $state/pid ] || echo waiting for cloud-init, or unpacking its input
elif [ -s $state/end ]; then cat $state/end $state/error
elif [ -s $state/wrapper ]; then echo killed
elif [ -d $state ]; then echo running
elif [ -e $files/log ]; then echo lost
else echo new; fi
"""
_WRAPPER = """
cd $home; : >$files/log; : >$files/results; : >$state/error; code=-
[ ! -d $root/run/cloud-init ] || cloud-init status --wait
if [ ! -e $input ] || tar -xzof $input 2>$state/stderr; then
    rm -f $files/input*
    HOME=${{HOME:-$home}} {variables} setsid sh -e $state/run >>$files/log 2>&1 &
    echo $! >$state/pid; wait $!; code=$?
    [ ! -e $state/stop ] || code=-
    set --
    for path in {results}; do
        if [ -e "$path" ]; then set -- "$@" "$path"; else echo "it left no ${{path#./}}" >$state/error; fi
    done
    [ $# = 0 ] || tar -chf $files/results "$@" 2>$state/stderr ||
        echo "its results are incomplete: $(grep -vi 'removing leading' $state/stderr)" >$state/error
else echo "its input cannot be unpacked: $(cat $state/stderr)" >$state/error; fi
[ ! -e $state/stop ] || echo "it was stopped" >$state/error
echo $code $(wc -c <$files/log) $(wc -c <$files/results) >$state/end
"""


class _Silent(LucError):
    """The guest did not answer."""


class _Broken(LucError):
    """A permanent failure: retrying would not help."""


class Jobs:
    """Runs batch tasks in this host's guests. `root` is prefixed to all guest paths."""

    def __init__(
        self, shell: Shell, files: JobFiles, send: Callable[[str, Message], None], root: str = ""
    ) -> None:
        self.shell, self.files, self.root = shell, files, root
        self._send = send
        self._leader = ""
        self._runs: dict[tuple[str, str, int], _Run] = {}
        self.receive = serve(send, {RunTasks: self._run_tasks, KeepJobFiles: self._keep})

    def _run_tasks(self, request: RunTasks, sender: str) -> TaskStates:
        self._leader = sender
        tasks = {(task.vm, task.key, task.attempt): task for task in request.tasks}
        for key in self._runs.keys() - tasks.keys():
            self._runs.pop(key).work.cancel()
        for key, task in tasks.items():
            self._runs[key] = self._runs.get(key) or _Run(self, task)
            self._runs[key].task = task
        return TaskStates(request.call_id, {run.task.vm: run.state for run in self._runs.values()})

    def changed(self) -> None:
        self._send(self._leader, TaskChanged())

    def close(self) -> None:
        for run in self._runs.values():
            run.work.cancel()
        self.files.close()

    async def _keep(self, message: KeepJobFiles, _sender: str) -> None:
        try:
            await asyncio.to_thread(self.files.keep_only, set(message.keys))
        except LucError as error:
            log.warning("old files of jobs were not deleted: %s", error)


class _Run:
    def __init__(self, port: Jobs, task: Task) -> None:
        self._port = port
        self.task = task
        self.state = TaskState(started=task.started)
        root = port.root
        places = {
            "root": "",
            "home": "/job",
            "state": f"/run/luc-job-{task.key}",
            "files": GUEST_FILES + task.key,
        }
        self._places = " ".join(f"{name}={quote(root + path)}" for name, path in places.items())
        self._stopped_s: float | None = None
        self.work = asyncio.ensure_future(self._work())

    def _note(self, note: str) -> None:
        self.state = replace(self.state, note=note)

    async def _work(self) -> None:
        began_s, silent_s = time.monotonic(), 0.0
        while True:
            try:
                await self._step()
                silent_s = 0.0
            except _Silent as error:
                absent = isinstance(error.__cause__, EnvironmentMissing)
                cause = error.message.removeprefix(f"{self.task.vm}: ") if absent else ""
                self._note(f"waiting for the guest agent of {self.task.vm}" + (cause and f": {cause}"))
                silent_s = silent_s or time.monotonic()
                if time.monotonic() > silent_s + SILENT_S or (self.task.stop and not self.state.started):
                    why = f"its guest hangs, has a full disk, or lacks qemu-guest-agent ({error.message})"
                    self.state = TaskState(exit=Exit(error=cause or why))
            except (_Broken, UnknownObject) as error:
                self.state = TaskState(exit=Exit(error=error.message))
            except (LucError, OSError) as error:
                self._note(f"its files cannot be copied yet: {error}")
                await asyncio.sleep(POLL_MAX_S)
            if self.state.exit or self.state.lost:
                self._port.changed()
                return
            await asyncio.sleep(min(max((time.monotonic() - began_s) / 20, POLL_MIN_S), POLL_MAX_S))

    async def _sh(self, line: str, data: bytes = b"") -> bytes:
        try:
            ran = await self._port.shell(self.task.vm, f"{self._places}\n{line}", data)
        except LucError as error:
            raise _Silent(error.message) from error
        if ran.code:
            raise _Broken(f"its files cannot be copied: {_first_line(ran.err)}")
        return ran.out

    async def _step(self) -> None:
        status, _, more = (await self._sh(_STATUS)).partition(b"\n")
        if status == b"lost" or (status == b"new" and self.state.started):
            self.state = TaskState(lost=True)
        elif status == b"new":
            await self._start()
            self.state = TaskState(started=True)
            self._port.changed()
        elif status == b"running":
            self.state = TaskState(_first_line(more), started=True)
            if self.task.stop:
                self._stopped_s = self._stopped_s or time.monotonic()
                signal = "KILL" if time.monotonic() > self._stopped_s + TERM_S else "TERM"
                await self._sh(f": >$state/stop; read -r pid <$state/pid && kill -{signal} -$pid; :")
        elif end := re.fullmatch(rb"(-|\d{1,3}) (\d{1,18}) (\d{1,18})", status):
            ended = Exit(None if end[1] == b"-" else int(end[1]), _first_line(more))
            self.state = TaskState(exit=await self._collect(ended, int(end[2]), int(end[3])))
        else:
            raise _Broken(f"something in the guest killed its shell, or deleted {GUEST_FILES}{self.task.key}")

    async def _start(self) -> None:
        command, offset = self.task.command, 0
        # Use a unique name, as a piece of an earlier try may still be in transit.
        archive = f"$files/input{secrets.token_hex(4)}"
        await self._sh("mkdir -p $home $files ${state%/*}")
        read = self._port.files.read
        while command.input and (data := await asyncio.to_thread(read, command.input, offset, READ_BYTES)):
            for at in range(0, len(data), PIECE_BYTES):
                self._note(f"copying its input: {(offset + at) >> 20} MiB so far")
                await self._sh(f"cat >>{archive}", data[at : at + PIECE_BYTES])
            offset += len(data)
        variables = " ".join(f"{name}={quote(value)}" for name, value in self.task.variables.items())
        steps = _WRAPPER.format(variables=variables, results=" ".join(map(_pattern, command.results)))
        wrapper = f"{self._places} input={archive}\n{steps}"
        start = (
            f"mkdir $state || exit 0\nprintf '%s\\n' {quote(command.run)} >$state/run\n"
            f"setsid sh -c {quote(wrapper)} </dev/null >/dev/null 2>&1 &\necho $! >$state/wrapper"
        )
        await self._sh('eval "$(cat)"', start.encode())

    async def _collect(self, ended: Exit, log_bytes: int, results_bytes: int) -> Exit:
        skipped = max(log_bytes - LOG_BYTES_MAX, 0) // PIECE_BYTES * PIECE_BYTES
        ended = replace(ended, log=await self._store("log", skipped, log_bytes))
        if results_bytes > RESULTS_BYTES_MAX:
            sizes = f"{results_bytes >> 20} MiB, and the limit is {RESULTS_BYTES_MAX >> 20}"
            return replace(ended, error=f"its results are too large: {sizes}")
        return replace(ended, results=await self._store("results", 0, results_bytes))

    async def _store(self, what: str, begin: int, end: int) -> str:
        """Copy a range of a guest's file to the store, and return its name there."""
        if not end:
            return ""
        name = f"{self.task.key}.{secrets.token_hex(4)}.{what}"
        with tempfile.TemporaryFile(dir="/var/tmp") as file:
            if begin:
                file.write(f"[the first {begin} bytes were not kept]\n".encode())
            for at in range(begin, end, PIECE_BYTES):
                self._note(f"copying its {what}: {100 * at // end} %")
                piece = await self._sh(
                    f"dd if=$files/{what} bs={PIECE_BYTES} skip={at // PIECE_BYTES} count=1"
                )
                wanted = min(PIECE_BYTES, end - at)
                if file.write(piece[:wanted]) != wanted:
                    raise _Broken(f"a piece of its {what} is missing")
            await asyncio.to_thread(self._port.files.put, name, file)
        return name


def _pattern(path: str) -> str:
    """A path for the shell, in which only * and ? are special."""
    parts = re.findall(r"[*?]|[^*?]+", path if path.startswith("/") else f"./{path}")
    return "".join(part if part in "*?" else quote(part) for part in parts)


def _first_line(output: bytes) -> str:
    return output.strip().partition(b"\n")[0][:200].decode(errors="replace")
