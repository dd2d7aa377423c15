"""Live migration between two hosts with the driver `command`. Calls block.

The control connection and the memory stream both use the tunnel between the hosts' disk services. The source
sends `go` when its guest is paused and all memory is sent. The destination takes ownership of the disk before
it resumes the guest. So if a reply is lost, disk ownership decides which host runs the VM.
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
from lucos.hypervisors.timeouts import SETUP_TIMEOUT_S, unmetered_timeout_s
from lucos.images.stores.requests import DISK_NAME
from lucos.model.ready import ready

_GO, _WAIT = b"go", b"wait"
_WAIT_S = 2.0
"""The source's keepalive interval. The destination gives up after `SETUP_TIMEOUT_S` without a keepalive."""


@ready
class _Offer(msgspec.Struct, frozen=True):
    head: Head
    meeting: Annotated[str, msgspec.Meta(pattern=r"^\w[^/]*\Z")]


@ready
class _Answer(msgspec.Struct, frozen=True):
    failure: Failure | None


def hand_over(process: Process, head: Head, way: Way, address: str, cap_mibps: float, disks: Disks) -> float:
    """Migrate a VM and return its downtime in ms. After a failure, its phase shows what to recover."""
    with socket.socket(socket.AF_UNIX) as line:
        reader, limit_s = LineReader(line), unmetered_timeout_s(process.record.board.memory_mib)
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
            hint = (
                "the destination needs the same driver, and its disk service must be restarted after a "
                "driver change"
            )
            raise OperationFailed("the destination's hypervisor did not accept the VM", hint=hint) from None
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
                process.end("crashed", f"it stopped during live migration: {failure.message}")
            else:  # the destination's process has exited
                process.note(phase=Phase.SENDING)
            raise OperationFailed(failure.message, hint=failure.hint)
    return downtime_ms + 1000.0 * (time.monotonic() - stopped_s)


def has_left(process: Process, disks: Disks) -> bool:
    """Whether the destination owns the VM after a handover. Raises while the outcome is unknown."""
    record = process.record
    if disks.has_left(record.disk):
        return True
    disks.withdraw(record.disk, record.destination)
    if disks.has_left(record.disk):
        return True
    process.note(phase=Phase.SENDING)
    return False


class Arrivals:
    """Accepts incoming migrations on the socket `place`.

    `admit(head, socket)` starts a process that waits for the memory. `take` resumes its guest.
    """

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
        # The tunnel probes each socket once with an empty connection.
        with line, suppress(OSError, EOFError, ValueError, msgspec.MsgspecError):
            line.settimeout(SETUP_TIMEOUT_S)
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
                if process.gone.is_set():  # otherwise the VM may still resume here
                    line.sendall(encode_line(_Answer(Failure.of(error))))
            finally:
                if process.record.phase is Phase.INCOMING:
                    process.end("migration-failed", why)
                process.attended = False
