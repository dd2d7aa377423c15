"""A host's copies of large tables, so that the next read of a table transfers only the changes.

Each read still asks etcd, and is linearizable. It gets the keys that were written since the copy, and the
number of all keys. A lower number than expected reveals a deletion.
"""

from __future__ import annotations

from collections.abc import Sequence
from threading import Lock

import msgspec

RECORDS_MIN = 16
BYTES_MAX = 16 << 20
_OVERHEAD_BYTES = 200


class KeyValue(msgspec.Struct, frozen=True):
    key: bytes
    value: bytes = b""
    version: int = 0
    mod_revision: int = 0
    lease: int = 0


Reads = list[tuple[KeyValue, ...]]
"""The keys of several ranges, at one revision."""


def merged(known: Sequence[KeyValue], changed: Sequence[KeyValue]) -> dict[bytes, KeyValue]:
    return dict(sorted({kv.key: kv for kv in (*known, *changed)}.items()))


class Listings:
    """The last reads of prefixes. `history` is that of `Revisions`. Thread-safe."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._kept: dict[tuple[int, str], tuple[Reads, int]] = {}  # with sizes in bytes; the oldest first

    def get(self, history: int, prefix: str) -> Reads | None:
        kept = self._kept.get((history, prefix))
        return kept[0] if kept else None

    def keep(self, history: int, prefix: str, reads: Reads) -> None:
        size_bytes = sum(len(kv.value) + _OVERHEAD_BYTES for kvs in reads for kv in kvs)
        with self._lock:
            self._kept.pop((history, prefix), None)
            if len(reads[0]) >= RECORDS_MIN and size_bytes <= BYTES_MAX:
                self._kept[history, prefix] = reads, size_bytes
                while sum(size for _, size in self._kept.values()) > BYTES_MAX:
                    del self._kept[next(iter(self._kept))]
