"""The sending end of a copy."""

from __future__ import annotations

import fcntl
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from lucos.common.errors import LucError, UnknownObject
from lucos.disks.guest.nvram import Nvram
from lucos.images.blobs import Blobs, ChunkRef, Snapshot, Version
from lucos.images.blobs.chunks import CODECS, pack
from lucos.images.blobs.tree import FANOUT
from lucos.images.stores.outages import Started
from lucos.storage.copies import protocol
from lucos.storage.copies.protocol import Channel, Copy, Description, Hashes, Origin, Source, batches
from lucos.storage.library import SENDING, Library


def send(images: Library, channel: Channel, source: Source, progress: protocol.Progress) -> Copy:
    blobs = images.blobs
    with blobs.records.surely():
        if source.reference:
            image, version = images.catalogue.resolve(source.reference)
            if source.blob not in ("", version.blob):
                raise UnknownObject(f"{source.reference} was replaced meanwhile", hint="repeat the command")
            version.check_has_data(source.reference)
            about, nvram = image.about, Nvram(blobs).of(source.reference, version)
        else:
            version, about, nvram = blobs.versions.get(source.blob, source.number), {}, {}
    images.release_dead_senders()
    with _pinned(blobs, version, images.state_dir / SENDING):
        snapshot, origin = blobs.snapshot(version), Origin(version.blob, version.number, version.writer)
        channel.write(
            Description(origin, version.size_bytes, version.chunk_bytes, version.codec, about, nvram)
        )
        if source.pinned:
            protocol.write_leaves(channel, snapshot)
        masks = _differences(blobs, channel, snapshot)
        if source.pinned:
            masks = {leaf: _whole_leaf(version, leaf) for leaf, mask in masks.items() if mask}
        done, total = 0, sum(mask.bit_count() for mask in masks.values())
        channel.write(total)
        for offer in map(dict, batches(_refs(snapshot, masks), protocol.OFFER_CHUNKS)):
            channel.write(Hashes({index: ref.hash if ref else None for index, ref in offer.items()}))
            wanted = channel.read(set[int])
            refs = [(index, ref) for index, ref in offer.items() if ref and index in wanted]
            done += len(offer) - len(refs)
            for packed in _packed(blobs, snapshot, refs):
                channel.write(packed)
                progress((done := done + 1) * version.chunk_bytes, total * version.chunk_bytes)
            progress(done * version.chunk_bytes, total * version.chunk_bytes)
        channel.write(Hashes())
        return channel.read(Copy)


@contextmanager
def _pinned(blobs: Blobs, version: Version, folder: Path) -> Iterator[None]:
    """Pin a clone, so that users can still delete the version. A locked file marks the pin as in use."""
    folder.mkdir(exist_ok=True)
    with blobs.protecting():
        clone = blobs.clone(version.blob, version.number)
        marker = (folder / clone).open("w")
        fcntl.flock(marker, fcntl.LOCK_EX)
        blobs.pin(SENDING, clone, 1)
    try:
        yield
    finally:
        with marker, suppress(LucError):  # else `release_dead_senders` does it
            blobs.unpin(SENDING, clone, 1)
            (folder / clone).unlink(missing_ok=True)


def _differences(blobs: Blobs, channel: Channel, snapshot: Snapshot) -> dict[int, int]:
    """For each leaf, a bit mask of the chunks in which the receiver's image may differ."""
    base = _base(blobs, snapshot, *channel.read(tuple[Origin | None]))
    channel.write(base is not None)
    masks: dict[int, int] = {}
    for first, count in snapshot.tree.differences(base.tree) if base else snapshot.tree.runs():
        masks[first // FANOUT] = masks.get(first // FANOUT, 0) | (2**count - 1) << first % FANOUT
    ours = None
    while not base and (theirs := channel.read(Hashes).by_index):
        ours = ours or dict(protocol.leaf_digests(snapshot))
        for leaf, found in theirs.items():
            whole = _whole_leaf(snapshot.version, leaf)
            masks[leaf] = 0 if found == ours.get(leaf) else whole
    return masks


def _whole_leaf(version: Version, leaf: int) -> int:
    if (count := min(FANOUT, version.chunks - leaf * FANOUT)) <= 0:
        raise protocol.malformed("a leaf lies outside the disk")
    return (1 << count) - 1


def _base(blobs: Blobs, snapshot: Snapshot, origin: Origin | None) -> Snapshot | None:
    if origin and origin.blob == snapshot.blob:  # a comparison with another blob would reveal its layout
        with suppress(UnknownObject):
            base = blobs.open(origin.blob, origin.number)
            return base if base.version.writer == origin.writer else None
    return None


def _refs(snapshot: Snapshot, masks: dict[int, int]) -> Iterator[tuple[int, ChunkRef | None]]:
    for leaf, mask in sorted(masks.items()):
        for at, ref in enumerate(snapshot.refs(leaf * FANOUT, mask.bit_length())):
            if mask >> at & 1:
                yield leaf * FANOUT + at, ref


def _packed(blobs: Blobs, snapshot: Snapshot, refs: list[tuple[int, ChunkRef]]) -> Iterator[object]:
    """Read and compress chunks ahead of the connection."""

    def read(index: int, ref: ChunkRef) -> object:
        buffer = memoryview(bytearray(snapshot.chunk_bytes))
        codec, data = pack(buffer[: snapshot.read_ref(index, ref, buffer)], CODECS["zstd"])
        return bool(codec), data

    waiting: deque[Started[object]] = deque()
    for index, ref in refs:
        waiting.append(Started(blobs.threads, partial(read, index, ref)))
        if len(waiting) * snapshot.chunk_bytes > protocol.GROUP_BYTES:
            yield waiting.popleft().result()
    while waiting:
        yield waiting.popleft().result()
