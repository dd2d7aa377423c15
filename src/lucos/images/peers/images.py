"""Tracks which chunks of an image this host and its peers hold."""

from __future__ import annotations

import os
import tempfile
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass, field
from pathlib import Path
from threading import Event, Lock
from time import monotonic
from typing import IO, Protocol

from lucos.images.blobs.chunks import digest
from lucos.images.peers.messages import News
from lucos.images.plain_file import write_all

SPACE_BYTES = 64 * 1024 * 1024

PAGE_BYTES = 64
"""Changes are reported in pages of this size: 512 chunks."""


class Holder(Protocol):
    """A mirror, as its peers use it."""

    def read_local(self, buffer: memoryview, offset: int) -> int:
        """Read its local copy, which is laid out like the image."""

    def fetch(self, chunk: int) -> None:
        """Return when this chunk is in the local file. Raises `OSError`."""


class Held:
    """A set of chunk numbers below `chunks`. Not thread-safe."""

    def __init__(self, chunks: int) -> None:
        self.bits = bytearray(-(-chunks // 8))
        self.stamp = 0
        """Counts changes."""
        self._stamps = [0] * -(-len(self.bits) // PAGE_BYTES)

    def __contains__(self, chunk: int) -> bool:
        return bool(self.bits[chunk >> 3] >> (chunk & 7) & 1)

    def add(self, chunk: int) -> None:
        self._set(chunk, self.bits[chunk >> 3] | 1 << (chunk & 7))

    def discard(self, chunk: int) -> None:
        self._set(chunk, self.bits[chunk >> 3] & ~(1 << (chunk & 7)))

    def news(self, since: int) -> dict[int, bytes]:
        """Pages that changed after `stamp` was `since`, by number; 0 gives all that were ever touched."""
        return {
            page: bytes(self.bits[page * PAGE_BYTES : (page + 1) * PAGE_BYTES])
            for page, stamp in enumerate(self._stamps)
            if stamp > since
        }

    def learn(self, pages: Mapping[int, bytes]) -> None:
        """Take over pages from another's `news`; what does not fit is ignored."""
        for page, bits in pages.items():
            at = page * PAGE_BYTES
            if at >= 0 and at + len(bits) <= len(self.bits):
                self.bits[at : at + len(bits)] = bits

    def _set(self, chunk: int, bits: int) -> None:
        if self.bits[chunk >> 3] != bits:
            self.bits[chunk >> 3] = bits
            self.stamp += 1
            self._stamps[(chunk >> 3) // PAGE_BYTES] = self.stamp


@dataclass
class PeerChunks:
    """The chunks that another host reported to have."""

    held: Held
    instance: bytes = b""
    stamp: int = 0


@dataclass
class Fetch:
    """A chunk on its way to this host."""

    done: Event = field(default_factory=Event)
    asked: str = ""
    """The host that was asked for it and has not answered; "" when the store sends it, or it has arrived."""


# Keeps the originals of chunks that local guests overwrote, for other hosts that boot the same image.
# A boot writes to much of what it has just read, on every host within the same seconds. Without this the
# store would have to send those chunks to each late reader.
class Originals:
    """Keeps chunks of one size in a file without a name, in `folder`; when it is full, the oldest go."""

    def __init__(self, folder: Path | None, chunk_bytes: int) -> None:
        self._folder = folder
        self._chunk_bytes = chunk_bytes
        self._file: IO[bytes] | None = None
        self._slots: OrderedDict[int, int] = OrderedDict()
        self._lock = Lock()

    def __contains__(self, chunk: int) -> bool:
        return chunk in self._slots

    def keep(self, chunk: int, read_into: Callable[[memoryview, int], int]) -> None:
        """Copy a chunk from a disk that is laid out like the image. Raises `OSError`."""
        with self._lock:
            if chunk in self._slots:
                return
            if self._file is None:
                self._file = tempfile.TemporaryFile(dir=self._folder)  # noqa: SIM115 - see `close`
            slot = len(self._slots)
            if (slot + 1) * self._chunk_bytes > SPACE_BYTES:
                _, slot = self._slots.popitem(last=False)
            data = memoryview(bytearray(self._chunk_bytes))
            size_bytes = read_into(data, chunk * self._chunk_bytes)
            write_all(self._file.fileno(), slot * self._chunk_bytes, data[:size_bytes])
            self._slots[chunk] = slot

    def read(self, chunk: int, into: memoryview) -> int:
        """Read a chunk. Returns its size, or 0 if it is not cached."""
        with self._lock:
            if self._file is None or chunk not in self._slots:
                return 0
            return os.preadv(self._file.fileno(), [into], self._slots[chunk] * self._chunk_bytes)

    def close(self) -> None:
        with self._lock:
            self._slots.clear()
            if self._file is not None:
                self._file.close()
                self._file = None


class Image:
    """Chunks are numbered as in the disk; `root` names the tree, which clones share.

    A larger disk can have the same tree. Its further chunks are zeros, which no host asks for.
    """

    def __init__(self, root: bytes, chunks: int, chunk_bytes: int, folder: Path | None) -> None:
        self.root = root
        self.chunks = chunks
        self.chunk_bytes = chunk_bytes
        self.lock = Lock()
        self.here = Held(chunks)
        self.instance = os.urandom(8)
        self.preserved = Originals(folder, chunk_bytes)
        self.begun_s = monotonic()
        self.holders: dict[Holder, bytearray] = {}
        self.elsewhere: dict[str, PeerChunks] = {}
        self.fetches: dict[int, Fetch] = {}
        self.delegated: dict[int, Future[None]] = {}
        """Chunks that others have asked this host to fetch from the store, until they are here."""
        self.asked_s = 0.0
        """When others were last asked what they have."""

    def join(self, holder: Holder) -> None:
        """Register a mirror. This and the following methods before `read` need the lock."""
        if holder not in self.holders:
            self.holders[holder] = bytearray(len(self.here.bits))

    def add(self, holder: Holder, chunk: int) -> None:
        self.join(holder)
        self.holders[holder][chunk >> 3] |= 1 << (chunk & 7)
        self.here.add(chunk)

    def discard(self, holder: Holder, chunk: int) -> None:
        if chunk in self.here and holder in self.holders:
            self.holders[holder][chunk >> 3] &= ~(1 << (chunk & 7))
            self._check(chunk)

    def leave(self, holder: Holder) -> None:
        gone = self.holders.pop(holder, None)
        for at, bits in enumerate(gone or ()):
            for bit in range(8) if bits else ():
                if bits >> bit & 1:
                    self._check(at * 8 + bit)

    def held_by(self, holder: Holder, chunk: int) -> bool:
        held = self.holders.get(holder)
        return held is not None and chunk < self.chunks and bool(held[chunk >> 3] >> (chunk & 7) & 1)

    def interested(self, host: str) -> PeerChunks:
        if host not in self.elsewhere:
            self.elsewhere[host] = PeerChunks(Held(self.chunks))
        return self.elsewhere[host]

    def holding(self, chunk: int) -> Iterable[str]:
        """Other hosts that have a chunk."""
        at, bit = chunk >> 3, 1 << (chunk & 7)
        return [host for host, theirs in self.elsewhere.items() if theirs.held.bits[at] & bit]

    def learn(self, host: str, news: News) -> None:
        theirs = self.interested(host)
        if theirs.instance != news.instance:
            theirs = self.elsewhere[host] = PeerChunks(Held(self.chunks), news.instance)
        theirs.held.learn(news.pages)
        theirs.stamp = news.stamp

    def read(self, chunk: int, hash_: bytes, into: memoryview) -> bool:
        """Read an unmodified chunk from a local mirror or from `preserved`. Call without the lock."""
        with self.lock:
            holders = self._holding(chunk)
        for holder in holders:
            try:
                holder.fetch(chunk)  # it may have come a moment ago, and not be in the file yet
                came = holder.read_local(into, chunk * self.chunk_bytes)
            except OSError:
                came = 0
            if came == len(into) and digest(into) == hash_:
                return True
            with self.lock:
                self.discard(holder, chunk)  # the guest has changed it
        if self.preserved.read(chunk, into) == len(into) and digest(into) == hash_:
            return True
        with self.lock:
            self._check(chunk)
        return False

    def _check(self, chunk: int) -> None:
        """Stop advertising a chunk if no local copy is left."""
        if chunk in self.here and chunk not in self.preserved and not self._holding(chunk):
            self.here.discard(chunk)

    def _holding(self, chunk: int) -> list[Holder]:
        return [holder for holder in self.holders if self.held_by(holder, chunk)]
