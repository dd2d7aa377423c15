"""Loads the compiled core. `core.h` documents its functions."""

from __future__ import annotations

import ctypes
import os
import sys
from ctypes import c_bool, c_char_p, c_double, c_int, c_size_t, c_uint, c_uint32, c_uint64, c_void_p
from functools import cache
from typing import Any

import msgspec

from lucos.disks.nbd.core import build

NOTES_MAX, CHANGES_MAX_BYTES = 512, 384 << 10
MISS, REQUEST, READ_FAILED, NOTES_FULL, TURN, DRAINED, END = range(7)

_FUNCTIONS: dict[str, tuple[Any, ...]] = {  # the result, then the arguments
    "map_new": (c_void_p, c_uint64, c_uint),
    "map_free": (None, c_void_p),
    "map_add_file": (c_int, c_void_p, c_int, c_bool),
    "map_track": (None, c_void_p, c_void_p),
    "map_set": (None, c_void_p, c_uint64, c_char_p, c_uint, c_bool),
    "map_prefill": (None, c_void_p, c_uint64, c_uint, c_char_p, c_uint, c_bool),
    "map_revoke_writes": (None, c_void_p),
    "map_clear": (None, c_void_p),
    "map_set_replicated": (None, c_void_p, c_bool),
    "map_take_writes": (None, c_void_p, c_void_p),
    "map_grant_flushes": (None, c_void_p, c_int, c_void_p, c_double, c_double),
    "map_revoke_flushes": (None, c_void_p),
    "map_flush": (c_bool, c_void_p),
    "channel_read": (c_size_t, c_void_p, c_void_p, c_size_t, c_int),
    "channel_write": (c_size_t, c_void_p, c_void_p, c_size_t, c_int),
    "replica_apply": (c_size_t, c_void_p, c_void_p, c_size_t, c_void_p),
    "replica_serve": (None, c_void_p, c_void_p, c_void_p, c_void_p, c_size_t, c_void_p),
    "connection_new": (c_void_p, c_int, c_void_p, c_void_p, c_bool, c_bool),
    "connection_free": (None, c_void_p),
    "connection_run": (c_int, c_void_p),
    "connection_send": (c_int, c_void_p, c_char_p, c_size_t),
    "connection_lock": (None, c_void_p),
    "connection_unlock": (None, c_void_p),
}


class Cursor(ctypes.Structure):
    _fields_ = (
        ("map", c_void_p),
        ("until_s", c_double),
        ("oldest_s", c_double),
        ("failed", c_uint64 * 3),
        ("begin", c_uint32),
        ("end", c_uint32),
        ("writes", c_uint32),
        ("mixed", c_bool),
        ("retry", c_bool),
        ("draining", c_bool),
        ("offloaded", c_bool),
        ("header_only", c_bool),
    )


class Writes(ctypes.Structure):
    _fields_ = (
        ("changes", ctypes.c_uint8 * CHANGES_MAX_BYTES),
        ("notes", c_uint64 * (2 * NOTES_MAX)),
        ("changes_bytes", c_uint32),
        ("note_count", c_uint32),
        ("sync_error", c_int),
    )


class Batch(ctypes.Structure):
    _fields_ = (("size_bytes", c_uint64), ("read_bytes", c_uint64), ("applied_bytes", c_uint64))


def address_of(buffer: memoryview) -> int:
    """The buffer is writable, and not empty."""
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


class Unavailable(msgspec.Struct, frozen=True):
    """Why this process cannot use the core, and how to fix that."""

    reason: str
    hint: str


@cache
def library() -> ctypes.CDLL:
    """Raises `OSError`. Calls release the GIL."""
    loaded = ctypes.CDLL(str(build.library_path()), use_errno=True)
    for name, (result, *arguments) in _FUNCTIONS.items():
        function = getattr(loaded, name)
        function.restype, function.argtypes = result, arguments
    return loaded


@cache
def unavailable() -> Unavailable | None:
    """Load and try the core, once. A server calls this when it starts: an upgrade replaces the files."""
    if os.environ.get("LUC_CORE") == "off":
        return Unavailable("LUC_CORE is off", "remove LUC_CORE from the environment of the disk service")
    try:
        core = library()
    except OSError as error:
        command = f"{sys.executable} -m {build.__name__}"
        if (path := build.library_path()).exists():
            return Unavailable(f"it cannot be loaded: {error}", f"delete {path}, and run {command}")
        return Unavailable("it is not built for this version", f"install gcc, and run {command}")
    if not (connection := core.connection_new(-1, None, None, False, False)):
        reason = f"io_uring is unavailable: {os.strerror(ctypes.get_errno())}"
        return Unavailable(reason, "use Linux 6.1 or later, with sysctl kernel.io_uring_disabled=0")
    core.connection_free(connection)
    return None
