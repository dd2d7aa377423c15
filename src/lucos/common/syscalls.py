"""Linux system calls that `os` lacks, always or if Python was built for an old C library (conda-forge's)."""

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
    return call_libc("memfd_create", name.encode(), c_uint(_MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    return call_libc("syscall", c_long(_PIDFD_OPEN), c_long(pid), c_long(0))


def pidfd_send_signal(pidfd: int, number: int) -> None:
    call_libc("syscall", c_long(_PIDFD_SEND_SIGNAL), c_long(pidfd), c_long(number), None, c_long(0))


def copy_file_range(source: int, target: int, size_bytes: int, offset: int) -> int:
    """Copy to the same offset of `target`. Returns how many bytes were copied, which is below 2 GiB."""
    offsets = byref(c_int64(offset)), byref(c_int64(offset))
    size = c_size_t(size_bytes)
    return call_libc("copy_file_range", source, offsets[0], target, offsets[1], size, c_uint(0))


def call_libc(name: str, *arguments: object) -> int:
    """Raises `OSError` if the function returns a negative number."""
    while (result := int(getattr(_libc(), name)(*arguments))) < 0:
        if (number := ctypes.get_errno()) != errno.EINTR:
            raise OSError(number, os.strerror(number))
    return result


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)
