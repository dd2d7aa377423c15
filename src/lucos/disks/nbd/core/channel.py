"""Lends a connection to another host to the compiled core, which calls the interpreter's own OpenSSL."""

from __future__ import annotations

import _ssl
import ctypes
import ssl
import sys
import sysconfig
from ctypes import c_bool, c_char, c_int, c_uint16, c_uint64, c_void_p
from functools import cache

from lucos.disks.nbd.core import library as core
from lucos.images.stores.wire import Connection

KEY_MAX_BYTES = 128
SILENCE_MS = 100
"""Then Python continues a transfer, with the connection's own timeout."""
_FUNCTIONS = ("SSL_peek", "SSL_read", "SSL_write", "SSL_get_error", "ERR_clear_error")
_LAST_KNOWN_PYTHON = (3, 14)


class Channel(ctypes.Structure):
    """See `core.h`. It must not outlive its connection."""

    _fields_ = (
        ("socket", c_int),
        ("ssl", c_void_p),
        ("openssl", c_void_p * len(_FUNCTIONS)),
        ("key", c_char * KEY_MAX_BYTES),
        ("key_bytes", c_uint16),
        ("number", c_uint64),
        ("unanswered", c_bool),
        ("broken", c_bool),
    )


def channel_of(connection: Connection, key: str = "", number: int = 0) -> Channel | None:
    """None if only Python can use the connection."""
    sock, name = connection.sock, key.encode()
    if core.unavailable() or sock.gettimeout() is None:
        return None
    channel = Channel(sock.fileno(), key=name, key_bytes=len(name), number=number)
    if isinstance(sock, ssl.SSLSocket):
        if not (functions := _openssl()) or (state := vars(sock)["_sslobj"]) is None:
            return None
        # `PySSLSocket` in CPython's Modules/_ssl.c has an object's header, one pointer, and then the `SSL *`.
        channel.ssl = c_void_p.from_address(id(state) + object.__basicsize__ + ctypes.sizeof(c_void_p))
        channel.openssl = functions
    return channel


def read_into(connection: Connection, buffer: memoryview) -> None:
    """As `Connection.read_into`, which needs the interpreter for each TLS record."""
    if buffer and (channel := channel_of(connection)):
        done = core.library().channel_read(
            ctypes.byref(channel), core.address_of(buffer), len(buffer), SILENCE_MS
        )
        buffer = buffer[done:]
    connection.read_into(buffer)


def send_some(connection: Connection, data: memoryview) -> int:
    """A shortcut for `Connection.send`."""
    if data.readonly or not (channel := channel_of(connection)):
        return 0
    return int(
        core.library().channel_write(ctypes.byref(channel), core.address_of(data), len(data), SILENCE_MS)
    )


@cache
def _openssl() -> tuple[int | None, ...]:
    """Empty if the layout of `PySSLSocket` is unknown, or if Python hides a static OpenSSL."""
    if sys.implementation.name != "cpython" or sys.version_info[:2] > _LAST_KNOWN_PYTHON:
        return ()
    if not (path := getattr(_ssl, "__file__", "")) or sysconfig.get_config_var("Py_GIL_DISABLED"):
        return ()
    try:
        return tuple(ctypes.cast(ctypes.CDLL(path)[name], c_void_p).value for name in _FUNCTIONS)
    except (OSError, AttributeError):
        return ()
