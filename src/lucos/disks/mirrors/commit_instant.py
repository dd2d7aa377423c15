"""The modified chunks of a disk as they were at one instant, while its guest goes on writing."""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import compress, islice
from pathlib import Path
from random import Random

from lucos.common.errors import OperationFailed
from lucos.common.plain import amount
from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.disks.mirrors.local.masks import FROZEN, TAKEN, WHOLE
from lucos.images.blobs.chunks import ChunkRef, digest, pack, zeros_digest
from lucos.images.blobs.providers import Providers
from lucos.images.blobs.tree import FANOUT
from lucos.images.drive import unreserved_bytes
from lucos.images.plain_file import check_written, write_all
from lucos.images.stores.base import FREE_SPACE, Data, StoreFull

BATCH = 16
"""Chunks whose missing blocks are fetched at once."""
SAMPLES = 128
"""Chunks from which the size of a commit is estimated."""


class Instant:
    """A point-in-time view of the FROZEN chunks. Writers call `preserve` before modifying one."""

    def __init__(
        self,
        folder: Path,
        local: LocalCopy,
        complete: Callable[[Sequence[int]], None],
        original: Callable[[int, memoryview], None],
    ) -> None:
        """`complete` fetches the missing blocks of chunks into the local copy; `original` reads a chunk of
        the base."""
        self._folder = folder
        self._local = local
        self._complete = complete
        self._original = original
        self._copies = tempfile.TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115 - closed by `close`
        self._preserved: dict[int, int] = {}
        self._failure: OSError | None = None

    def preserve(self, chunk: int) -> None:
        """Keep a copy of a chunk that is about to change. The caller holds its lock.

        Without free space for the copy, the commit fails, not the guest's write.
        """
        local, fd = self._local, self._copies.fileno()
        try:
            if unreserved_bytes(self._folder) < local.chunk_bytes:
                raise OSError(errno.ENOSPC, "the rest of its host's drive is reserved for guests")
            write_all(fd, chunk * local.chunk_bytes, memoryview(self._read(chunk)))
        except OSError as error:
            self._failure = error
        self._preserved[chunk] = local.masks.blocks[chunk]

    def has(self, chunk: int) -> bool:
        """Whether `chunks`, which has not started, will yield this chunk."""
        return self._local.masks.states_map[chunk] == FROZEN or chunk in self._preserved

    def leaves(self) -> set[int]:
        """The tree leaves of those chunks."""
        frozen = {chunk // FANOUT for chunk in self._local.masks.having(FROZEN)}
        return frozen | {chunk // FANOUT for chunk in [*self._preserved]}

    def check_fits(self, providers: Providers, codec: int) -> None:
        def read(chunk: int) -> Data:
            return self._local.repairing(chunk, partial(self._read, chunk))

        check_upload_fits(providers, codec, self._local.masks.flags(FROZEN), self._local.chunk_bytes, read)

    def chunks(self) -> Iterator[tuple[int, Data]]:
        """Each modified chunk, whole, in no certain order. Raises `OperationFailed`."""
        local = self._local
        frozen = local.masks.having(FROZEN)
        while self._failure is None and (batch := list(islice(frozen, BATCH))):
            if incomplete := [chunk for chunk in batch if local.masks.blocks[chunk] != WHOLE]:
                self._complete(incomplete)
            for chunk in batch:
                if (data := local.repairing(chunk, partial(self._take, chunk))) is not None:
                    yield chunk, data
        while self._preserved and self._failure is None:
            chunk, mask = self._preserved.popitem()
            data = os.pread(self._copies.fileno(), local.size(chunk), chunk * local.chunk_bytes)
            if mask != WHOLE:
                self._complete([chunk])  # afterwards, only the store would have the missing blocks
            yield chunk, data if mask == WHOLE else self._merged(chunk, mask, data)
        try:
            check_written(self._copies.fileno())
        except OSError as error:
            self._failure = error
        if self._failure is not None:
            raise OperationFailed(
                f"no copy could be kept of what the guest changed: {self._failure.strerror}"
            )

    def close(self) -> None:
        self._copies.close()

    def _take(self, chunk: int) -> bytes | None:
        local = self._local
        with local.lock(chunk):
            if local.masks.states_map[chunk] != FROZEN:
                return None  # preserved meanwhile
            data = self._read(chunk)
            local.masks.states_map[chunk] = TAKEN
            return data

    def _read(self, chunk: int) -> bytes:
        return self._local.read(chunk * self._local.chunk_bytes, self._local.size(chunk))

    def _merged(self, chunk: int, mask: int, data: bytes) -> Data:
        whole = memoryview(bytearray(len(data)))
        self._original(chunk, whole)
        for begin, end in self._local.runs(chunk, mask):
            whole[begin:end] = data[begin:end]
        return whole


def check_upload_fits(
    providers: Providers, codec: int, flags: bytes, chunk_bytes: int, read: Callable[[int], Data]
) -> None:
    """Raise `StoreFull` now, rather than after the upload has filled the stores up to their reserve.

    Zeros and chunks that are stored already take no space, so a sample decides.
    """
    count = flags.count(1)
    free_bytes = providers.free_bytes(providers.quorum) if count > 1 else None
    if free_bytes is None or count * chunk_bytes <= free_bytes:
        return
    chosen = {*Random(count).sample(range(count), min(count, SAMPLES))}
    sizes = {}
    for chunk in (chunk for at, chunk in enumerate(compress(range(len(flags)), flags)) if at in chosen):
        data = read(chunk)
        if (name := digest(data)) != zeros_digest(len(data)):
            used, packed = pack(data, codec)
            sizes[ChunkRef(name, used).key] = len(packed)
    copies = providers.count_copies([*sizes])
    new_bytes = sum(size * max(providers.quorum - copies[key], 0) for key, size in sizes.items())
    if (needed_bytes := new_bytes * count // (len(chosen) * providers.quorum)) > free_bytes:
        raise StoreFull(
            f"the image store is too full: the disk needs about {amount(needed_bytes)}, "
            f"and {amount(free_bytes)} are free beyond the reserve for guests",
            hint=FREE_SPACE,
        )
