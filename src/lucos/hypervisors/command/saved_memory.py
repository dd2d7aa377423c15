"""Files of saved memory: a line of JSON about the VM, then the bytes that the program has sent."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO

import msgspec
from msgspec.structs import replace

from lucos.common.atomic_files import replacing
from lucos.common.errors import OperationFailed, Refused
from lucos.common.jsonlines import LINE_BYTES_MAX
from lucos.disks.service.qemu_user import QemuUser, reserve
from lucos.hypervisors.command.boards import disks_of
from lucos.hypervisors.command.process import Phase, Process, Record
from lucos.model import VmSpec
from lucos.model.ready import ready

DRAFT = ".draft"
_SPARE_BYTES = 8192  # padding, so that disk names can be rewritten in place
_PIECE_BYTES = 4 * 1024 * 1024


@ready
class Head(msgspec.Struct, frozen=True):
    """A VM's record without process details. `hypervisor` names the program that wrote the memory."""

    hypervisor: str
    record: Record

    @classmethod
    def of(cls, hypervisor: str, record: Record) -> Head:
        return cls(hypervisor, Record(record.disk, record.spec, record.board, unthawed=record.unthawed))

    def fresh(self, hypervisor: str, phase: Phase = Phase.STARTING) -> Record:
        """The record for a new process. Raises `Refused` if another hypervisor has written the memory."""
        if hypervisor != self.hypervisor:
            raise Refused(
                f"the memory of {self.record.spec.id} was saved by {self.hypervisor}, not by {hypervisor}"
            )
        return replace(Head.of(hypervisor, self.record).record, phase=phase)


def head_of(path: Path) -> Head:
    with path.open("rb") as file:
        try:
            return msgspec.json.decode(file.readline(LINE_BYTES_MAX), type=Head)
        except (msgspec.MsgspecError, UnicodeError):
            raise Refused(f"another hypervisor has saved the memory in {path}") from None


def renew(path: Path, disk: str, spec: VmSpec) -> None:
    """See `Machines._renew`."""
    head, generations = head_of(path), {data.name: data.life for data in spec.disks}
    was = head.record
    if generations.keys() != {data.name for data in was.spec.disks}:
        raise Refused(f"{spec.id} had other data disks when its memory was saved", hint=f"luc stop {spec.ve}")
    spec = replace(
        was.spec.named_as(spec),
        disks=tuple(replace(data, life=generations[data.name]) for data in was.spec.disks),
    )
    record = replace(was, disk=disk, spec=spec, board=replace(was.board, disks=disks_of(spec, disk)))
    with path.open("r+b") as file:
        available_bytes = len(file.readline()) - 1
        if len(line := msgspec.json.encode(replace(head, record=record))) > available_bytes:
            raise Refused(f"{path} has no space for a description of {len(line)} bytes")
        file.seek(0)
        file.write(line.ljust(available_bytes))


def write(process: Process, head: Head, path: Path, user: QemuUser) -> None:
    """Have the program send the memory to `path`, which appears whole or not at all."""
    place = process.folder / "luc-out"
    try:
        with (
            replacing(path, path.name + DRAFT, durable=True) as temporary,
            open(temporary, "wb", opener=partial(os.open, mode=0o600)) as file,
            socket.socket(socket.AF_UNIX) as door,
            ThreadPoolExecutor(1) as thread,
        ):
            file.write(msgspec.json.encode(head) + b" " * _SPARE_BYTES + b"\n")
            door.bind(str(place))
            reserve(place, user)
            door.listen()
            storing = thread.submit(_keep, door, file, process)
            try:
                process.send(str(place), 0.0)
            except BaseException:
                process.aborted.set()
                raise
            finally:
                door.shutdown(socket.SHUT_RDWR)
                # A full drive is the root cause of the program's failure, so that error takes precedence.
                size_bytes = storing.result()
            if not size_bytes or process.aborted.is_set():
                raise OperationFailed(f"the memory of {process.vm} was not received completely")
            file.flush()
            os.fdatasync(file.fileno())
    except OSError as error:
        hint = f"df -h {path.parent}"
        raise OperationFailed(f"the memory of {process.vm} cannot be saved: {error}", hint=hint) from None
    finally:
        place.unlink(missing_ok=True)


def _keep(door: socket.socket, file: IO[bytes], process: Process) -> int:
    try:
        line = door.accept()[0]
    except OSError:
        return 0
    with line:
        line.settimeout(1.0)
        piece, size_bytes = memoryview(bytearray(_PIECE_BYTES)), 0
        while not process.aborted.is_set():
            with suppress(TimeoutError):
                if not (count := line.recv_into(piece)):
                    break
                size_bytes += file.write(piece[:count])
        return size_bytes


def feed(path: Path, place: Path, tell: Callable[[int, int], None]) -> None:
    """Send the saved memory to the socket at `place`. `tell(sent_bytes, total_bytes)` reports progress."""
    with path.open("rb") as file, socket.socket(socket.AF_UNIX) as line:
        offset, size_bytes = len(file.readline()), path.stat().st_size
        try:
            line.connect(str(place))
            while count := os.sendfile(line.fileno(), file.fileno(), offset, _PIECE_BYTES):
                tell(offset := offset + count, size_bytes)
        except OSError as error:
            hint = "the agent's log may say why"
            raise OperationFailed(f"the hypervisor did not take the memory: {error}", hint=hint) from None
