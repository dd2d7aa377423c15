"""mfusepy with what it lacks: SEEK_DATA and SEEK_HOLE, and reads and writes without copies."""

from __future__ import annotations

import ctypes
from typing import Any

import mfusepy

THREADS_MAX = 16
"""Operations at once. Each may wait for the store, and has a buffer of up to 1 MiB."""


class Session(mfusepy.FUSE):  # type: ignore[misc]  # it comes without types
    """Mounts at once; the constructor returns after the unmounting.

    Of the operations, `read` and `write` take (file handle, offset, buffer) and `lseek` takes (file handle,
    offset, whence); the others are as mfusepy has them.
    """

    def __init__(self, operations: object, folder: str, **options: object) -> None:
        if (mfusepy.fuse_version_major, mfusepy.fuse_version_minor) >= (3, 12):
            options |= {"max_threads": THREADS_MAX, "max_idle_threads": THREADS_MAX}
        super().__init__(operations, folder, foreground=True, **options)

    def read(self, _path: bytes, data: Any, size_bytes: int, offset: int, info: Any) -> int:
        done: int = self.operations.read(info.contents.fh, offset, _view(data, size_bytes))
        return done

    def write(self, _path: bytes, data: Any, size_bytes: int, offset: int, info: Any) -> int:
        done: int = self.operations.write(info.contents.fh, offset, _view(data, size_bytes))
        return done

    def lseek(self, _path: bytes, offset: int, whence: int, info: Any) -> int:
        found: int = self.operations.lseek(info.contents.fh, offset, whence)
        return found


def _view(pointer: Any, size_bytes: int) -> memoryview:
    """libfuse's own buffer, which is valid until the operation returns."""
    return memoryview((ctypes.c_char * size_bytes).from_address(ctypes.addressof(pointer.contents))).cast("B")
