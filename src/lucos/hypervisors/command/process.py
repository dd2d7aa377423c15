"""One VM that has a process: its record, which outlasts the agent, and the thread that watches it."""

from __future__ import annotations

import logging
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from enum import StrEnum
from math import inf
from pathlib import Path
from threading import Condition, Event, RLock, Thread
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from lucos.actors.ports import PANIC, SWITCHED_OFF
from lucos.common import syscalls
from lucos.common.atomic_files import write_atomically
from lucos.common.errors import LucError, OperationFailed, Refused
from lucos.hypervisors.command import protocol
from lucos.hypervisors.command.program import OUTPUT_BYTES_MAX, POLL_S, Program, opened, readable
from lucos.hypervisors.command.protocol import Board, Nothing, Started
from lucos.hypervisors.timeouts import unmetered_timeout_s
from lucos.hypervisors.watchdog import is_frozen, start_time_of
from lucos.model import VmSpec
from lucos.model.ready import ready

_RETRY_S = 2.0

T = TypeVar("T")
log = logging.getLogger(__name__)


class Phase(StrEnum):
    """A VM's current step. It is recorded first, so that the next agent knows what to finish or undo."""

    STARTING = "starting"
    INCOMING = "incoming"
    TAKING = "taking"
    """All memory has arrived. The VM resumes once this host owns its disk."""
    HERE = "here"
    SENDING = "sending"
    HANDING = "handing"
    """The destination was told to run the VM.

    It resumes here only once the destination cannot get its disk.
    """


@ready
class Record(msgspec.Struct, frozen=True):
    """The persistent state of a VM process.

    `paused` is the desired state. For `unthawed`, see `Guests.note_frozen`. `destination` is the address of
    the migration target. The watchdog reads `spec.leased`, `started.pid`, and `birth`, which detects PID
    reuse. A `bare_metal` guest may outlive its process, until `clean` has succeeded.
    """

    disk: str
    spec: VmSpec
    board: Board
    phase: Phase = Phase.STARTING
    paused: bool = False
    unthawed: bool = False
    destination: str = ""
    started: Started | None = None
    birth: str = ""
    bare_metal: bool = False

    def request(self, records: Path) -> dict[str, object]:
        """What the program gets with every call for this VM."""
        pid = self.started.pid if self.started else 0
        return {"name": self.spec.id, "folder": str(records / self.disk), "pid": pid}


class Process:
    """One VM process, with its record in the folder `records`.

    `tell(process, change, why)` reports state changes, with the values of `DomainChanged`.
    """

    def __init__(
        self, record: Record, records: Path, program: Program, tell: Callable[[Process, str, str], None]
    ) -> None:
        self.record, self.vm = record, record.spec.id
        self.file, self.folder = records / f"{self.vm}.json", records / record.disk
        self._program, self._tell = program, tell
        self.turn = RLock()
        """Held across a record update and the program call that the update announces."""
        self.aborted = Event()
        self.gone = Event()
        self.open_ports: set[str] = set()
        self.reboots = self.disk_failed = self.attended = False
        self.sending_since_s = 0.0
        self.trouble = ""
        self._news = Condition()
        self._heard: set[str] = set()
        self._ending = self._released = False

    @property
    def pid(self) -> int:
        return self.record.started.pid if self.record.started else 0

    @property
    def is_alive(self) -> bool:
        return bool(self.pid) and start_time_of(self.pid) == self.record.birth

    @property
    def is_frozen(self) -> bool:
        return is_frozen(self.pid)

    def note(self, **fields: Any) -> None:
        """Update the record. Raises if the VM or the agent is stopping, so that the step does not start."""
        with self._news:
            self.record = replace(self.record, **fields)
            self._check_ours()
            try:
                write_atomically(
                    self.file, msgspec.json.encode(self.record), 0o600, f"{self.file.stem}.draft"
                )
            except OSError as error:
                raise OperationFailed(f"the record of {self.vm} cannot be written: {error}") from None

    def _check_ours(self) -> None:
        if self._ending or self._released:
            raise OperationFailed(f"{self.vm} has ended" if self._ending else "the agent stops")

    def call(
        self,
        operation: str,
        answer: type[T],
        limit_s: float = 0.0,
        attend: Callable[[], None] = lambda: None,
        **more: object,
    ) -> T:
        """Call an operation of the program. The default timeout grows with the guest's memory."""

        def look() -> None:
            if operation != "clean":
                self._check_ours()
            attend()

        limit_s = limit_s or unmetered_timeout_s(self.record.board.memory_mib)
        return self._program.call(operation, self._request() | more, answer, limit_s, look)

    def do(self, operation: str) -> None:
        """Call an operation that has no answer. A frozen process would keep the program waiting."""

        def check() -> None:
            if self.is_frozen:
                raise Refused(f"{self.vm} is frozen: this host has no lease")

        check()
        self.call(operation, Nothing, attend=check)

    def start(self, **request: Any) -> None:
        """Start the process with its guest paused: the watchdog must know the PID before the guest runs."""
        self.note()
        self.folder.mkdir(exist_ok=True)
        self.folder.chmod(0o711)
        started = self.call("start", Started, vm=self.record.board, **request)
        if not (birth := start_time_of(started.pid)) or started.pid == os.getpid():
            raise OperationFailed(
                f"{self._program.path} start named {started.pid}, which is no guest's process"
            )
        try:
            self.note(started=started, birth=birth)
        except LucError:
            self._kill()
            raise
        self.watch()
        self.wait_for("watching")

    def wait_for(self, event: str) -> None:
        limit_s = unmetered_timeout_s(self.record.board.memory_mib)
        with self._news:
            self._news.wait_for(lambda: {event, "failed"} & self._heard or self._ending, limit_s)
            if self._ending:
                raise OperationFailed(
                    f"the process of {self.vm} has ended", hint="the agent's log may say why"
                )
            if event not in self._heard:
                text = f"{self._program.path} watch did not print the event {event}"
                raise OperationFailed(text, hint="the agent's log may say why")

    def end(self, change: str = "", why: str = "") -> None:
        """Kill the process and wait for its exit. Only the first caller's `change` is reported."""
        with self._news:
            first, self._ending = not self._ending, True
            self._news.notify_all()
        if not first:
            while not self.gone.is_set():
                self._wait_for_retry()
            return
        while not self._clean() and self.record.bare_metal:
            self._wait_for_retry()
        shutil.rmtree(self.folder, ignore_errors=True)
        self.file.unlink(missing_ok=True)
        self._tell(self, change, why)
        self.gone.set()

    def _clean(self) -> bool:
        try:
            self._kill()
            self.call("clean", Nothing)
        except (LucError, OSError) as error:
            if self.trouble != (trouble := f"its cleanup failed: {error}"):
                log.warning("%s: %s", self.vm, trouble)
            self.trouble = trouble
            return False
        return True

    def _wait_for_retry(self) -> None:
        if not self.gone.wait(_RETRY_S) and self._released:
            raise OperationFailed(f"the agent stops, and {self.vm} has not ended yet")

    def release(self) -> None:
        """Detach at agent shutdown. The guest keeps running, and the next agent takes over its record."""
        self._released = True

    def watch(self) -> None:
        Thread(target=self._watch, name=f"watch {self.vm}", daemon=True).start()

    def _request(self) -> dict[str, object]:
        return self.record.request(self.file.parent)

    def _kill(self) -> None:
        with suppress(ProcessLookupError):
            if self.is_alive:
                with opened(syscalls.pidfd_open(self.pid)) as handle:
                    if self.is_alive:
                        syscalls.pidfd_send_signal(handle, signal.SIGKILL)
                        readable([handle], None)

    def _watch(self) -> None:
        with suppress(ProcessLookupError), opened(syscalls.pidfd_open(self.pid)) as ended:
            while self.is_alive and not self._released:
                try:
                    self._listen(ended)
                except LucError as error:
                    log.warning("%s is not watched: %s", self.vm, error)
                with self._news:
                    # A failed `watch` fails only a starting VM. For a running guest it is restarted.
                    if (
                        self.record.phase in (Phase.STARTING, Phase.INCOMING)
                        and "watching" not in self._heard
                    ):
                        self._heard.add("failed")
                        self._news.notify_all()
                readable([ended], _RETRY_S)
        if not self._released:
            phase = self.record.phase
            change = "migration-failed" if phase in (Phase.INCOMING, Phase.TAKING) else "crashed"
            with suppress(LucError):  # the next agent ends it
                self.end("" if phase is Phase.STARTING else change)

    def _listen(self, ended: int) -> None:
        with self._program.running("watch", self._request(), subprocess.PIPE, None) as watch:
            assert watch.stdout is not None
            lines, pending = watch.stdout.fileno(), b""
            while not self._released:
                found = readable([lines, ended], 4 * POLL_S)
                if lines in found:
                    if not (data := os.read(lines, 65536)) or len(pending) > OUTPUT_BYTES_MAX:
                        return
                    *whole, pending = (pending + data).split(b"\n")
                    for line in filter(bytes.strip, whole):
                        self._hear(self._program.decode("watch", line, protocol.Event))
                elif found:
                    return

    def _hear(self, event: protocol.Event) -> None:
        match event.event:
            case "port":
                (self.open_ports.add if event.open else self.open_ports.discard)(event.port)
            case "disk-failed":
                self.disk_failed = True
            case "reset":
                self.reboots = False
                self._tell(self, "rebooted", "")
            case "off" if self.reboots:
                self.reboots = False
                with self.turn:
                    self.do("reset")
                    self.do("resume")
            case "off":
                self.end("stopped", SWITCHED_OFF)
            case "panic":
                self.end("crashed", PANIC)
            case "watching" | "loaded":
                with self._news:
                    self._heard.add(event.event)
                    self._news.notify_all()

    # --- Memory -------------------------------------------------------------------------------------

    def send(self, socket: str, bandwidth_mibps: float, attend: Callable[[], None] = lambda: None) -> float:
        """Send all memory and leave the guest paused. Returns the downtime so far, in ms.

        There is no timeout: the adapter aborts a stalled transfer. `settle` restores the guest's state.
        """

        def look() -> None:
            if self.aborted.is_set():
                raise OperationFailed("it was aborted")
            attend()

        look()
        self.sending_since_s = time.monotonic()
        more = {"socket": socket, "bandwidth_mibps": bandwidth_mibps}
        return self.call("send", protocol.Sent, inf, look, **more).downtime_ms

    def settle(self) -> None:
        """Abort any `send`, then resume or pause the guest according to its record."""
        with self.turn:
            if self.record.phase is Phase.SENDING:
                self.do("abort")
            self.do("pause" if self.record.paused else "resume")
            self.note(phase=Phase.HERE, destination="")
