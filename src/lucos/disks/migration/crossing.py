"""Makes the disks of a VM in another cell equal to those of a running guest here.

The first pass sends the chunks whose hashes differ. Later rounds send the blocks that the guest has written
meanwhile. The two disk services talk through a Unix socket of their agents, which authenticate each other.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from math import inf
from threading import Event, Lock
from typing import Annotated

import msgspec

from lucos.common.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.common.frames import FrameTooLong
from lucos.disks.guest.nvram import places
from lucos.disks.migration.frames import FRAMES, content, frame, malformed
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.transfer import FLUSH_BYTES
from lucos.disks.nbd.faults import cause_of
from lucos.images.blobs.chunks import digest, zeros_digest
from lucos.images.drive import measure_drive
from lucos.images.uefi import FIRMWARE_FILES

BATCH_CHUNKS = 4096
LAG_S = 2.0
"""The disks are in sync while a round takes at most this long."""
REST_S = 0.1
FUTILE_ROUNDS_MAX = 5

_Count = Annotated[int, msgspec.Meta(ge=0)]


class Backlog(msgspec.Struct, frozen=True):
    """The progress of the first pass or of the current round."""

    done_bytes: int = 0
    total_bytes: int = 0
    in_sync: bool = False


class _Compare(msgspec.Struct, tag="compare"):
    """Asks for the hashes of a batch of chunks."""

    volume: str
    size_bytes: int
    chunk_bytes: int
    first: _Count


class _Write(msgspec.Struct, tag="write"):
    """Not answered."""

    volume: str
    offset: _Count
    data: bytes


class _Flush(msgspec.Struct, tag="flush"):
    """The `last` flush brings the UEFI variables, by volume and firmware. QEMU migrates the TPM."""

    last: bool = False
    variables: dict[str, dict[str, bytes]] = {}


_REQUESTS = msgspec.msgpack.Decoder(_Compare | _Write | _Flush)
_ANSWERS = msgspec.msgpack.Decoder(list[bytes])


class _Peer:
    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection

    def send(self, message: object) -> None:
        self._connection.sendall(frame(msgspec.msgpack.encode(message)))

    def receive(self) -> bytes | bytearray:
        return content(*FRAMES.read(partial(self._connection.recv_into, flags=socket.MSG_WAITALL)))

    def ask(self, request: _Compare | _Flush) -> list[bytes]:
        self.send(request)
        return _ANSWERS.decode(self.receive())

    def check(self) -> None:
        """Raise `ConnectionError` if the agent has hung up."""
        self._connection.send(b"")


@contextmanager
def _connected(path: str) -> Iterator[_Peer]:
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(path)
            yield _Peer(connection)
    except ConnectionError:
        raise Unreachable("the connection to the other site was lost") from None
    except (msgspec.MsgspecError, FrameTooLong):
        raise malformed("a message about disks cannot be decoded") from None
    except OSError as error:
        hint = "luc doctor checks the drives"
        raise OperationFailed(f"a disk cannot be copied: {cause_of(error)}", hint=hint) from error


class _Changes:
    """The blocks that the guest has written below `end`, up to which the first pass has come."""

    def __init__(self, mirror: Mirror) -> None:
        self.mirror = mirror
        self.end = 0
        self._lock = Lock()
        self._blocks: dict[int, int] = {}

    def note(self, offset: int, size_bytes: int) -> None:
        if size_bytes and offset < self.end:
            with self._lock:
                self.mirror.local.mark(self._blocks, [(offset, offset + size_bytes)])

    def take(self) -> dict[int, int]:
        with self._lock:
            blocks, self._blocks = self._blocks, {}
        return blocks


class _Sender:
    def __init__(self, peer: _Peer, mirrors: Mapping[str, Mirror]) -> None:
        self.paused = Event()
        self.changes = {volume: _Changes(mirror) for volume, mirror in mirrors.items()}
        self._peer = peer
        self._done_bytes, self._total_bytes = 0, sum(mirror.size_bytes for mirror in mirrors.values())
        self._in_sync_until_s = -inf

    @property
    def backlog(self) -> Backlog:
        return Backlog(self._done_bytes, self._total_bytes, time.monotonic() < self._in_sync_until_s)

    def first_pass(self, volume: str) -> None:
        changes = self.changes[volume]
        mirror, local = changes.mirror, changes.mirror.local
        for first in range(0, local.chunks, BATCH_CHUNKS):
            theirs = self._peer.ask(_Compare(volume, local.size_bytes, local.chunk_bytes, first))
            changes.end = (first + BATCH_CHUNKS) * local.chunk_bytes
            ours = mirror.known_hashes(first, BATCH_CHUNKS)
            if len(theirs) != len(ours):
                raise malformed("the number of hashes is wrong")
            for chunk, (known, wanted) in enumerate(zip(ours, theirs, strict=True), first):
                if known != wanted:
                    data = mirror.read_surely(chunk * local.chunk_bytes, local.size(chunk))
                    if digest(data) != wanted:
                        self._peer.send(_Write(volume, chunk * local.chunk_bytes, data))
                self._done_bytes += local.size(chunk)
        self._peer.ask(_Flush())

    def follow(self) -> None:
        """Send the guest's writes until the guest is paused."""
        least_bytes, futile = inf, 0
        while not self.paused.wait(REST_S):
            began_s = time.monotonic()
            self._peer.check()
            if self.send_changes() and not self.paused.is_set():
                self._peer.ask(_Flush())
            if time.monotonic() - began_s <= LAG_S:
                least_bytes, futile, self._in_sync_until_s = inf, 0, time.monotonic() + LAG_S
            elif self._total_bytes < 0.9 * least_bytes:
                least_bytes, futile = self._total_bytes, 0
            elif (futile := futile + 1) >= FUTILE_ROUNDS_MAX:
                why = "the guest writes to its disks faster than the other site receives"
                raise OperationFailed(why, hint="lower its limits.disk_mibps, or try again when it is idle")

    def send_changes(self) -> bool:
        taken = [(volume, changes.mirror, changes.take()) for volume, changes in self.changes.items()]
        sizes = (sum(map(int.bit_count, blocks.values())) * it.local.block_bytes for _, it, blocks in taken)
        self._done_bytes, self._total_bytes = 0, sum(sizes)
        for volume, mirror, blocks in taken:
            for chunk in sorted(blocks):
                for begin, end in mirror.local.runs(chunk, blocks[chunk]):
                    offset = chunk * mirror.local.chunk_bytes + begin
                    self._peer.send(_Write(volume, offset, mirror.read_surely(offset, end - begin)))
                    self._done_bytes += end - begin
        return bool(self._total_bytes)


class DiskCrossings:
    """`disks` maps volumes to the names of their disks here. `path` is the agent's socket for a transfer."""

    def __init__(
        self, mirror: Callable[[str], Mirror], borrowed: Callable[[str], AbstractContextManager[Mirror]]
    ) -> None:
        self._mirror, self._borrowed = mirror, borrowed
        self._senders: dict[str, _Sender] = {}

    def send(self, disks: dict[str, str], path: str) -> None:
        """Return after `finish`, when the other cell has flushed everything."""
        mirrors = self._mirrors(disks)
        with _connected(path) as peer, ExitStack() as stack:
            sender = self._senders[path] = _Sender(peer, mirrors)
            stack.callback(self._senders.pop, path)
            for volume, changes in sender.changes.items():
                stack.enter_context(changes.mirror.watched(changes.note))
                sender.first_pass(volume)
            sender.follow()
            sender.send_changes()
            if self._mirrors(disks) != mirrors:
                raise OperationFailed("a disk was reopened during its copy", hint="try again")
            peer.ask(_Flush(True, {volume: _read_variables(disk) for volume, disk in disks.items()}))

    def backlog(self, path: str, finish: bool = False) -> Backlog:
        """`finish` says that the guest is paused and writes no more."""
        if (sender := self._senders.get(path)) is None:
            return Backlog()
        if finish:
            sender.paused.set()
        return sender.backlog

    def receive(self, disks: dict[str, str], path: str, leftovers: dict[str, str]) -> None:
        """Return after the last flush."""
        mirrors, unflushed_bytes = self._mirrors(disks), 0
        with _connected(path) as peer:
            while True:
                match request := _REQUESTS.decode(peer.receive()):
                    case _Flush(last=last, variables=variables):
                        _flush(mirrors)
                        for volume in variables.keys() & disks.keys():
                            _write_variables(disks[volume], variables[volume])
                        peer.send([])
                        if last:
                            return
                    case _Compare(volume=volume) if volume in mirrors:
                        if volume in leftovers:
                            check_space(mirrors[volume])
                            self._prefill(mirrors[volume], leftovers[volume], request.first)
                            _flush(mirrors)
                        peer.send(_hashes(mirrors[volume], request))
                    case _Write(volume=volume, offset=offset, data=data) if volume in mirrors:
                        write_range(mirrors[volume], offset, data)
                        due, unflushed_bytes = divmod(unflushed_bytes + len(data), FLUSH_BYTES)
                        if due:
                            check_space(mirrors[volume])
                            _flush(mirrors)
                    case _:
                        raise malformed("the VM has no such disk")

    def _prefill(self, mirror: Mirror, leftover: str, first: int) -> None:
        """Copy a batch of chunks from an old disk. After a failure, the source only sends more."""
        with suppress(LucError, OSError), self._borrowed(leftover) as old:
            local = old.local
            if local.chunk_bytes != mirror.local.chunk_bytes or first >= local.chunks:
                return
            hashes = (each.known_hashes(first, BATCH_CHUNKS) for each in (old, mirror))
            for chunk, (known, present) in enumerate(zip(*hashes, strict=False), first):
                if known is None or known != present:
                    offset = chunk * local.chunk_bytes
                    write_range(mirror, offset, old.read_surely(offset, local.size(chunk)))

    def _mirrors(self, disks: Mapping[str, str]) -> dict[str, Mirror]:
        return {volume: self._mirror(disk) for volume, disk in disks.items()}


def _hashes(mirror: Mirror, request: _Compare) -> list[bytes]:
    local = mirror.local
    if (request.size_bytes, request.chunk_bytes) != (local.size_bytes, local.chunk_bytes):
        raise Refused(
            f"{request.volume} has {request.size_bytes} bytes in chunks of {request.chunk_bytes}, "
            f"and would get {local.size_bytes} in chunks of {local.chunk_bytes}",
            hint="luc image ls shows whether both sites have the same image",
        )
    return [
        known or digest(mirror.read_surely(chunk * local.chunk_bytes, local.size(chunk)))
        for chunk, known in enumerate(mirror.known_hashes(request.first, BATCH_CHUNKS), request.first)
    ]


def write_range(mirror: Mirror, offset: int, data: bytes) -> None:
    if not offset < offset + len(data) <= mirror.size_bytes:
        raise malformed("a write is outside its disk")
    with mirror.kept_open():
        if data[0] or data[-1] or digest(data) != zeros_digest(len(data)):
            mirror.write(offset, memoryview(data))
        else:
            mirror.clear(offset, len(data), punch=True)


def check_space(mirror: Mirror) -> None:
    """A full drive would pause the guests of this host."""
    if not measure_drive(mirror.local.folder).available_bytes:
        raise Refused(
            "the drive of the target host is nearly full", hint="choose another host, or free space"
        )


def _flush(mirrors: Mapping[str, Mirror]) -> None:
    for mirror in mirrors.values():
        with mirror.kept_open():
            mirror.flush()


def _read_variables(disk: str) -> dict[str, bytes]:
    files = places(disk).items()
    return {name: path.read_bytes() for name, path in files if name in FIRMWARE_FILES and path.exists()}


def _write_variables(disk: str, variables: Mapping[str, bytes]) -> None:
    """QEMU writes them only when the guest runs. It has the file open, so the file is not replaced."""
    for name, present in _read_variables(disk).items():
        if len(variables.get(name, present)) != len(present):
            raise Refused("the two hosts have different UEFI firmware", hint="install the same ovmf on both")
        with places(disk)[name].open("r+b") as file:
            file.write(variables.get(name, present))
            file.flush()
            os.fsync(file.fileno())
