"""Reads and writes disks by the steps of `actors.cargo`."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import groupby, islice
from typing import NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors.cargo import (
    HASHES_MAX,
    PIECE_BYTES,
    Begin,
    CargoResult,
    Content,
    CreateCargoDisk,
    Describe,
    Fill,
    Finish,
    Hash,
    Read,
    Step,
)
from lucos.common.errors import InputError, Stale
from lucos.disks.guest.folders import Label
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.guest.nvram import Files
from lucos.disks.guest.seals import Seals
from lucos.disks.migration.crossing import check_space, write_range
from lucos.disks.migration.frames import malformed
from lucos.disks.mirrors import Mirror, MirrorSettings
from lucos.disks.mirrors.local.damage import HEAD, Evidence
from lucos.disks.mirrors.seals import recording
from lucos.disks.replicas.choice import Policy
from lucos.disks.state.record import DiskState
from lucos.images.blobs import Snapshot, Version
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.chunks import digest, zeros_digest
from lucos.model.vm.volume import seal_image

NVRAM_BYTES_MAX = 64 << 20


class _Reader(NamedTuple):
    size_bytes: int
    chunk_bytes: int
    read_chunk: Callable[[int, memoryview], int]
    known_hashes: Callable[[int, int], list[bytes | None]]
    damaged: tuple[int, ...] = ()

    def piece(self, index: int, size_bytes: int) -> bytes:
        begin, length = index * PIECE_BYTES, _length(index, size_bytes)
        first, skipped = divmod(begin, self.chunk_bytes)
        data, buffer = bytearray(), memoryview(bytearray(self.chunk_bytes))
        for chunk in range(first, -(-min(begin + length, self.size_bytes) // self.chunk_bytes)):
            data += buffer[: self.read_chunk(chunk, buffer)]
        return bytes(data[skipped : skipped + length].ljust(length, b"\0"))

    def hash(self, index: int, size_bytes: int) -> bytes:
        if index * PIECE_BYTES >= self.size_bytes:
            return zeros_digest(_length(index, size_bytes))
        is_chunk = self.chunk_bytes == PIECE_BYTES == _length(index, self.size_bytes)
        return (is_chunk and self.known_hashes(index, 1)[0]) or digest(self.piece(index, size_bytes))


class CargoDisks:
    def __init__(self, disks: GuestDisks, seals: Seals) -> None:
        self._disks, self._blobs, self._seals = disks, disks.blobs, seals
        self._catalogue = Catalogue(disks.blobs)

    def step(self, disk: str, step: Step) -> CargoResult:
        with recording():
            match step:
                case Describe(content):
                    reader, nvram = self._reader(disk, content), self._nvram(disk, content)
                    return CargoResult(
                        0, {}, {}, reader.size_bytes, reader.chunk_bytes, nvram, reader.damaged
                    )
                case Hash(content, size_bytes):
                    reader, indices = (
                        self._reader(disk, content),
                        islice(self._changed(disk, step), HASHES_MAX),
                    )
                    return CargoResult(0, {it: reader.hash(it, size_bytes) for it in indices})
                case Read(content, size_bytes, wanted):
                    reader = self._reader(disk, content)
                    return CargoResult(0, pieces={it: reader.piece(it, size_bytes) for it in wanted})
                case _:
                    return self._change(disk, step)

    # --- The source -------------------------------------------------------------------------------------

    def _reader(self, disk: str, content: Content) -> _Reader:
        if content.image:
            stored = self._blobs.snapshot(self._version(content.image))
            return _Reader(stored.size_bytes, stored.chunk_bytes, stored.read_chunk, partial(_hashes, stored))
        mirror = self._disks.opened(disk)
        sealed = mirror.seals.open(content.seal, accept_damage=True) if content.seal else None
        read = partial(sealed.read_chunk, salvage=True) if sealed else mirror.read_chunk
        state, damaged = sealed or mirror, tuple(mirror.local.layers.chain.damage.get(content.seal, ()))
        return _Reader(state.size_bytes, mirror.local.chunk_bytes, read, state.known_hashes, damaged)

    def _version(self, image: str) -> Version:
        with self._blobs.records.surely():
            version = self._catalogue.resolve(image).version
        version.check_has_data(image)
        return version

    def _nvram(self, disk: str, content: Content) -> Files:
        if content.image:
            return self._disks.nvram.of(content.image, self._version(content.image))
        if content.seal:
            return self._seals.nvram(content.seal)
        return self._disks.nvram.read(disk) or self._seals.stored_nvram(disk)

    def _changed(self, disk: str, step: Hash) -> Iterable[int]:
        """On one base, two states differ only in the layers between them."""
        every, seal = range(step.first, -(-step.size_bytes // PIECE_BYTES)), step.content.seal
        if not (step.since and step.since in self._disks.folder(disk).seals):
            return every
        mirror = self._disks.opened(disk)
        earlier, base = mirror.seals.open(step.since), mirror.seals.open(seal).base if seal else mirror.base
        blocks = mirror.seals.changed(step.since, seal) if seal else earlier.written_since()
        is_same_base = (base.root, base.size_bytes) == (earlier.base.root, earlier.size_bytes)
        if blocks is None or not is_same_base or base.chunk_bytes != PIECE_BYTES or mirror.local.lost:
            return every
        return sorted(chunk for chunk, _ in blocks.present() if chunk in every)

    # --- The target -------------------------------------------------------------------------------------

    def create(self, order: CreateCargoDisk) -> None:
        disks, label = self._disks, Label(order.volume, order.origin or order.volume)
        folder, pool = disks.folder(order.disk), disks.pools.choose(order.pool)
        record = label.record(state=DiskState.STOPPED, policy=Policy(pool=order.pool), pool=pool)
        with recording(), disks.creating(folder, record):
            with self._blobs.protecting():
                base, settings = self._blobs.snapshot(self._base(order)), MirrorSettings(learn=False)
                mirror = Mirror.create(folder.path, self._blobs, base, settings, peers=disks.peers)
            disks.serve(order.disk, mirror)
            disks.creator.set_aside(mirror, order.image, label)

    def _base(self, order: CreateCargoDisk) -> Version:
        """No start may take it for the volume's data."""
        blobs, size_bytes, base = self._blobs, order.cargo.size_bytes, None
        with suppress(InputError):
            base = self._catalogue.resolve(order.origin).version if order.origin else None
        if not base or base.data_in or base.chunk_bytes != order.chunk_bytes or base.size_bytes > size_bytes:
            base = blobs.latest(blobs.create(size_bytes, chunk_bytes=order.chunk_bytes))
        elif base.size_bytes < size_bytes:
            base = blobs.enlarge(blobs.branch(base), size_bytes)
        return blobs.branch(replace(base, data_in="pool", seal=UNSET), f"from the site {order.cargo.peer}")

    def _change(self, disk: str, step: Begin | Fill | Finish) -> CargoResult:
        folder = self._disks.folder(disk)
        with self._disks.borrowed(disk) as mirror:
            if isinstance(step, Begin):
                folder.cargo_token = step.token
                if not mirror.is_writable:
                    self._disks.stop(disk)
            elif step.token != folder.cargo_token:
                raise Stale(f"the copy of {folder.record.volume} was interrupted", hint="try again")
            elif isinstance(step, Fill):
                return CargoResult(0, _fill(mirror, self._reader(disk, Content()), step))
            else:
                self._finish(disk, mirror, step)
        return CargoResult(0)

    def _finish(self, disk: str, mirror: Mirror, step: Finish) -> None:
        if not all(map(_is_bounded, step.nvram.values())):
            raise malformed("UEFI variables or a TPM state cannot be decompressed")
        self._disks.nvram.reset(disk, step.nvram, "")
        with mirror.kept_open():
            mirror.local.layers.mark({HEAD: dict.fromkeys(step.damaged, Evidence.FINAL)})
        if step.seal:
            self._disks.nvram.adopt(step.nvram, self._version(seal_image(step.seal)))
            mirror.seal(step.seal)


def _fill(mirror: Mirror, reader: _Reader, step: Fill) -> dict[int, bytes]:
    size_bytes = mirror.size_bytes
    if any(index * PIECE_BYTES >= size_bytes for index in step.hashes):
        raise malformed("a piece is outside its disk")
    check_space(mirror)
    unmet = {index: it for index, it in step.hashes.items() if reader.hash(index, size_bytes) != it}
    written = []
    for index, wanted in unmet.items():
        length = _length(index, size_bytes)
        data = bytes(length) if wanted == zeros_digest(length) else step.pieces.get(index, b"")
        if len(data) == length and digest(data) == wanted:
            _write_changes(mirror, index * PIECE_BYTES, data, reader.piece(index, size_bytes))
            written.append(index)
    with mirror.kept_open():
        mirror.flush()
    met = {index for index in written if reader.hash(index, size_bytes) == unmet[index]}
    return {index: it for index, it in unmet.items() if index not in met}


def _write_changes(mirror: Mirror, offset: int, data: bytes, present: bytes) -> None:
    """Equal blocks stay in their layer, so that checkpoints take no more space than in their source."""
    block_bytes = mirror.local.block_bytes

    def differs(at: int) -> bool:
        return data[at : at + block_bytes] != present[at : at + block_bytes]

    for is_changed, run in groupby(range(0, len(data), block_bytes), differs):
        if is_changed:
            starts = [*run]
            write_range(mirror, offset + starts[0], data[starts[0] : starts[-1] + block_bytes])


def _length(index: int, size_bytes: int) -> int:
    return min(PIECE_BYTES, size_bytes - index * PIECE_BYTES)


def _hashes(stored: Snapshot, first: int, count: int) -> list[bytes | None]:
    return [ref.hash if ref else zeros_digest(stored.chunk_bytes) for ref in stored.refs(first, count)]


def _is_bounded(compressed: bytes) -> bool:
    stream = zlib.decompressobj()
    with suppress(zlib.error):
        stream.decompress(compressed, NVRAM_BYTES_MAX + 1)
    return stream.eof
