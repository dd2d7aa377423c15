"""COMMIT and CLONE of a mounted disk, as ioctls: their numbers, and functions for programs that use them.

In C, for which the numbers are the same:

    struct luc_version { char blob[16]; uint64_t number; };   // the blob's id, without a zero at its end
    #define LUC_COMMIT _IOR('L', 1, struct luc_version)
    #define LUC_CLONE  _IOR('L', 2, struct luc_version)
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
from pathlib import Path

from lucos.common.errors import InputError, Refused

VERSION = struct.Struct("=16sQ")


def _ior(group: str, number: int, size_bytes: int) -> int:
    """_IOR of <asm-generic/ioctl.h>: a request that reads `size_bytes`."""
    return 2 << 30 | size_bytes << 16 | ord(group) << 8 | number


COMMIT = _ior("L", 1, VERSION.size)
CLONE = _ior("L", 2, VERSION.size)


def commit(path: Path) -> tuple[str, int]:
    """Publish what was written to a mounted disk as a new version: its blob and number.

    Raises `Refused` when others have published versions since, `InputError` for a file that is no mounted
    disk, and `OSError`.
    """
    return _request(path, COMMIT, os.O_RDWR)


def clone(path: Path) -> str:
    """Give a mounted version's disk a blob of its own, to which later commits go; its id. Raises as `commit`.

    Its first version is the one the disk is based on. It goes with the disk, unless the catalogue names it.
    """
    return _request(path, CLONE, os.O_RDONLY)[0]


def _request(path: Path, request: int, mode: int) -> tuple[str, int]:
    fd = os.open(path, mode | os.O_CLOEXEC)
    try:
        blob, number = VERSION.unpack(fcntl.ioctl(fd, request, bytes(VERSION.size)))
    except OSError as error:
        if error.errno == errno.ESTALE:
            raise Refused(
                f"{path}: others have published versions since", hint="clone it, then commit"
            ) from None
        if error.errno == errno.ENOTTY:
            raise InputError(f"{path} is not a disk that luc has mounted") from None
        raise
    finally:
        os.close(fd)
    return blob.decode(), number
