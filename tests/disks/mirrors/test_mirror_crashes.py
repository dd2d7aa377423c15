"""What is left of a mirror when its process is killed, and when its machine goes down."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from lucos.common.errors import LucError
from lucos.disks.mirrors import Mirror, mirror
from lucos.images.blobs import Blobs
from lucos.images.stores.files import FileStore
from support.images import mirror_writer
from support.images.mirrors import QUIET, LosingStore, read

CHUNK = 4096
SIZE = 9 * CHUNK + 100
PAGE = 512


def test_what_was_written_survives_the_process(tmp_path: Path) -> None:
    """A writer that also commits is killed again and again; the next one goes on where it was."""
    chance = random.Random(1)
    blobs = Blobs([FileStore(tmp_path / "store")])
    blob = blobs.create(mirror_writer.SIZE, chunk_bytes=mirror_writer.CHUNK)
    blobs.write(blob, 0, b"\xff" * (mirror_writer.SIZE // 2))
    Mirror.create(tmp_path / "mirror", blobs, blobs.open(blob), QUIET).close()
    done = 0
    for _ in range(4):
        command = [sys.executable, mirror_writer.__file__, str(tmp_path), str(done)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as writer:
            assert writer.stdout is not None
            writer.stdout.read(8 * chance.randint(1, 4000))
            writer.kill()
            written = done + len(writer.stdout.read()) // 8
        disk = Mirror.open(tmp_path / "mirror", blobs, QUIET)
        data = read(disk)
        numbers = [int.from_bytes(data[slot : slot + 8], "big") for slot in mirror_writer.SLOTS]
        done = max(number for number in numbers if number < 1 << 40)
        assert done >= written
        for back in range(min(done, len(numbers))):
            assert numbers[(done - back) % len(numbers)] == done - back
        version = disk.commit()
        assert blobs.read(version.blob, version.number, 0, disk.size_bytes) == data
        disk.close()
    blobs.close()


class Medium:
    """The durable content of a folder's files, as of their last fdatasync."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self._folder = folder
        self._flushed: dict[str, bytes] = {}
        patch.setattr(os, "fdatasync", self._sync)

    def _sync(self, fd: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{fd}"))
        if path.parent == self._folder:
            self._flushed[path.name] = path.read_bytes()

    def after_crash(self, to: Path, chance: random.Random) -> None:
        """Pages not flushed since they were written are the new or the old ones."""
        to.mkdir()
        (to / "state.json").write_bytes((self._folder / "state.json").read_bytes())
        for name in ("disk", "flushed", "masks", "states"):
            new = (self._folder / name).read_bytes()
            old = self._flushed.get(name, b"").ljust(len(new), b"\0")
            pages = [chance.choice((old, new))[at : at + PAGE] for at in range(0, len(new), PAGE)]
            (to / name).write_bytes(b"".join(pages))


@pytest.mark.parametrize("seed", range(25))
def test_what_was_flushed_survives_the_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    chance = random.Random(seed)
    store = LosingStore()
    blobs = Blobs([store])
    blob = blobs.create(SIZE, chunk_bytes=CHUNK)
    now = bytearray(chance.randbytes(SIZE))
    blobs.write(blob, 0, now)
    medium = Medium(tmp_path / "0", monkeypatch)
    disk = Mirror.create(tmp_path / "0", blobs, blobs.open(blob), QUIET)
    # A byte may be after a crash what it was at the last flush or at any time since.
    since = [bytes(now)]
    for _ in range(chance.randint(1, 120)):
        what = chance.random()
        offset = chance.randrange(SIZE)
        size = min(chance.choice((30, 1000, 3 * CHUNK)), SIZE - offset)
        if what < 0.7:
            data = chance.randbytes(size)
            disk.write(offset, memoryview(data))
            now[offset : offset + size] = data
            since.append(bytes(now))
        elif what < 0.8:
            disk.ready(offset, size)
        elif what < 0.95:
            disk.flush()
            since = [bytes(now)]
        elif what < 0.98:
            disk.commit()
        else:
            # As a killed process leaves it: nobody works on its files, and nothing was done at the end.
            disk._fetcher.close()
            disk._local.close()
            disk = Mirror.open(tmp_path / "0", blobs, QUIET)
    if chance.random() < 0.5:
        now[0:1] = b"y"
        disk.write(0, memoryview(b"y"))
        since.append(bytes(now))
        store.losing = True
        with pytest.raises(LucError):
            disk.commit()
        store.back()
    medium.after_crash(tmp_path / "1", chance)
    monkeypatch.setattr(mirror, "boot_id", lambda: "another")
    after = Mirror.open(tmp_path / "1", blobs, QUIET)
    data = read(after)
    assert all(byte in those for byte, *those in zip(data, *since, strict=True))
    after.write(0, memoryview(b"x"))
    version = after.commit()
    assert blobs.read(version.blob, version.number, 0, SIZE) == b"x" + data[1:] == read(after)
    after.close()
    disk.close()
    blobs.close()


MEMORY = """
import sys
from pathlib import Path
from lucos.images.blobs import Blobs
from lucos.disks.mirrors import Mirror
from lucos.images.stores.files import FileStore

folder = Path(sys.argv[1])
blobs = Blobs([FileStore(folder / "store")])
size = 100 << 30
mirror = Mirror.create(folder / "mirror", blobs, blobs.open(blobs.create(size)))
for offset in range(0, size, size >> 10):
    mirror.write(offset, memoryview(b"x" * 4096))
    mirror.ready(offset, 1 << 20)
print(next(line.split()[1] for line in open("/proc/self/status") if line.startswith("VmRSS")))
mirror.close()
"""


def test_a_mirror_of_a_large_disk_takes_little_memory(tmp_path: Path) -> None:
    command = [sys.executable, "-c", MEMORY, str(tmp_path)]
    answer = subprocess.run(command, capture_output=True, text=True, check=True)
    masks_kb = (100 << 30) // (256 << 10) * (8 + 8 + 1) // 1024
    assert int(answer.stdout) < 60_000 + masks_kb
