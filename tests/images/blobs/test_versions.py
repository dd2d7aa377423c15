"""Every version against a model of it: sizes, bytes, holes and differences, also far apart in deep trees."""

from __future__ import annotations

from itertools import pairwise
from typing import NamedTuple

from hypothesis import given, settings
from hypothesis import strategies as st

from lucos.images.blobs import Blobs
from support.images.memory_store import MemoryStore

SMALL = 4096
# Where leaves, and nodes above them, begin and end.
BASES = (0, 128 * SMALL, 128**2 * SMALL, 128**3 * SMALL)


class Model(NamedTuple):
    """A version: its size, and its chunks that are not zeros."""

    size_bytes: int
    chunks: dict[int, bytes]

    def written(self, offset: int, data: bytes) -> Model:
        size_bytes = max(self.size_bytes, offset + len(data))
        first, last = offset // SMALL, (offset + len(data)) // SMALL
        whole = b"".join(self.chunks.get(index, bytes(SMALL)) for index in range(first, last + 1))
        begin = offset - first * SMALL
        whole = whole[:begin] + data + whole[begin + len(data) :]
        new = {index: whole[(index - first) * SMALL :][:SMALL] for index in range(first, last + 1)}
        return Model(size_bytes, {index: chunk for index, chunk in (self.chunks | new).items() if any(chunk)})

    def read(self, offset: int, size_bytes: int) -> bytes:
        first, last = offset // SMALL, (offset + size_bytes) // SMALL
        whole = b"".join(self.chunks.get(index, bytes(SMALL)) for index in range(first, last + 1))
        begin = offset - first * SMALL
        return whole[begin : begin + min(size_bytes, self.size_bytes - offset)]


def chunks_of(ranges: list[tuple[int, int]]) -> set[int]:
    """The indexes of the chunks in ranges of bytes, which must be in order and apart."""
    assert all(a + size < b for (a, size), (b, _) in pairwise(ranges))
    return {
        index for offset, size in ranges for index in range(offset // SMALL, -(-(offset + size) // SMALL))
    }


offsets = st.builds(lambda base, by: max(0, base + by), st.sampled_from(BASES), st.integers(-9000, 9000))
datas = st.builds(
    lambda byte, size: bytes([byte]) * size,
    st.integers(0, 3),
    st.sampled_from([1, 100, SMALL, SMALL + 1, 3 * SMALL]),
)
writes = st.tuples(st.none() | offsets, datas)


@settings(max_examples=60)
@given(st.lists(writes, min_size=1, max_size=8), st.sampled_from(["none", "lz4", "zstd"]))
def test_versions_are_as_written(acts: list[tuple[int | None, bytes]], codec: str) -> None:
    blobs = Blobs([MemoryStore()])
    blob = blobs.create(chunk_bytes=SMALL, codec=codec)
    models = [Model(0, {})]
    touched = [0]
    for offset, data in acts:
        begin = models[-1].size_bytes if offset is None else offset
        touched += [begin, begin + len(data)]
        number = blobs.append(blob, data) if offset is None else blobs.write(blob, offset, data)
        models.append(models[-1].written(begin, data))
        assert number == len(models)
    clone = blobs.clone(blob, len(models))
    snapshots = [blobs.open(blob, number) for number in range(1, len(models) + 1)]
    for model, snapshot in zip([*models, models[-1]], [*snapshots, blobs.open(clone)], strict=True):
        assert snapshot.size_bytes == model.size_bytes
        assert chunks_of(list(snapshot.extents())) == set(model.chunks)
        for at in touched:
            begin = max(0, min(at, model.size_bytes) - SMALL - 7)
            assert snapshot.read(begin, 2 * SMALL) == model.read(begin, 2 * SMALL)
    for (model, snapshot), (later, other) in pairwise(zip(models, snapshots, strict=True)):
        differing = {
            index
            for index in model.chunks.keys() | later.chunks.keys()
            if model.chunks.get(index) != later.chunks.get(index)
        }
        found = chunks_of(list(blobs.diff(snapshot, other)))
        # A chunk that was the last one is another one once it is longer by zeros.
        assert differing <= found <= differing | {each.size_bytes // SMALL for each in models}
    blobs.close()
