"""Has the compiled core write and sync through `os`, where tests simulate drives."""

import ctypes
import errno
import os
import traceback
from ctypes import CFUNCTYPE, c_int, c_int64, c_size_t, c_ssize_t, c_void_p

from lucos.disks.nbd.core import library


def _as_system_call(call, *arguments):
    try:
        return call(*arguments) or 0
    except OSError as error:
        ctypes.set_errno(error.errno or errno.EIO)
    except BaseException:
        traceback.print_exc()
        ctypes.set_errno(errno.EIO)
    return -1


@CFUNCTYPE(c_ssize_t, c_int, c_void_p, c_size_t, c_int64, use_errno=True)
def _write(fd, data, size_bytes, offset):
    return _as_system_call(os.pwrite, fd, ctypes.string_at(data, size_bytes), offset)


@CFUNCTYPE(c_int, c_int, use_errno=True)
def _sync(fd):
    return _as_system_call(os.fdatasync, fd)


def route_core_calls(patch):
    for name, callback in (
        (("drive_write", _write), ("drive_sync", _sync)) if not library.unavailable() else ()
    ):
        patch.setattr(
            c_void_p.in_dll(library.library(), name), "value", ctypes.cast(callback, c_void_p).value
        )
