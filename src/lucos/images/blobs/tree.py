"""The tree of a version: which chunk is where, in nodes that versions and blobs share.

A node covers FANOUT children. Leaves hold packed `ChunkRef`s, the others pointers to nodes: the blob, the
version whose object holds the node, and its offset there. All zeros stands for a chunk or subtree of zeros. A
new version holds new nodes only where something changed, from the leaf up to its root.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import groupby
from typing import NamedTuple

from lucos.images.blobs.chunks import ENTRY_BYTES, ID_BYTES, ChunkRef, digest

FANOUT = 128
_POINTER = struct.Struct(">QII")
POINTER_BYTES = _POINTER.size
_HOME_BYTES = POINTER_BYTES - 4
LEAF_BYTES = FANOUT * ENTRY_BYTES
INNER_BYTES = FANOUT * POINTER_BYTES
NOTHING = bytes(POINTER_BYTES)
"""The pointer to a subtree of zeros."""
_NO_CHUNK = bytes(ENTRY_BYTES)

SEAL_BYTES = 16
"""Size of the checksum after each node. It covers node and pointer, so damage never reads as zeros."""

Load = Callable[[bytes, int], bytes]
"""Reads the node at a pointer; told its size in bytes."""


class Place(NamedTuple):
    """A decoded node pointer."""

    blob: str
    number: int
    offset: int


def seal(data: bytes | bytearray, pointer: bytes = b"") -> bytes:
    return digest(pointer + data)[:SEAL_BYTES]


def unseal(pointer: bytes, data: bytes) -> bytes:
    """Verify and strip a node's checksum. Raises `ValueError` if the node is damaged."""
    node = data[:-SEAL_BYTES]
    if data[-SEAL_BYTES:] != seal(node, pointer):
        raise ValueError("a part of the tree is not as it was written")
    return node


def place(pointer: bytes) -> Place:
    blob, number, offset = _POINTER.unpack(pointer)
    return Place(f"{blob:016x}", number, offset)


def pointer_to(blob: str, number: int, offset: int) -> bytes:
    return _POINTER.pack(int(blob, 16), number, offset)


def node_bytes(level: int) -> int:
    return INNER_BYTES if level else LEAF_BYTES


def height(chunks: int) -> int:
    """The level of the root over this many chunks; leaves are at 0."""
    level = 0
    while FANOUT ** (level + 1) < chunks:
        level += 1
    return level


class Tree(NamedTuple):
    """A tree to read: the pointer to its root, and the root's level."""

    root: bytes
    level: int
    load: Load

    def refs(self, first: int, count: int) -> list[ChunkRef | None]:
        """The chunks from index `first` on; None for zeros."""
        found: list[ChunkRef | None] = []
        while len(found) < count:
            index = first + len(found)
            within = index % FANOUT
            size = min(FANOUT - within, count - len(found))
            leaf = self._leaf(index)
            if leaf is None:
                found += [None] * size
                continue
            for at in range(within * ENTRY_BYTES, (within + size) * ENTRY_BYTES, ENTRY_BYTES):
                entry = leaf[at : at + ENTRY_BYTES]
                found.append(None if entry == _NO_CHUNK else ChunkRef.unpack(entry))
        return found

    def leaf_pointer(self, index: int) -> bytes:
        """The pointer to the leaf of chunk `index`."""
        pointer = self.root
        for level in range(self.level, 0, -1):
            if pointer == NOTHING:
                break
            at = index // FANOUT**level % FANOUT * POINTER_BYTES
            pointer = self.load(pointer, INNER_BYTES)[at : at + POINTER_BYTES]
        return pointer

    def _leaf(self, index: int) -> bytes | None:
        pointer = self.leaf_pointer(index)
        return None if pointer == NOTHING else self.load(pointer, LEAF_BYTES)

    def leaves_after(self, blob: str, number: int) -> Iterator[tuple[int, int]]:
        """(number, first chunk) of the leaves that versions of `blob` after `number` hold.

        Reads no leaf, and no older node: what is below that is older still.
        """
        home = int(blob, 16)
        low, high = _POINTER.pack(home, number + 1, 0), _POINTER.pack(home, 2**32 - 1, 0)
        waiting = [(self.root, self.level, 0)] if low <= self.root < high else []
        while waiting:
            pointer, level, first = waiting.pop()
            if level == 0:
                yield place(pointer).number, first
                continue
            waiting += [
                (child, level - 1, first + at * FANOUT**level)
                for at, child in enumerate(children(self.load, pointer, level))
                if low <= child < high
            ]

    def runs(self) -> Iterator[tuple[int, int]]:
        """(index, count) of chunks that are not zeros, leaf by leaf."""
        return self.differences(Tree(NOTHING, self.level, self.load))

    def differences(self, other: Tree) -> Iterator[tuple[int, int]]:
        """(index, count) of chunks that are not the same in both, leaf by leaf; skips shared subtrees."""
        return _differences(self.load, (self.root, self.level), (other.root, other.level), 0)


def _differences(
    load: Load, a: tuple[bytes, int], b: tuple[bytes, int], first: int
) -> Iterator[tuple[int, int]]:
    (pointer_a, level_a), (pointer_b, level_b) = a, b
    if pointer_a == pointer_b and (level_a == level_b or pointer_a == NOTHING):
        return
    if level_a < level_b:
        yield from _differences(load, b, a, first)
    elif level_a > level_b:
        # The lower tree is the first child of what it would be with a root as high.
        for child, pointer in enumerate(children(load, pointer_a, level_a)):
            below = b if child == 0 else (NOTHING, level_a - 1)
            yield from _differences(load, (pointer, level_a - 1), below, first + child * FANOUT**level_a)
    elif level_a > 0:
        both = zip(children(load, pointer_a, level_a), children(load, pointer_b, level_b), strict=True)
        for child, (one, two) in enumerate(both):
            yield from _differences(
                load, (one, level_a - 1), (two, level_a - 1), first + child * FANOUT**level_a
            )
    else:
        # Where a chunk is kept may differ; which one it is does not.
        entries = zip(children(load, pointer_a, 0), children(load, pointer_b, 0), strict=True)
        index = first
        for differs, run in groupby(entries, lambda pair: pair[0][:ID_BYTES] != pair[1][:ID_BYTES]):
            size = sum(1 for _ in run)
            if differs:
                yield index, size
            index += size


def children(load: Load, pointer: bytes, level: int) -> list[bytes]:
    """The pointers, or packed refs, that a node holds."""
    size = POINTER_BYTES if level else ENTRY_BYTES
    node = bytes(size * FANOUT) if pointer == NOTHING else load(pointer, node_bytes(level))
    return [node[at : at + size] for at in range(0, len(node), size)]


class NodeSet:
    """A set of pointers that takes two or three bits for each node of the versions that they point into."""

    def __init__(self) -> None:
        self._bits: dict[bytes, bytearray] = {}

    def add(self, pointer: bytes) -> None:
        at, bit = _bit(pointer)
        bits = self._bits.setdefault(pointer[:_HOME_BYTES], bytearray())
        bits += bytes(max(0, at + 1 - len(bits)))
        bits[at] |= bit

    def __contains__(self, pointer: bytes) -> bool:
        at, bit = _bit(pointer)
        bits = self._bits.get(pointer[:_HOME_BYTES], b"")
        return at < len(bits) and bool(bits[at] & bit)

    def has_beside(self, pointer: bytes) -> bool:
        """Whether the set has any node of the version that `pointer` points into."""
        return pointer[:_HOME_BYTES] in self._bits


def _bit(pointer: bytes) -> tuple[int, int]:
    """No node is smaller than an inner one, so no two of a version get the same byte and bit."""
    at, bit = divmod(_POINTER.unpack(pointer)[2] // INNER_BYTES, 8)
    return at, 1 << bit


class Growth:
    """The new nodes of version `number` of `blob`, made from an earlier tree."""

    def __init__(self, blob: str, number: int, start: int, load: Load) -> None:
        """`start` is where the first new node will lie in the version's object."""
        self.nodes = bytearray()
        self._home = int(blob, 16), number
        self._start = start
        self._load = load

    def update(
        self, tree: Tree, level: int, chunks: Mapping[int, ChunkRef | None], copied: Iterable[int] = ()
    ) -> bytes:
        """The root of a tree of height `level` that differs from `tree` in these chunks.

        The leaves of the chunks in `copied` are new nodes, too, with the same entries.
        """
        root = tree.root
        for _ in range(tree.level, level):
            if root != NOTHING:
                root = self._add(root + bytes(INNER_BYTES - POINTER_BYTES))
        return self._update(root, level, sorted({*chunks, *copied}), chunks)

    def _update(
        self, pointer: bytes, level: int, indexes: list[int], chunks: Mapping[int, ChunkRef | None]
    ) -> bytes:
        if not indexes:
            return pointer
        node = bytearray(self._read(pointer, level))
        if level == 0:
            for index in filter(chunks.__contains__, indexes):
                ref, at = chunks[index], index % FANOUT * ENTRY_BYTES
                node[at : at + ENTRY_BYTES] = _NO_CHUNK if ref is None else ref.pack()
        else:
            for child, below in groupby(indexes, lambda index: index // FANOUT**level % FANOUT):
                begin, end = child * POINTER_BYTES, (child + 1) * POINTER_BYTES
                node[begin:end] = self._update(bytes(node[begin:end]), level - 1, list(below), chunks)
        return self._add(node) if any(node) else NOTHING

    def _read(self, pointer: bytes, level: int) -> bytes:
        if pointer == NOTHING:
            return bytes(node_bytes(level))
        blob, number, offset = _POINTER.unpack(pointer)
        if (blob, number) == self._home:
            at = offset - self._start
            return bytes(self.nodes[at : at + node_bytes(level)])
        return self._load(pointer, node_bytes(level))

    def _add(self, node: bytes | bytearray) -> bytes:
        pointer = _POINTER.pack(*self._home, self._start + len(self.nodes))
        self.nodes += node + seal(node, pointer)
        return pointer
