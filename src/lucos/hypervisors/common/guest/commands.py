"""Runs commands in guests through qemu-guest-agent: starts each one, then polls until it has ended."""

from __future__ import annotations

import asyncio
import secrets
import time
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from lucos.actors.ports import Ran, RunCommand
from lucos.common.errors import (
    Busy,
    EnvironmentMissing,
    InputError,
    LucError,
    OperationFailed,
    Refused,
    ResultLost,
    UnknownObject,
)
from lucos.hypervisors.common.guest import powershell
from lucos.hypervisors.common.guest.agent import Guests, NoAgent, NoAnswer, Rejected
from lucos.model.vm.guest_commands import FilePiece

# Both streams, in base64, must fit into one message between agents.
STREAM_BYTES_MAX = 1024 * 1024
# With twice as much, a request gets stuck between libvirt and qemu-guest-agent.
SEND_BYTES_MAX = 90 * 1024
_EXEC, _STATUS = "guest-exec", "guest-exec-status"
_NEEDED = (_EXEC, _STATUS, *(f"guest-file-{verb}" for verb in ("open", "close", "read", "write", "seek")))
_WHILE_FROZEN = {
    f"guest-{name}" for name in ("ping", "info", "sync", "sync-delimited", "fsfreeze-status", "fsfreeze-thaw")
}
_ALLOW = (
    "allow them in the guest, on Red Hat and its kin in /etc/sysconfig/qemu-ga, and restart "
    "qemu-guest-agent; luc exec --ssh works without them"
)
_SELINUX = "if SELinux confines the agent, run in the guest: semanage permissive -a virt_qemu_ga_t"
_FIRST_S, _LAST_S = 0.04, 1.0
"""Shortest and longest pause between polls. qemu-guest-agent does not report that a command has ended."""
# The line comes by standard input, so that no shell's quotes are needed. The guest cuts the output, as
# libvirt drops an answer of more than 4 MiB.
_SHELL = f"""line=$(cat); exec </dev/null 5>&1
first() {{ head -c {STREAM_BYTES_MAX + 1}; exec cat >/dev/null; }}
run() {{ sh -c "$line" 3>&- 4>&- 5>&-; echo $? >&4; }}
exit $({{ {{ run 2>&1 >&3 | first >&2; }} 3>&1 | first >&5; }} 4>&1)"""


class _Windows(EnvironmentMissing):
    """A line for sh was meant for a guest that runs Windows."""


class Commands:
    """`work_on` names the work under way that may pause or freeze a VM, such as a checkpoint."""

    def __init__(
        self, agents: Guests, lacks_agent: Callable[[str], bool], work_on: Callable[[str], str]
    ) -> None:
        self._agents, self._lacks_agent, self._work_on = agents, lacks_agent, work_on
        self._running = 0

    async def run(self, request: RunCommand) -> Ran:
        """Run the command line, or wait for the process of an earlier one, for at most `for_s`."""
        self._running += 1
        try:
            until_s = time.monotonic() + request.for_s
            if request.piece:
                return Ran(0, 0, await self._transfer(request.vm, request.piece, request.data))
            if request.pid:
                return await self._wait(request.vm, request.pid, until_s)
            pid = await self._begin(request)
            with suppress(UnknownObject, Refused):  # the VM migrated or paused: do not rerun the command
                return await self._wait(request.vm, pid, until_s)
            return Ran(pid)
        finally:
            self._running -= 1

    async def _wait(self, vm: str, pid: int, until_s: float) -> Ran:
        began_s = time.monotonic()
        while True:
            # Polling takes CPU from the commands, so poll less often when many run.
            await asyncio.sleep(min(max(_FIRST_S * self._running, (time.monotonic() - began_s) / 3), _LAST_S))
            status = await self._ask(vm, _STATUS, {"pid": pid})
            if status["exited"]:
                out, err = (b64decode(status.get(name, "")) for name in ("out-data", "err-data"))
                # Report death by a signal as shells do: 128 + its number. Windows gives an NTSTATUS.
                signal = status.get("signal", 0)
                code = status.get("exitcode", 128 + signal if 0 <= signal < 128 else signal)
                cut = max(len(out), len(err)) > STREAM_BYTES_MAX
                return Ran(pid, code, out[:STREAM_BYTES_MAX], err[:STREAM_BYTES_MAX], cut)
            if time.monotonic() > until_s:
                return Ran(pid)

    async def _begin(self, request: RunCommand) -> int:
        """Start the command and return its PID. Trying sh first saves an OS query for most guests."""
        if request.shell == "powershell":
            return await self._begin_powershell(request.vm, request.line)
        try:
            return await self._begin_sh(request)
        except _Windows:
            if request.shell == "sh":
                raise
        return await self._begin_powershell(request.vm, powershell.from_words(request.line))

    async def _begin_sh(self, request: RunCommand) -> int:
        vm, line = request.vm, request.line.encode()
        if len(line) > SEND_BYTES_MAX:
            hint = "luc cp copies a script to the guest"
            raise InputError(f"a command has {SEND_BYTES_MAX >> 10} KiB at most", hint=hint)
        try:
            if request.data:
                line = f"exec <{(path := await self._stage(vm, request.data))}; rm {path}\n".encode() + line
            shell = {"path": "/bin/sh", "arg": ["-c", _SHELL], "capture-output": True}
            begun = await self._ask(vm, _EXEC, {**shell, "input-data": b64encode(line).decode()})
        except Rejected:
            if await self._runs_windows(vm):
                hint = "luc exec runs PowerShell there, and luc cp takes paths such as C:/data"
                raise _Windows(f"{vm}: its guest runs Windows, and this needs /bin/sh", hint=hint) from None
            raise
        return int(begun["pid"])

    async def _begin_powershell(self, vm: str, line: str) -> int:
        program = {"path": powershell.PROGRAM, "arg": powershell.arguments(line, STREAM_BYTES_MAX + 1)}
        try:
            return int((await self._ask(vm, _EXEC, {**program, "capture-output": True}))["pid"])
        except Rejected:
            if await self._runs_windows(vm):
                raise
            raise InputError(f"{vm}: its guest does not run Windows", hint="its paths begin with /") from None

    async def _stage(self, vm: str, data: bytes) -> str:
        # qemu-guest-agent creates files that anyone may read and write, so use root's folder.
        path = f"/root/.luc-input-{secrets.token_hex(8)}"
        async with self._open(vm, path, "w") as file:
            try:
                await self._write(vm, file, data)
            except LucError:
                with suppress(LucError):
                    await self._begin(RunCommand(0, vm, f"rm {path}"))
                raise
        return path

    async def _transfer(self, vm: str, piece: FilePiece, data: bytes) -> bytes:
        if not piece.count_bytes:
            await self._append(vm, piece.path, data)
            return b""
        async with self._open(vm, piece.path, "r") as file:
            await self._ask(vm, "guest-file-seek", {**file, "offset": piece.offset_bytes, "whence": 0})
            read = await self._ask(vm, "guest-file-read", {**file, "count": piece.count_bytes})
            return b64decode(read["buf-b64"])[: piece.count_bytes]

    async def _append(self, vm: str, path: str, data: bytes) -> None:
        file = None
        try:
            # The agent for Windows knows no mode "ab", and translates no line ends.
            async with self._open(vm, path, "a") as file:
                await self._write(vm, file, data)
        except UnknownObject:
            if file is None:
                raise
            # Repeating the request on the VM's new host would append some of the data twice.
            raise ResultLost(f"{vm} left its host while {path} was written", hint="copy it again") from None

    @asynccontextmanager
    async def _open(self, vm: str, path: str, mode: str) -> AsyncIterator[dict[str, int]]:
        file = {"handle": await self._ask(vm, "guest-file-open", {"path": path, "mode": mode})}
        try:
            yield file
        except LucError:
            with suppress(LucError):
                await self._ask(vm, "guest-file-close", file)
            raise
        await self._ask(vm, "guest-file-close", file)

    async def _write(self, vm: str, file: dict[str, int], data: bytes) -> None:
        for at in range(0, len(data), SEND_BYTES_MAX):
            piece = b64encode(data[at : at + SEND_BYTES_MAX]).decode()
            await self._ask(vm, "guest-file-write", {**file, "buf-b64": piece})

    async def _runs_windows(self, vm: str) -> bool:
        with suppress(Rejected):
            return bool((await self._ask(vm, "guest-get-osinfo", {})).get("id") == "mswindows")
        return False

    async def _check_enabled(self, vm: str, command: str) -> None:
        """Raise the reason, if the agent has rejected `command` because it is switched off."""
        try:
            known = (await self._agents.ask(vm, "guest-info"))["supported_commands"]
        except Rejected:
            return
        enabled = {each["name"] for each in known if each["enabled"]}
        if command in enabled:
            return
        if "guest-fsfreeze-thaw" in enabled and enabled <= _WHILE_FROZEN:
            raise Refused(f"{vm}: its guest is frozen for a checkpoint", hint="try again")
        off = ", ".join(name for name in _NEEDED if name not in enabled)
        raise EnvironmentMissing(f"{vm}: its guest's agent has switched off {off}", hint=_ALLOW)

    async def _ask(self, vm: str, command: str, arguments: dict[str, Any]) -> Any:
        """Raises `Busy` if other work has paused the guest. A request for an open file waits instead."""
        while True:
            work = self._work_on(vm)
            try:
                return await self._ask_once(vm, command, arguments)
            except (Refused, Rejected) as error:
                paused = not isinstance(error, Rejected) or "disabled" in error.text
                if not (paused and (work := work or self._work_on(vm))):
                    raise
                if "handle" not in arguments:
                    raise Busy(f"{vm} is paused: {work} is under way") from None
            await asyncio.sleep(_LAST_S)

    async def _ask_once(self, vm: str, command: str, arguments: dict[str, Any]) -> Any:
        try:
            return await self._agents.ask(vm, command, arguments)
        except Rejected as error:
            if command in _NEEDED:
                await self._check_enabled(vm, command)
            # The agent says "disabled" during a freeze, which may have ended by now.
            if command == _STATUS and "disabled" not in error.text:
                raise ResultLost("the result is lost: its guest may have rebooted") from None
            error.hint = _SELINUX if "Permission denied" in error.text else ""
            raise
        except (NoAgent, NoAnswer):
            if self._lacks_agent(vm):
                text = f"{vm}: its guest has booted, and runs no qemu-guest-agent"
                raise EnvironmentMissing(text, hint="luc exec --ssh works without it") from None
            hint = "it may be booting or hung; if it lacks qemu-guest-agent, use luc exec --ssh"
            raise OperationFailed(f"{vm}: its guest has no agent that answers", hint=hint) from None
