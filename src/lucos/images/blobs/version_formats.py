"""The two stored forms of a version: one object, or a small record with its tree nodes in a chunk."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache, partial
from typing import Protocol

from lucos.images.blobs.chunks import ChunkRef, digest
from lucos.images.blobs.headers import (
    HEADER_BYTES,
    TOMBSTONE_BYTES,
    Version,
    check_record,
    pack_header,
    pack_tombstone,
    unpack_header,
    version_key,
    versions_in,
)
from lucos.images.blobs.providers import PREFIXES, Providers
from lucos.images.blobs.records import Records
from lucos.images.blobs.tree import SEAL_BYTES, place, unseal
from lucos.images.stores.base import Data, NoObject, StoreFailed, keys_in, objects_in

HINT_EVERY = 16
_LADDER = (0, 1, 2, 4, 8, 16, 32, 64)
_NO_NODES = digest(b"")


class Shelf(Protocol):
    """The storage format behind `Versions`. A version's first node is at the offset `HEADER_BYTES`."""

    def create(self, version: Version, nodes: Data) -> bool:
        """Publish a version; False when its number is taken."""

    def header(self, blob: str, number: int) -> Version:
        """Read a version's header. Raises `NoObject`."""

    def headers(self, blob: str) -> dict[int, Version]:
        """The headers of a blob that one request can fetch. `header` reads the others."""

    def numbers(self, blob: str) -> list[int]:
        """The versions of a blob that were not stripped, in order."""

    def at_home(self, blob: str = "") -> dict[str, list[int]]:
        """Version numbers by blob, of one blob or all, read from the home only. May include stripped ones."""

    def replace(self, version: Version) -> None:
        """Overwrite the header of an existing version."""

    def strip(self, version: Version) -> None:
        """Free the space of a dropped version whose nodes are unreferenced."""

    def node(self, pointer: bytes, size_bytes: int) -> bytes:
        """The node at a pointer. Raises `StoreFailed`."""

    def latest(self, blob: str) -> int:
        """The highest version number of a blob; 0 if there is none."""

    def latest_header(self, blob: str) -> Version | None:
        """The header of the highest version, if one request can fetch it."""

    def chunk(self, blob: str, number: int) -> str:
        """The key of the chunk that has a version's nodes; "" when there is none."""

    def check(self, key: str, data: bytes) -> None:
        """Raises `ValueError` when a version's record is not as it was written."""

    def restore(self, key: str, copy: bytes) -> bool:
        """Recreate a record in the home store from a copy. Returns False if it exists."""


class WholeVersions:
    """One object holds a header of fixed size, then the nodes that are new in the version."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._newest = lru_cache(maxsize=4096)(lambda _blob: [0])

    def create(self, version: Version, nodes: Data) -> bool:
        key = version_key(version.blob, version.number)
        if not self._records.create(key, pack_header(version) + bytes(nodes)):
            return False
        self._newest(version.blob)[0] = version.number
        if version.number % HINT_EVERY == 0:
            hint = str(version.number).encode()
            with suppress(StoreFailed):  # it is published all the same
                self._records.home.put([(f"blobs/{version.blob}/latest", hint)])
        return True

    def header(self, blob: str, number: int) -> Version:
        key = version_key(blob, number)
        return self._records.read(key, 0, HEADER_BYTES, partial(unpack_header, key))

    def headers(self, _blob: str) -> dict[int, Version]:
        return {}

    def numbers(self, blob: str) -> list[int]:
        entries = self._records.list(f"blobs/{blob}/")
        return versions_in(key for key, size in entries if size != TOMBSTONE_BYTES).get(blob, [])

    def at_home(self, blob: str = "") -> dict[str, list[int]]:
        # The first version says who made the blob.
        entries = self._records.home.list(_prefix(blob))
        return versions_in(key for key, size in entries if size != TOMBSTONE_BYTES or key[-8:] == "00000001")

    def replace(self, version: Version) -> None:
        key = version_key(version.blob, version.number)
        self._records.put(key, pack_header(version) + self._records.get(key, HEADER_BYTES))

    def strip(self, version: Version) -> None:
        """Replace a version with a tombstone: `latest` needs its key, also in earlier releases."""
        key, tombstone = version_key(version.blob, version.number), pack_tombstone(version)
        if self._records.home.get(key, 0, TOMBSTONE_BYTES + 1) != tombstone:
            self._records.put(key, tombstone)

    def node(self, pointer: bytes, size_bytes: int) -> bytes:
        home = place(pointer)
        key = version_key(home.blob, home.number)
        for prefix in PREFIXES:
            with suppress(NoObject):
                return self._records.read(
                    prefix + key,
                    home.offset,
                    size_bytes + SEAL_BYTES,
                    partial(unseal, pointer),
                    anywhere=True,
                )
        raise StoreFailed(f"{key} is missing: others need its part of the tree")

    def latest(self, blob: str) -> int:
        """Find the highest version number. Numbers have no gaps, so few requests are needed."""
        known = self._newest(blob)
        low, hinted = known[0] or self._hint(blob), not known[0]
        while True:
            # Probe exponential steps in one request. Usually only the first exists.
            steps = {version_key(blob, low + step): low + step for step in _LADDER}
            reached = max((steps[key] for key in self._records.has(steps)), default=0)
            if reached == low:
                break
            if reached == low + _LADDER[-1] and not hinted:  # what was known is old
                reached, hinted = max(reached, self._hint(blob)), True
            low = reached  # or back to 0, when what was known is gone
        if low:
            known[0] = low
        return low

    def latest_header(self, _blob: str) -> Version | None:
        return None

    def chunk(self, _blob: str, _number: int) -> str:
        return ""

    def check(self, key: str, data: bytes) -> None:
        check_record(key, data)

    def restore(self, key: str, copy: bytes) -> bool:
        return self._records.home.create(key, copy)

    def _hint(self, blob: str) -> int:
        try:
            return int(self._records.get(f"blobs/{blob}/latest"))
        except (NoObject, StoreFailed, ValueError):
            return 0


class SmallVersions:
    """The home stores only headers. A version's new nodes form a chunk, replicated like any other."""

    def __init__(self, records: Records, providers: Providers) -> None:
        self._records = records
        self._providers = providers
        self._nodes = lru_cache(maxsize=65536)(self._find_nodes)

    def create(self, version: Version, nodes: Data) -> bool:
        if nodes:
            self._providers.store([(ChunkRef(version.nodes, 0), nodes)], small=True)
        return self._records.create(version_key(version.blob, version.number), pack_small(version))

    def header(self, blob: str, number: int) -> Version:
        return self._read(version_key(blob, number))

    def headers(self, blob: str) -> dict[int, Version]:
        found = {}
        for key, data in self._records.objects(f"blobs/{blob}/").items():
            with suppress(ValueError):  # `header` looks for a right copy
                version = _unpack(key, data)
                found[version.number] = version
        return found

    def numbers(self, blob: str) -> list[int]:
        return versions_in(self._records.keys(f"blobs/{blob}/")).get(blob, [])

    def at_home(self, blob: str = "") -> dict[str, list[int]]:
        return versions_in(keys_in(self._records.home, _prefix(blob)))

    def replace(self, version: Version) -> None:
        self._records.put(version_key(version.blob, version.number), pack_small(version))

    def strip(self, version: Version) -> None:
        self._records.delete([version_key(version.blob, version.number)])

    def node(self, pointer: bytes, size_bytes: int) -> bytes:
        home = place(pointer)
        ref = ChunkRef(self._nodes(home.blob, home.number), 0)
        offset = home.offset - HEADER_BYTES
        return self._providers.read_part(ref, offset, size_bytes + SEAL_BYTES, partial(unseal, pointer))

    def latest(self, blob: str) -> int:
        """Some numbers may be gone, but never the latest."""
        keys = reversed(self._records.keys(f"blobs/{blob}/"))
        # A store's copies may have the hint of `WholeVersions` among them.
        return next((int(key[-8:]) for key in keys if key[-8:].isdecimal()), 0)

    def latest_header(self, blob: str) -> Version | None:
        with suppress(ValueError, StoreFailed):  # `latest` and `header` also read copies
            return _unpack(*max(objects_in(self._records.home, f"blobs/{blob}/").items()))
        return None

    def chunk(self, blob: str, number: int) -> str:
        nodes = self._nodes(blob, number)
        return "" if nodes == _NO_NODES else ChunkRef(nodes, 0).key

    def check(self, key: str, data: bytes) -> None:
        _unpack(key, data)

    def restore(self, key: str, copy: bytes) -> bool:
        """The copy may be one of `WholeVersions`."""
        if not key.startswith("blobs/"):
            return self._records.home.create(key, copy)
        if key.endswith("/latest") or len(copy) == TOMBSTONE_BYTES:
            return False
        version = _unpack(key, copy[:HEADER_BYTES])
        if nodes := copy[HEADER_BYTES:]:
            check_record(key, copy)
            self._providers.store([(ChunkRef(version.nodes, 0), nodes)], small=True)
        return self._records.home.create(key, pack_small(version))

    def _find_nodes(self, blob: str, number: int) -> bytes:
        """The hash of a version's nodes."""
        key = version_key(blob, number)
        for prefix in PREFIXES:
            with suppress(NoObject):
                return self._read(key, prefix).nodes
        raise StoreFailed(f"{key} is missing: others need its part of the tree")

    def _read(self, key: str, prefix: str = "") -> Version:
        return self._records.read(prefix + key, 0, None, partial(_unpack, key))


def _prefix(blob: str) -> str:
    return f"blobs/{blob}/" if blob else "blobs/"


def pack_small(version: Version) -> bytes:
    return pack_header(version).rstrip(b"\0")


def _unpack(key: str, data: bytes) -> Version:
    return unpack_header(key, data.ljust(HEADER_BYTES, b"\0"))
