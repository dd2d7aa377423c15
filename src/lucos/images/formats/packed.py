"""Compressed or archived disk files: gzip, xz, bzip2, zstd, zip and tar.

They are unpacked into an anonymous sparse file, so that a killed import leaves nothing behind.
"""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import os
import tarfile
import tempfile
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO, cast

from lucos.common.errors import EnvironmentMissing, InputError, OperationFailed
from lucos.images.formats.ova import Member
from lucos.images.formats.qemu import Progress

PACKERS = {
    b"\x1f\x8b": "gzip",
    b"\xfd7zXZ\x00": "xz",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"BZh": "bzip2",
    b"PK\x03\x04": "zip",
}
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


def unpack(path: Path, packer: str, progress: Progress, member: Member | None = None) -> Unpacked:
    """Decompress `path`, or one archive member. Raises `InputError` if it is damaged."""
    name = f"{path}, its disk {member.name}" if member else str(path)
    offset, total = (member.offset, member.size_bytes) if member else (0, path.stat().st_size)
    try:
        with tempfile.TemporaryFile(prefix="luc-import-") as unpacked, path.open("rb") as whole:
            file = io.BufferedReader(_Part(whole, offset, total), _BLOCK_BYTES)
            for block in _blocks(path, file, packer):
                _write_sparse(unpacked, block)
                progress("unpacking", min(file.tell(), total), total)
            unpacked.truncate(unpacked.tell())
            return Unpacked(name, unpacked)
    except (EOFError, lzma.LZMAError, zlib.error, zipfile.BadZipFile, tarfile.TarError, OSError) as error:
        # bz2 and gzip report damage as an OSError without errno.
        if not isinstance(error, OSError) or error.errno is None:
            raise InputError(f"damaged or truncated: {error}", file=name, hint="fetch it again") from None
        hint = f"it is unpacked in {tempfile.gettempdir()}; TMPDIR names another folder"
        raise OperationFailed(f"{name} cannot be unpacked: {error.strerror}", hint=hint) from None


def _blocks(path: Path, file: IO[bytes], packer: str) -> Iterator[bytes]:
    if packer == "zstd":
        yield from _unpack_zstd(file)
        return
    with _opened(path, file, packer) as stream:
        while block := stream.read(_BLOCK_BYTES):
            yield block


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
