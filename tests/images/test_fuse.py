"""Images mounted through FUSE, used by programs that know nothing of them."""

from __future__ import annotations

import errno
import fcntl
import hashlib
import json
import os
import random
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from lucos.common.errors import InputError, Refused
from lucos.disks.fuse import filesystem, ioctls
from lucos.images.blobs import Blobs
from lucos.images.plain_file import fallocate
from lucos.images.stores.files import FileStore
from support.images import fuse_mount

pytestmark = pytest.mark.lab

MIB = 1 << 20
CHUNK = 256 * 1024
SIZE = 12 * MIB + 5000
HOLE = range(6 * MIB, 8 * MIB)


class Images:
    """An image `web`, whose version 2 is the file `source`, and a folder to mount it in."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.folder = root / "mnt"
        self.folder.mkdir()
        self.source = root / "source"
        with self.source.open("wb") as file:
            file.write(random.Random(1).randbytes(HOLE.start))
            file.seek(HOLE.stop)
            file.write(random.Random(2).randbytes(SIZE - HOLE.stop))
        self.blobs = Blobs([FileStore(root / "store")])
        self.blob = self.blobs.create(SIZE)
        data = self.source.read_bytes()
        self.blobs.commit(
            self.blob, ((at // CHUNK, data[at : at + CHUNK]) for at in range(0, SIZE, CHUNK)), base=1
        )

    @contextmanager
    def mounted(self, how: str = "writable") -> Iterator[subprocess.Popen[bytes]]:
        command = [sys.executable, fuse_mount.__file__, str(self.root), json.dumps({"web": self.blob}), how]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            try:
                assert process.stdout.readline() == b"mounted\n"
                yield process
                if process.poll() is None:
                    process.terminate()
                    assert process.wait(600) == 0
            finally:
                process.kill()
                process.wait()
                if _is_mounted(self.folder):
                    subprocess.run(["fusermount3", "-u", "-z", self.folder], check=True)

    def read(self, blob: str, number: int) -> bytes:
        return self.blobs.read(blob, number, 0, SIZE)


def _is_mounted(folder: Path) -> bool:
    return f" {folder} " in Path("/proc/self/mountinfo").read_text()


@pytest.fixture
def images(tmp_path: Path) -> Iterator[Images]:
    images = Images(tmp_path)
    yield images
    images.blobs.close()


def write(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b", buffering=0) as file:
        assert os.pwrite(file.fileno(), data, offset) == len(data)


def same(*contents: bytes | bytearray) -> bool:
    """By hashes: what differs would fill the screen."""
    return len({hashlib.sha256(content).digest() for content in contents}) == 1


def errno_of(call: Callable[[], object]) -> int | None:
    with pytest.raises(OSError) as caught:
        call()
    return caught.value.errno


def test_versions_are_files(images: Images) -> None:
    with images.mounted("read-only"):
        assert os.listdir(images.folder) == ["web"]
        assert sorted(os.listdir(images.folder / "web")) == ["1", "2", "disk"]
        file = images.folder / "web" / "2"
        assert file.stat().st_size == SIZE
        assert same(file.read_bytes(), images.source.read_bytes())
        compare = ["qemu-img", "compare", "-f", "raw", "-F", "raw", images.folder / images.blob / "2"]
        subprocess.run([*compare, images.source], check=True, stdout=subprocess.DEVNULL)
        with file.open("rb") as opened:
            assert os.lseek(opened.fileno(), 0, os.SEEK_HOLE) == HOLE.start
            assert os.lseek(opened.fileno(), HOLE.start, os.SEEK_DATA) == HOLE.stop
            assert os.lseek(opened.fileno(), HOLE.stop, os.SEEK_HOLE) == SIZE
        copy = images.root / "copy"
        subprocess.run(["cp", file, copy], check=True)
        assert copy.stat().st_blocks == images.source.stat().st_blocks
        assert errno_of(lambda: file.open("r+b")) == errno.EROFS
        assert same((images.folder / ioctls.clone(file) / "1").read_bytes(), images.source.read_bytes())
        for path in ("web/3", "web/02", "web/x", "other", "0123456789abcdef"):
            assert errno_of((images.folder / path).stat) == errno.ENOENT
    # Of what was only read, nothing stays.
    assert not os.listdir(images.folder)
    assert not list((images.root / "mirrors" / "read-only").iterdir())


def test_fio_finds_what_it_wrote(images: Images) -> None:
    with images.mounted():
        command = [
            *("fio", "--name=verify", f"--filename={images.folder}/web/2", "--filesize=12m", "--size=12m"),
            *("--rw=randrw", "--bsrange=4k-256k", "--ioengine=psync", "--numjobs=1", "--fsync=200"),
            *(
                "--verify=crc32c",
                "--verify_fatal=1",
                "--randseed=7",
                "--output-format=json",
                "--allow_file_create=0",
            ),
        ]
        report = json.loads(subprocess.run(command, check=True, capture_output=True, cwd=images.root).stdout)
        assert report["jobs"][0]["error"] == 0
        assert report["jobs"][0]["write"]["io_bytes"] > MIB


def test_commit_and_clone(images: Images) -> None:
    expected = bytearray(images.source.read_bytes())
    with images.mounted():
        file = images.folder / "web" / "2"
        write(file, 5 * MIB - 10, b"in two chunks")
        expected[5 * MIB - 10 : 5 * MIB + 3] = b"in two chunks"
        assert ioctls.commit(file) == (images.blob, 3)
        assert sorted(os.listdir(images.folder / "web")) == ["1", "2", "3", "disk"]
        assert same((images.folder / "web" / "3").read_bytes(), expected, images.read(images.blob, 3))
        assert ioctls.commit(file) == (images.blob, 3), "nothing new, no new version"

        clone = ioctls.clone(file)
        write(file, 0, b"only in the clone")
        assert ioctls.commit(file) == (clone, 2)
        assert same((images.folder / clone / "2").read_bytes(), file.read_bytes())
        assert images.blobs.latest(images.blob).number == 3

        old = images.folder / "web" / "1"
        write(old, 0, b"late")
        with pytest.raises(Refused, match="others"):
            ioctls.commit(old)
        with pytest.raises(InputError):
            ioctls.commit(images.source)
        with old.open("rb") as reader:
            assert errno_of(lambda: fcntl.ioctl(reader, ioctls.COMMIT, bytes(24))) == errno.EBADF
    assert same(images.read(images.blob, 2), images.source.read_bytes())


def test_a_disk_has_its_size_and_gives_room_back(images: Images) -> None:
    with images.mounted("read-only"):
        file = images.folder / "web" / "disk"
        expected = bytearray(file.read_bytes())
        with file.open("r+b", buffering=0) as opened:
            fd = opened.fileno()
            fallocate(fd, filesystem.KEEP_SIZE | filesystem.PUNCH_HOLE, MIB, 2 * MIB + 10)
            fallocate(fd, filesystem.ZERO_RANGE, 4 * MIB, 100)
            expected[MIB : 3 * MIB + 10] = bytes(2 * MIB + 10)
            expected[4 * MIB : 4 * MIB + 100] = bytes(100)
            assert os.lseek(fd, 0, os.SEEK_HOLE) == MIB
            assert os.pwrite(fd, b"12345", SIZE - 2) == 2
            expected[-2:] = b"12"
            assert errno_of(lambda: os.pwrite(fd, b"1", SIZE)) == errno.ENOSPC
            assert errno_of(lambda: os.truncate(fd, 0)) == errno.EPERM
            assert errno_of(lambda: fallocate(fd, 0, 0, 10)) == errno.EOPNOTSUPP
            os.fsync(fd)
        assert errno_of(lambda: file.open("wb")) == errno.EPERM
        assert errno_of(lambda: ioctls.clone(file)) == errno.EPERM
        assert same(file.read_bytes(), expected)
        assert ioctls.commit(file) == (images.blob, 3)
        assert same(images.read(images.blob, 3), expected)


def test_what_was_written_outlives_the_process(images: Images) -> None:
    file = images.folder / "web" / "2"
    with images.mounted() as process:
        write(file, 100, b"acknowledged")
        write(images.folder / "web" / "disk", 100, b"as well")
        with file.open("rb") as reader:
            process.kill()
            process.wait()
            assert errno_of(lambda: os.pread(reader.fileno(), 10, SIZE - 10)) in (
                errno.ENOTCONN,
                errno.ECONNABORTED,
            )
        assert errno_of(file.stat) == errno.ENOTCONN
        # Mounting again takes the place of what is left there.
        with images.mounted():
            assert file.read_bytes()[100:112] == b"acknowledged"
            assert (images.folder / "web" / "disk").read_bytes()[100:107] == b"as well"
            file.unlink()
            assert same(file.read_bytes(), images.source.read_bytes())


def test_what_cannot_be_mounted(images: Images) -> None:
    for folder in (images.source, images.root / "nothing"):
        with pytest.raises(InputError, match=folder.name):
            filesystem.mount(folder, images.blobs, {}, images.root / "mirrors")
