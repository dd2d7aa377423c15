"""Reads the keys in etcd's database file. A member that has started without a quorum serves no client.

The file is a bbolt B+ tree (format 2). Its bucket `key` maps revisions to `mvccpb.KeyValue` messages.
"""

from __future__ import annotations

import mmap
import struct
from collections.abc import Iterator
from pathlib import Path

from lucos.actors.real.etcd.client import EtcdFailed

_PAGE = struct.Struct("=QHHI")
_META = struct.Struct("=III4xQ24xQQ")
_BRANCH, _LEAF, _BUCKET = struct.Struct("=8xQ"), struct.Struct("=4xIII"), struct.Struct("=Q8x")
_SIGNATURE = 0xED0CDAED, 2
_BRANCH_PAGE, _LEAF_PAGE = 1, 2
_REVISION_BYTES = 17
_KEY_FIELD, _VALUE_FIELD = 1, 5


def read_database(path: Path, prefix: str) -> dict[str, bytes]:
    """As `EtcdCluster.copy`. Raises `EtcdFailed` if the file is damaged, or changes meanwhile."""
    try:
        with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            tree = _Tree(data)
            found = _latest(tree.bucket(b"key"))
            if _Tree(data).transaction != tree.transaction:
                raise ValueError("etcd has written to it meanwhile")
    except (OSError, ValueError, LookupError, OverflowError, RecursionError, struct.error) as error:
        raise EtcdFailed(f"cannot read {path}: {error}") from None
    return {key.removeprefix(prefix): value for key, value in found.items() if key.startswith(prefix)}


def _latest(revisions: Iterator[tuple[bytes, bytes]]) -> dict[str, bytes]:
    found: dict[str, bytes] = {}
    for revision, message in revisions:
        fields = _byte_fields(message)
        if len(revision) > _REVISION_BYTES:  # a tombstone
            found.pop(fields[_KEY_FIELD].decode(), None)
        else:
            found[fields[_KEY_FIELD].decode()] = fields.get(_VALUE_FIELD, b"")
    return found


class _Tree:
    def __init__(self, data: mmap.mmap) -> None:
        self._data, valid = data, []
        for at in (_PAGE.size, mmap.PAGESIZE + _PAGE.size):
            *signature, page_bytes, root, transaction, checksum = _META.unpack_from(data, at)
            if tuple(signature) == _SIGNATURE and checksum == _fnv1a(data[at : at + _META.size - 8]):
                valid.append((transaction, root, page_bytes))
        if not valid:
            raise ValueError("it has no valid meta page")
        self.transaction, self._root, self._page_bytes = max(valid)

    def bucket(self, name: bytes) -> Iterator[tuple[bytes, bytes]]:
        header = dict(self._page(self._root))[name]
        (root,) = _BUCKET.unpack_from(header)
        return self._page(root) if root else self._items(header[_BUCKET.size :])

    def _page(self, number: int) -> Iterator[tuple[bytes, bytes]]:
        own, _, _, overflow = _PAGE.unpack_from(self._data, at := number * self._page_bytes)
        if own != number:
            raise ValueError(f"page {number} is damaged")
        return self._items(self._data[at : at + (1 + overflow) * self._page_bytes])

    def _items(self, page: bytes) -> Iterator[tuple[bytes, bytes]]:
        number, kind, count, _ = _PAGE.unpack_from(page)
        if kind not in (_BRANCH_PAGE, _LEAF_PAGE):
            raise ValueError(f"page {number} is damaged")
        for at in range(_PAGE.size, _PAGE.size + count * _LEAF.size, _LEAF.size):
            if kind == _BRANCH_PAGE:
                yield from self._page(*_BRANCH.unpack_from(page, at))
            else:
                offset, key_bytes, value_bytes = _LEAF.unpack_from(page, at)
                yield struct.unpack_from(f"{key_bytes}s{value_bytes}s", page, at + offset)


def _fnv1a(data: bytes) -> int:
    digest = 0xCBF29CE484222325
    for byte in data:
        digest = (digest ^ byte) * 0x100000001B3 % 2**64
    return digest


def _byte_fields(message: bytes) -> dict[int, bytes]:
    """The length-delimited fields of a protobuf message whose other fields are varints."""
    fields, at = {}, 0
    while at < len(message):
        tag, at = _varint(message, at)
        number, at = _varint(message, at)
        if tag & 7:
            (fields[tag >> 3],) = struct.unpack_from(f"{number}s", message, at)
            at += number
    return fields


def _varint(data: bytes, at: int) -> tuple[int, int]:
    number = 0
    for index, byte in enumerate(data[at : at + 10]):
        number |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return number, at + index + 1
    raise ValueError("a record is damaged")
