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
from lucos.common.errors import LucError, OperationFailed, Refused
from lucos.hypervisors.command import protocol
from lucos.hypervisors.command.program import LOOK_S, OUTPUT_BYTES_MAX, Program, opened, readable
from lucos.hypervisors.command.protocol import Board, Nothing, Started
from lucos.hypervisors.timeouts import blind_s
from lucos.hypervisors.watchdog import birth_of, is_frozen
from lucos.model import VmSpec
from lucos.model.ready import ready

_AGAIN_S = 2.0

T = TypeVar("T")
log = logging.getLogger(__name__)


class Phase(StrEnum):
    """Each is written before its step begins, so the next agent knows what to finish or undo."""

    STARTING = "starting"
    INCOMING = "incoming"
    TAKING = "taking"
    """All its memory has come. It runs here once this host has its disk."""
    HERE = "here"
    SENDING = "sending"
    HANDING = "handing"
    """The other host was told to run it. It runs here again only once that host cannot get its disk."""


@ready
class Record(msgspec.Struct, frozen=True):
    """`paused`: it is meant to be. `unthawed`: see `Guests.note_frozen`. `destination`: where it is handed.

    The watchdog reads `spec.leased`, `started.pid`, and `birth`, which tells the process from later ones.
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


class Process:
    """`records` is the folder of all records. `tell(process, change, why)` is as in `DomainChanged`."""

    def __init__(
        self, record: Record, records: Path, program: Program, tell: Callable[[Process, str, str], None]
    ) -> None:
        self.record, self.vm = record, record.spec.id
        self.file, self.folder = records / f"{self.vm}.json", records / record.disk
        self._program, self._tell = program, tell
        self.turn = RLock()
        """Held for each change of the record, with the call that it announces."""
        self.aborted = Event()
        self.gone = Event()
        self.open_ports: set[str] = set()
        self.reboots = self.disk_failed = self.attended = False
        self.sending_since_s = 0.0
        self._news = Condition()
        self._heard: set[str] = set()
        self._ending = self._released = False

    @property
    def pid(self) -> int:
        return self.record.started.pid if self.record.started else 0

    @property
    def is_alive(self) -> bool:
        return bool(self.pid) and birth_of(self.pid) == self.record.birth

    @property
    def is_frozen(self) -> bool:
        return is_frozen(self.pid)

    def note(self, **fields: Any) -> None:
        """Change the record. Raises if it is no longer ours to write, so that the step does not begin."""
        with self._news:
            self.record = replace(self.record, **fields)
            self._check_ours()
            try:
                draft = self.file.with_suffix(".draft")
                draft.touch(0o600)
                draft.write_bytes(msgspec.json.encode(self.record))
                draft.rename(self.file)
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
        """Without `limit_s`, the program has the time that the guest's size may need."""

        def look() -> None:
            if operation != "clean":
                self._check_ours()
            attend()

        limit_s = limit_s or blind_s(self.record.board.memory_mib)
        return self._program.call(operation, self._request() | more, answer, limit_s, look)

    def do(self, operation: str) -> None:
        """Call an operation that has no answer. A frozen process would keep the program waiting."""

        def check() -> None:
            if self.is_frozen:
                raise Refused(f"{self.vm} is frozen: this host has no lease")

        check()
        self.call(operation, Nothing, attend=check)

    def start(self, **request: Any) -> None:
        """Make the process, with its guest standing still: the watchdog must know it before it runs."""
        self.note()
        self.folder.mkdir(exist_ok=True)
        self.folder.chmod(0o711)
        started = self.call("start", Started, vm=self.record.board, **request)
        if not (birth := birth_of(started.pid)) or started.pid == os.getpid():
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
        limit_s = blind_s(self.record.board.memory_mib)
        with self._news:
            self._news.wait_for(lambda: {event, "failed"} & self._heard or self._ending, limit_s)
            if self._ending:
                raise OperationFailed(
                    f"the process of {self.vm} has ended", hint="the agent's log may say why"
                )
            if event not in self._heard:
                said = f"{self._program.path} watch did not print the event {event}"
                raise OperationFailed(said, hint="the agent's log may say why")

    def end(self, change: str = "", why: str = "") -> None:
        """Kill the process, and return when it is gone. The first caller says which change that is."""
        with self._news:
            first, self._ending = not self._ending, True
            self._news.notify_all()
        if not first:
            self.gone.wait()
            return
        try:
            self._kill()
            self.call("clean", Nothing)
        except LucError as error:
            log.warning("after the end of %s: %s", self.vm, error)
        finally:
            shutil.rmtree(self.folder, ignore_errors=True)
            self.file.unlink(missing_ok=True)
            self._tell(self, change, why)
            self.gone.set()

    def release(self) -> None:
        """The agent stops. The guest goes on, and its record belongs to the next agent."""
        self._released = True

    def watch(self) -> None:
        Thread(target=self._watch, name=f"watch {self.vm}", daemon=True).start()

    def _request(self) -> dict[str, object]:
        return {"name": self.vm, "folder": str(self.folder), "pid": self.pid}

    def _kill(self) -> None:
        with suppress(ProcessLookupError):
            if self.is_alive:
                with opened(os.pidfd_open(self.pid)) as handle:
                    if self.is_alive:
                        signal.pidfd_send_signal(handle, signal.SIGKILL)
                        readable([handle], None)

    def _watch(self) -> None:
        with suppress(ProcessLookupError), opened(os.pidfd_open(self.pid)) as ended:
            while self.is_alive and not self._released:
                try:
                    self._listen(ended)
                except LucError as error:
                    log.warning("%s is not watched: %s", self.vm, error)
                with self._news:
                    # Only a start gives up: a guest that runs gets another watch.
                    if (
                        self.record.phase in (Phase.STARTING, Phase.INCOMING)
                        and "watching" not in self._heard
                    ):
                        self._heard.add("failed")
                        self._news.notify_all()
                readable([ended], _AGAIN_S)
        if not self._released:
            phase = self.record.phase
            arrives = phase in (Phase.INCOMING, Phase.TAKING)
            self.end("" if phase is Phase.STARTING else "migration-failed" if arrives else "crashed")

    def _listen(self, ended: int) -> None:
        with self._program.running("watch", self._request(), subprocess.PIPE, None) as watch:
            assert watch.stdout is not None
            lines, pending = watch.stdout.fileno(), b""
            while not self._released:
                found = readable([lines, ended], 4 * LOOK_S)
                if lines in found:
                    if not (data := os.read(lines, 65536)) or len(pending) > OUTPUT_BYTES_MAX:
                        return
                    *whole, pending = (pending + data).split(b"\n")
                    for line in filter(bytes.strip, whole):
                        self._hear(self._program.decode("watch", line, protocol.Event))
                elif found:
                    return

    def _hear(self, said: protocol.Event) -> None:
        match said.event:
            case "port":
                (self.open_ports.add if said.open else self.open_ports.discard)(said.port)
            case "disk-failed":
                self.disk_failed = True
            case "reset":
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
                    self._heard.add(said.event)
                    self._news.notify_all()

    # --- Memory -------------------------------------------------------------------------------------

    def send(self, socket: str, bandwidth_mibps: float, attend: Callable[[], None] = lambda: None) -> float:
        """Send all memory, after which the guest stands still. Returns for how many ms it has by then.

        It has no time limit: the adapter aborts what makes no progress. `settle` undoes it.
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
        """End a `send`, and have the guest run or stand still as its record says."""
        with self.turn:
            if self.record.phase is Phase.SENDING:
                self.do("abort")
            self.do("pause" if self.record.paused else "resume")
            self.note(phase=Phase.HERE, destination="")
