"""Compressed or archived disk files: gzip, xz, bzip2, zstd, lzop, zip and tar.

They are unpacked into an anonymous sparse file, so that a killed import leaves nothing behind.
"""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import os
import subprocess
import tarfile
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import IO, cast

from lucos.common import syscalls
from lucos.common.errors import EnvironmentMissing, InputError, OperationFailed
from lucos.images.formats.ova import Member
from lucos.images.formats.qemu import Progress

PACKERS = {
    b"\x1f\x8b": "gzip",
    b"\xfd7zXZ\x00": "xz",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"\x89LZO\0\r\n\x1a\n": "lzop",
    b"BZh": "bzip2",
    b"PK\x03\x04": "zip",
}
SUFFIXES = (".gz", ".xz", ".zst", ".bz2", ".lzo", ".zip")
_BLOCK_BYTES = 1024 * 1024
_ZSTD_BYTES = 2048
"""Compressed bytes per read. Small, because they may expand to 64 MiB of zeros."""


def packer_of(beginning: bytes) -> str:
    """The compression format indicated by a file's first bytes; "" for none."""
    return next((packer for magic, packer in PACKERS.items() if beginning.startswith(magic)), "")


class Unpacked:
    """An anonymous file that lives as long as this object. Other processes can read it at `path`."""

    def __init__(self, name: str, file: IO[bytes]) -> None:
        self.name = name
        self._fd = os.dup(file.fileno())
        self.path = Path(f"/proc/{os.getpid()}/fd/{self._fd}")

    def __del__(self) -> None:
        os.close(self._fd)


class _Part(io.RawIOBase):
    """A range of a file, as a file."""

    def __init__(self, file: IO[bytes], offset: int, size_bytes: int) -> None:
        self._file, self._offset, self._size_bytes = file, offset, size_bytes
        self._at = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._at = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._at, os.SEEK_END: self._size_bytes}[whence]
        return self._at

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        left = max(0, min(len(buffer), self._size_bytes - self._at))
        came = os.preadv(self._file.fileno(), [memoryview(buffer)[:left]], self._offset + self._at)
        self._at += came
        return came


class _Stream(io.RawIOBase):
    """Decompressed blocks, as a file. Damage is an `EOFError`."""

    def __init__(self, path: Path, blocks: Iterator[bytes], report: Callable[[], None]) -> None:
        self._path, self._blocks, self._report = path, blocks, report
        self._rest = memoryview(b"")
        self._unreported_bytes = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        while not self._rest:
            if (block := self._next()) is None:
                self._report()
                return 0
            self._rest = memoryview(block)
        count = min(len(buffer), len(self._rest))
        buffer[:count], self._rest = self._rest[:count], self._rest[count:]
        self._unreported_bytes += count
        if self._unreported_bytes >= _BLOCK_BYTES:
            self._unreported_bytes = 0
            self._report()
        return count

    def _next(self) -> bytes | None:
        try:
            return next(self._blocks, None)
        except (lzma.LZMAError, zlib.error, zipfile.BadZipFile, tarfile.TarError, OSError) as error:
            # bz2 and gzip report damage as an OSError without errno.
            if not isinstance(error, OSError) or error.errno is None:
                raise EOFError(error) from None
            raise InputError(f"cannot read: {error.strerror}", file=str(self._path)) from None


@contextmanager
def streamed(
    path: Path, progress: Progress, packer: str = "", member: Member | None = None
) -> Iterator[IO[bytes]]:
    """The content of `path` or of a member, decompressed if it is compressed. Damage is an `EOFError`."""
    try:
        whole = path.open("rb", buffering=0)
    except OSError as error:
        raise InputError(f"cannot read: {error.strerror}", file=str(path)) from None
    with whole:
        offset, total = (member.offset, member.size_bytes) if member else (0, whole.seek(0, os.SEEK_END))
        file = io.BufferedReader(_Part(whole, offset, total), _BLOCK_BYTES)
        packer = packer or packer_of(os.pread(whole.fileno(), 16, offset))
        source: IO[bytes] = whole if packer == "lzop" else file
        with closing(_blocks(path, source, packer)) as blocks:
            stream = _Stream(path, blocks, lambda: progress("unpacking", min(source.tell(), total), total))
            yield io.BufferedReader(stream)


def first_bytes(path: Path, count: int) -> bytes:
    """The start of a file's content after decompression; nothing if damage hides it."""
    with suppress(EOFError), streamed(path, lambda *_: None) as stream:
        return stream.read(count)
    return b""


def name_inside(path: Path, packer: str, name: str) -> str:
    """The name of the content of an intact compressed file called `name`."""
    if packer == "zip":
        with suppress(zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
            return next((info.filename for info in archive.infolist() if not info.is_dir()), name)
    stem, suffix = os.path.splitext(name)
    return stem if suffix.lower() in SUFFIXES else name


def unpack(path: Path, packer: str, progress: Progress, member: Member | None = None) -> Unpacked:
    """Decompress `path`, or one archive member. Raises `InputError` if it is damaged."""
    name, done = f"{path}, its disk {member.name}" if member else str(path), 0
    try:
        with (
            tempfile.TemporaryFile(prefix="luc-import-") as unpacked,
            streamed(path, progress, packer, member) as stream,
        ):
            while block := stream.read(_BLOCK_BYTES):
                _write_sparse(unpacked, block)
                done += len(block)
            unpacked.truncate(done)
            return Unpacked(name, unpacked)
    except EOFError as error:
        why = f"damaged or truncated: {error}, after {done:,} unpacked bytes"
        raise InputError(why, file=name, hint="fetch it again") from None
    except OSError as error:
        hint = f"it is unpacked in {tempfile.gettempdir()}; TMPDIR names another folder"
        raise OperationFailed(f"{name} cannot be unpacked: {error.strerror}", hint=hint) from None


def _blocks(path: Path, file: IO[bytes], packer: str) -> Generator[bytes, None, None]:
    if packer == "zstd":
        yield from _unpack_zstd(file)
    elif packer == "lzop":
        yield from _unpack_lzop(file)
    else:
        with cast(io.BufferedIOBase, _opened(path, file, packer) if packer else nullcontext(file)) as stream:
            # Unlike read, read1 gives what precedes damage.
            while block := stream.read1(_BLOCK_BYTES):
                yield block


def _unpack_lzop(file: IO[bytes]) -> Iterator[bytes]:
    file.seek(0)
    with open(syscalls.memfd_create("errors"), "w+b") as errors:
        try:
            process = subprocess.Popen(("lzop", "-dc"), stdin=file, stdout=subprocess.PIPE, stderr=errors)
        except FileNotFoundError:
            raise EnvironmentMissing("the program lzop is absent", hint="apt-get install lzop") from None
        with process:
            assert process.stdout is not None
            try:
                while block := os.read(process.stdout.fileno(), _BLOCK_BYTES):
                    yield block
            except BaseException:
                process.kill()
                raise
        if process.returncode:
            errors.seek(0)
            raise EOFError(" ".join(errors.read(500).decode(errors="replace").split()) or "lzop failed")


def _opened(path: Path, file: IO[bytes], packer: str) -> IO[bytes]:
    if packer == "tar":
        files = tarfile.TarFile(fileobj=file)
        found = next(info for info in files if info.isreg())
        return cast(IO[bytes], files.extractfile(found))
    if packer != "zip":
        module = {"gzip": gzip, "xz": lzma, "bzip2": bz2}[packer]
        return cast(IO[bytes], module.open(file))
    archive = zipfile.ZipFile(file)
    names = [info for info in archive.infolist() if not info.is_dir()]
    if len(names) != 1:
        raise InputError(f"it has {len(names)} files, not one disk", file=str(path), hint="unpack it first")
    try:
        return archive.open(names[0])
    except RuntimeError:  # also NotImplementedError, for Deflate64
        why = "it has a password, or a compression that luc does not read"
        raise InputError(why, file=str(path), hint="unpack it first, with unzip") from None


def _unpack_zstd(file: IO[bytes]) -> Iterator[bytes]:
    try:
        import zstandard
    except ImportError:
        hint = "unpack the file first: zstd -d FILE"
        raise EnvironmentMissing("the library zstandard is absent", hint=hint) from None
    frame, data = None, b""
    while data or (data := file.read(_ZSTD_BYTES)):
        frame = frame or zstandard.ZstdDecompressor().decompressobj()
        try:
            yield frame.decompress(data)
        except zstandard.ZstdError as error:
            raise EOFError(error) from None
        data, frame = (frame.unused_data, None) if frame.eof else (b"", frame)
    if frame is not None:
        raise EOFError("it ends early")


def _write_sparse(file: IO[bytes], block: bytes) -> None:
    """Append a block, with a hole where it is zeros."""
    if block.count(0) == len(block):
        file.seek(len(block), os.SEEK_CUR)
    else:
        file.write(block)
