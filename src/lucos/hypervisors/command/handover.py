"""Live migrations between two hosts with the driver `command`. Calls block.

The drivers speak through the tunnel of their disk services, and the programs send the memory through it.
The source says `Go` when its guest stands still and all memory is sent. The destination takes the disk over,
and only then runs the guest. So when an answer is lost, the disk says where the VM belongs.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import Annotated

import msgspec

from lucos.common.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.common.jsonlines import Failure, LineReader, encode_line
from lucos.disks.migration.tunnel import MEETING, Way
from lucos.hypervisors.command.process import Phase, Process
from lucos.hypervisors.command.saved_memory import Head
from lucos.hypervisors.disk_client import Disks
from lucos.hypervisors.timeouts import BEGINNING_S, blind_s
from lucos.images.stores.requests import DISK_NAME
from lucos.model.ready import ready

_GO, _WAIT = b"go", b"wait"
_WAIT_S = 2.0
"""Between two signs of life of the source. The destination gives up after `BEGINNING_S` without one."""


@ready
class _Offer(msgspec.Struct, frozen=True):
    head: Head
    meeting: Annotated[str, msgspec.Meta(pattern=r"^\w[^/]*\Z")]


@ready
class _Answer(msgspec.Struct, frozen=True):
    failure: Failure | None


def hand_over(process: Process, head: Head, way: Way, address: str, cap_mibps: float, disks: Disks) -> float:
    """Move a VM and return its downtime in ms. On failure its phase says what is left to settle."""
    with socket.socket(socket.AF_UNIX) as line:
        reader, limit_s = LineReader(line), blind_s(process.record.board.memory_mib)
        due_s = 0.0

        def ask(question: bytes, *, abortable: bool) -> Failure | None:
            line.sendall(question)
            until_s = time.monotonic() + limit_s
            while time.monotonic() < until_s and not (abortable and process.aborted.is_set()):
                with suppress(TimeoutError):
                    return msgspec.json.decode(reader.read(), type=_Answer).failure
            raise TimeoutError

        def attend() -> None:
            nonlocal due_s
            if time.monotonic() > due_s:
                due_s = time.monotonic() + _WAIT_S
                line.sendall(_WAIT + b"\n")

        try:
            line.connect(way.libvirt)
            line.settimeout(1.0)
            if failure := ask(encode_line(_Offer(head, Path(way.memory).name)), abortable=True):
                raise failure.error()
        except (OSError, EOFError, ValueError, msgspec.MsgspecError):
            hint = "it needs the same driver, and a disk service that has started since it got that"
            raise OperationFailed("the hypervisor there did not take the VM", hint=hint) from None
        process.note(phase=Phase.SENDING)
        try:
            downtime_ms = process.send(way.memory, cap_mibps, attend)
        except OSError:
            raise Unreachable("the destination stopped answering") from None
        stopped_s = time.monotonic()
        process.note(phase=Phase.HANDING, destination=address)
        try:
            failure = ask(_GO + b"\n", abortable=False)
        except (OSError, EOFError, ValueError, msgspec.MsgspecError):
            if not has_left(process, disks):
                raise Unreachable("the destination stopped answering") from None
            failure = None
        if failure:
            if disks.has_left(process.record.disk):
                process.end("crashed", f"it ended as it moved: {failure.message}")
            else:  # the process there has ended
                process.note(phase=Phase.SENDING)
            raise OperationFailed(failure.message, hint=failure.hint)
    return downtime_ms + 1000.0 * (time.monotonic() - stopped_s)


def has_left(process: Process, disks: Disks) -> bool:
    """Whether a VM that was handed over belongs to the other host. Raises while nobody can say."""
    record = process.record
    if disks.has_left(record.disk):
        return True
    disks.withdraw(record.disk, record.destination)
    if disks.has_left(record.disk):
        return True
    process.note(phase=Phase.SENDING)
    return False


class Arrivals:
    """Listens at `place`. `admit(head, socket)` starts a process that waits for memory; `take` runs it."""

    def __init__(
        self, place: Path, admit: Callable[[Head, Path], Process], take: Callable[[Process], None]
    ) -> None:
        self._place, self._admit, self._take = place, admit, take
        place.unlink(missing_ok=True)
        self._door = socket.socket(socket.AF_UNIX)
        self._door.bind(str(place))
        place.chmod(0o600)
        self._door.listen()
        Thread(target=self._accept, name="arrivals", daemon=True).start()

    def close(self) -> None:
        self._place.unlink(missing_ok=True)
        self._door.shutdown(socket.SHUT_RDWR)
        self._door.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                Thread(
                    target=self._serve, args=(self._door.accept()[0],), name="arrival", daemon=True
                ).start()

    def _serve(self, line: socket.socket) -> None:
        # The tunnel tries each way once without a word.
        with line, suppress(OSError, EOFError, ValueError, msgspec.MsgspecError):
            line.settimeout(BEGINNING_S)
            reader = LineReader(line)
            offer = msgspec.json.decode(reader.read(), type=_Offer)
            try:
                if not DISK_NAME.fullmatch(offer.head.record.disk):
                    raise Refused("the VM's disk has no valid name")
                process = self._admit(offer.head, MEETING / offer.meeting)
            except LucError as error:
                line.sendall(encode_line(_Answer(Failure.of(error))))
                return
            why = "its source gave up"
            try:
                line.sendall(encode_line(_Answer(None)))
                while (word := reader.read()) == _WAIT:
                    if process.gone.is_set():
                        return
                if word == _GO:
                    process.wait_for("loaded")
                    process.note(phase=Phase.TAKING)
                    self._take(process)
                    line.sendall(encode_line(_Answer(None)))
            except LucError as error:
                why = error.message
                if process.record.phase is Phase.INCOMING:
                    process.end("migration-failed", why)
                if process.gone.is_set():  # else it may yet run here
                    line.sendall(encode_line(_Answer(Failure.of(error))))
            finally:
                if process.record.phase is Phase.INCOMING:
                    process.end("migration-failed", why)
                process.attended = False
