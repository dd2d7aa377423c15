"""The receiving end of a copy. A slot's version is complete if its note names its origin."""

from __future__ import annotations

import time
import zlib
from collections import defaultdict, deque
from functools import partial

import msgspec
from msgspec.structs import replace

from lucos.common.errors import Busy, Refused, Unreachable
from lucos.common.plain import amount
from lucos.disks.guest.nvram import Nvram
from lucos.images.blobs import Blobs, ChunkRef, Version
from lucos.images.blobs.blobs import DRAFT_CHUNKS, DRAFT_LEAVES, Chunks
from lucos.images.blobs.chunks import CHUNK_BYTES_MIN, CODECS, check_codec, digest, pack, unpack
from lucos.images.blobs.tree import FANOUT
from lucos.images.boot_detection import BOTH, CD
from lucos.images.stores.base import Data
from lucos.images.stores.outages import Started, ride_out
from lucos.model.vm.hardware import FIELDS, Hardware
from lucos.storage.copies import protocol
from lucos.storage.copies.pinned import content_digest, drop_version
from lucos.storage.copies.protocol import (
    Channel,
    Copy,
    Description,
    Hashes,
    Origin,
    Pin,
    Slot,
    batches,
    malformed,
)
from lucos.storage.library import Library

PUBLISH_S = 300.0
"""How often a long copy publishes a partial version, which lets garbage collection run."""
VERSIONS_KEPT = 3
NVRAM_BYTES_MAX = 2**26
_BOOT_KEYS = {*FIELDS, *BOTH, CD, "ready", "memory_min_mib"}

Leaves = dict[int, bytes | None]


def receive(images: Library, channel: Channel, slot: Slot, progress: protocol.Progress) -> Copy:
    blobs, wanted = images.blobs, channel.read(Description)
    _check(wanted, slot)
    leaves = _pinned_leaves(channel, wanted, slot.pin) if slot.pin else None
    version = _open_slot(images, slot, wanted)
    has_origin = version.note.startswith("{") and not slot.pin  # another sender may have lied
    origin = msgspec.json.decode(version.note, type=Origin) if has_origin else None
    channel.write((origin,))
    if not channel.read(bool):
        protocol.write_leaves(channel, blobs.snapshot(version))
    receiver = _Receiver(blobs, channel, version, wanted, progress)
    if receiver.total or origin != wanted.origin:
        while not receiver.receive_part(leaves):
            pass
    else:
        channel.read(Hashes)
    version = receiver.version
    Nvram(blobs).keep(wanted.nvram, version)
    copy = Copy(slot.image, version.blob, version.number, version.size_bytes, receiver.sent_bytes)
    channel.write(copy)
    return copy


def _check(wanted: Description, slot: Slot) -> None:
    if wanted.size_bytes > slot.size_bytes_max:
        why = f"a disk of {amount(wanted.size_bytes)} exceeds the permitted {amount(slot.size_bytes_max)}"
        raise Refused(why, hint=slot.hint)
    check_codec(wanted.codec)
    try:
        Hardware().settled(wanted.about)
        int(wanted.about.get("memory_min_mib", 0))
        for data in wanted.nvram.values():
            (inflater := zlib.decompressobj()).decompress(data, NVRAM_BYTES_MAX)
            if not inflater.eof:
                raise malformed("the NVRAM is too large, or cut off")
    except (ValueError, zlib.error, msgspec.MsgspecError) as error:
        raise malformed(str(error)) from None


def _pinned_leaves(channel: Channel, wanted: Description, pin: Pin) -> Leaves:
    leaves: Leaves = {}
    leaves_max = pin.size_bytes // (FANOUT * CHUNK_BYTES_MIN) + 1
    while len(leaves) <= leaves_max and (batch := channel.read(Hashes).by_index):
        leaves |= batch
    if content_digest(wanted, leaves, pin.about, wanted.nvram) != pin.digest:
        raise malformed(f"it is not the pinned version of {pin.name}")
    return leaves


def _check_offer(offer: dict[int, bytes | None], pinned: Leaves) -> None:
    for leaf in {index // FANOUT for index in offer}:
        hashes = (offer.get(leaf * FANOUT + at) for at in range(FANOUT))
        if protocol.leaf_digest(hashes) != pinned.get(leaf):
            raise malformed("a chunk is not of the pinned version")


def _open_slot(images: Library, slot: Slot, wanted: Description) -> Version:
    """The slot's latest version, which has the wanted chunk size and at most the wanted size."""
    blobs, catalogue = images.blobs, images.catalogue

    def empty() -> str:
        return blobs.create(chunk_bytes=wanted.chunk_bytes, codec=wanted.codec)

    with blobs.protecting(), blobs.records.surely():
        if not catalogue.has(slot.image):
            about = {key: value for key, value in wanted.about.items() if key in _BOOT_KEYS}
            catalogue.add(slot.image, empty(), about=about | {"of": "copy"})
        latest, *older = blobs.log(catalogue.get(slot.image).blob)
        for age, version in enumerate(older, 1):
            if version.number < slot.keep or (age >= VERSIONS_KEPT and version.number != slot.keep):
                drop_version(blobs, version)
        if latest.chunk_bytes != wanted.chunk_bytes or latest.size_bytes > wanted.size_bytes:
            return blobs.succeed(latest.blob, blobs.latest(empty()))
    return latest


class _Receiver:
    def __init__(
        self, blobs: Blobs, channel: Channel, base: Version, wanted: Description, progress: protocol.Progress
    ) -> None:
        self._blobs, self._channel, self._wanted, self._progress = blobs, channel, wanted, progress
        self._fields = replace(base, size_bytes=wanted.size_bytes, codec=wanted.codec)
        self.version, self.total = base, channel.read(int)
        self.sent_bytes = self._done = self._next_index = 0

    def receive_part(self, pinned: Leaves | None) -> bool:
        """Receive batches, and publish them as one version. Returns whether that version is complete."""
        chunks: Chunks = {}
        leaves: set[int] = set()
        end_s = time.monotonic() + PUBLISH_S
        with self._blobs.protecting():
            try:
                while offer := self._channel.read(Hashes).by_index:
                    if pinned is not None:
                        _check_offer(offer, pinned)
                    self._receive_batch(offer, chunks)
                    leaves.update(index // FANOUT for index in offer)
                    if len(chunks) >= DRAFT_CHUNKS or len(leaves) >= DRAFT_LEAVES or time.monotonic() > end_s:
                        break
            except Unreachable:
                if chunks:
                    self._publish(chunks, "")
                raise
            self._publish(chunks, "" if offer else msgspec.json.encode(self._wanted.origin).decode())
        return not offer

    def _publish(self, chunks: Chunks, note: str) -> None:
        before, versions = self.version, self._blobs.versions
        unchanged = versions.latest(before.blob).number == before.number
        version = unchanged and versions.create(
            replace(self._fields, note=note), before, chunks, interim=True
        )
        if not version:
            raise Busy("another copy of this disk is under way", hint="try again")
        self.version = version
        if not before.note:
            drop_version(self._blobs, before)

    def _receive_batch(self, offer: dict[int, bytes | None], chunks: Chunks) -> None:
        places, tree = defaultdict[bytes, list[int]](list), self._blobs.versions.tree(self.version)
        for index, name in offer.items():
            if not self._next_index <= index < self._fields.chunks:
                raise malformed("a chunk is out of order, or outside the disk")
            self._next_index = index + 1
            old = tree.refs(index, 1)[0] if index < self.version.chunks else None
            if name is None:
                chunks[index] = None
            elif not old or old.hash != name:
                places[name].append(index)

        def place(refs: list[ChunkRef]) -> None:
            chunks.update({index: ref for ref in refs for index in places.pop(ref.hash)})

        group_size, threads = protocol.GROUP_BYTES // self._fields.chunk_bytes, self._blobs.threads
        for refs in ride_out(lambda: [*threads.map(self._stored, [*batches(places, group_size)])]):
            place(refs)
        missing = [(indexes[0], name) for name, indexes in places.items()]
        self._channel.write([index for index, _ in missing])
        self._advance(len(offer) - len(missing))
        waiting: deque[Started[list[ChunkRef]]] = deque()
        try:
            for group in batches(missing, group_size):
                waiting.append(Started(threads, partial(self._store, [self._read(*each) for each in group])))
                if len(waiting) > protocol.GROUPS_MAX:
                    place(waiting.popleft().result())
        finally:
            for started in waiting:
                place(started.result())

    def _read(self, index: int, name: bytes) -> tuple[bytes, Data]:
        compressed, data = self._channel.read(tuple[bool, bytes])
        self.sent_bytes += len(data)
        size_bytes = min(self._fields.chunk_bytes, self._fields.size_bytes - index * self._fields.chunk_bytes)
        try:
            data = unpack(data, CODECS["zstd"], size_bytes) if compressed else data
        except ValueError as error:
            raise malformed(str(error)) from None
        if len(data) > size_bytes or digest(data) != name:
            raise malformed(f"chunk {index} does not match its hash")
        self._advance(1)
        return name, data

    def _advance(self, chunks: int) -> None:
        self._done += chunks
        self._progress(self._done * self._fields.chunk_bytes, self.total * self._fields.chunk_bytes)

    def _store(self, chunks: list[tuple[bytes, Data]]) -> list[ChunkRef]:
        packed = ((name, *pack(data, CODECS[self._fields.codec])) for name, data in chunks)
        return self._blobs.providers.store([(ChunkRef(name, codec), data) for name, codec, data in packed])

    def _stored(self, names: list[bytes]) -> list[ChunkRef]:
        """The chunks that this store has intact, with any codec. Adds their missing replicas."""
        providers = self._blobs.providers
        refs = {ref.key: ref for name in names for ref in (ChunkRef(name, it) for it in CODECS.values())}
        asked = [provider for provider in providers.all if not (provider.silent or provider.leaves)]
        answers = providers.each(asked, lambda provider: provider.intact(refs))
        found: dict[bytes, ChunkRef] = {}
        scarce: dict[bytes, Data] = {}
        for key, ref in refs.items():
            holders = [it for it, there in answers.items() if isinstance(there, set) and key in there]
            if not holders or ref.hash in found or ref.hash in scarce:
                continue
            if len(holders) < providers.quorum or providers.to_add(holders, asked):
                buffer = memoryview(bytearray(self._fields.chunk_bytes))
                scarce[ref.hash] = buffer[: providers.read_into(ref, buffer)]
            else:
                found[ref.hash] = ref._replace(providers=bytes(it.mark for it in holders[:3]).ljust(3, b"\0"))
        return [*found.values(), *(self._store([*scarce.items()]) if scarce else ())]
