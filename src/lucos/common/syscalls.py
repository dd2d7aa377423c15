"""Linux system calls that `os` lacks if Python was built for an old C library, as conda-forge's is."""

from __future__ import annotations

import ctypes
import errno
import os
from ctypes import byref, c_int64, c_long, c_size_t, c_uint
from functools import cache

TCP_NOTSENT_LOWAT = 25
_MFD_CLOEXEC = 1
# glibc wraps these only since 2.36. Their numbers are the same on amd64 and arm64.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434


def memfd_create(name: str) -> int:
    return _call("memfd_create", name.encode(), c_uint(_MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    return _call("syscall", c_long(_PIDFD_OPEN), c_long(pid), c_long(0))


def pidfd_send_signal(pidfd: int, number: int) -> None:
    _call("syscall", c_long(_PIDFD_SEND_SIGNAL), c_long(pidfd), c_long(number), None, c_long(0))


def copy_file_range(source: int, target: int, size_bytes: int, offset: int) -> int:
    """Copy to the same offset of `target`. Returns how many bytes were copied, which is below 2 GiB."""
    offsets = byref(c_int64(offset)), byref(c_int64(offset))
    return _call("copy_file_range", source, offsets[0], target, offsets[1], c_size_t(size_bytes), c_uint(0))


def _call(name: str, *arguments: object) -> int:
    while (result := int(getattr(_libc(), name)(*arguments))) < 0:
        if (number := ctypes.get_errno()) != errno.EINTR:
            raise OSError(number, os.strerror(number))
    return result


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)
