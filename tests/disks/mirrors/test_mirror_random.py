"""Random operations on mirrors, compared with a plain array of bytes."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from lucos.disks.mirrors import Mirror
from lucos.images.blobs import Blobs
from support.images.memory_store import MemoryStore
from support.images.mirrors import QUIET, read

CHUNK = 16 * 1024
SIZE = 40 * CHUNK + 777


class Trial:
    """A mirror, and what it should hold."""

    def __init__(self, folder: Path, blobs: Blobs, chance: random.Random) -> None:
        self.folder, self.blobs, self.chance = folder, blobs, chance
        self.model = bytearray(SIZE)
        begin, end = SIZE // 5, SIZE // 2
        self.model[begin:end] = chance.randbytes(end - begin)
        blob = blobs.create(SIZE, chunk_bytes=CHUNK)
        blobs.write(blob, begin, self.model[begin:end])
        self.mirror = Mirror.create(folder, blobs, blobs.open(blob), QUIET)

    def range(self) -> tuple[int, int]:
        """Often aligned, often tiny, sometimes over many chunks."""
        size = self.chance.choice((1, 17, 256, 512, 4096, CHUNK, 3 * CHUNK))
        offset = self.chance.randrange(SIZE)
        if self.chance.random() < 0.5:
            offset -= offset % size
        else:
            size = self.chance.randint(1, size)
        return offset, min(size, SIZE - offset)

    def read(self) -> None:
        offset, size = self.range()
        if self.chance.random() < 0.5 and not self.mirror.has(offset, size):
            return
        assert read(self.mirror, offset, size) == self.model[offset : offset + size]

    def write(self) -> None:
        offset, size = self.range()
        data = self.chance.randbytes(size)
        self.mirror.write(offset, memoryview(data))
        self.model[offset : offset + size] = data

    def zero(self) -> None:
        offset, size = self.range()
        self.mirror.zero(offset, size, punch=self.chance.random() < 0.5)
        self.model[offset : offset + size] = bytes(size)

    def extents(self) -> None:
        offset, size = self.range()
        at = offset
        for extent in self.mirror.extents(offset, size):
            if extent.hole:
                assert not any(self.model[at : at + extent.size_bytes])
            at += extent.size_bytes
        assert at == offset + size

    def flush(self) -> None:
        self.mirror.flush()

    def commit(self) -> None:
        version = self.mirror.commit()
        assert self.blobs.read(version.blob, version.number, 0, SIZE) == self.model

    def clone(self) -> None:
        self.mirror.clone()

    def reopen(self) -> None:
        self.mirror.close()
        self.mirror = Mirror.open(self.folder, self.blobs, QUIET)


RATES = {
    "read": 5000,
    "write": 4000,
    "zero": 300,
    "extents": 180,
    "flush": 8,
    "commit": 8,
    "clone": 2,
    "reopen": 2,
}


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.sample(2)
def test_a_mirror_is_what_was_written_to_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr("lucos.images.mounts.file_system", lambda _: ("ext4", "nfs4", "zfs")[seed % 3])
    chance = random.Random(seed)
    blobs = Blobs([MemoryStore()])
    trial = Trial(tmp_path / "mirror", blobs, chance)
    for operation in chance.choices(list(RATES), list(RATES.values()), k=20_000):
        getattr(trial, operation)()
    trial.commit()
    assert read(trial.mirror) == trial.model
    trial.mirror.close()
    blobs.close()
