"""Gets a netlink message when an nftables table is deleted, for example by `nft flush ruleset`.

Source: include/uapi/linux/netfilter/nfnetlink.h and nf_tables.h. There is no polling.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import struct
from collections.abc import Callable, Iterator

_NETLINK_NETFILTER = 12
_GROUP_NFTABLES = 1 << (7 - 1)
_SUBSYSTEM_NFTABLES = 10
_NEW_TABLE, _DELETE_TABLE = 0, 2
_TABLE_NAME = 1
_HEADER, _FAMILY_BYTES = struct.Struct("=IHHII"), 4
_ATTRIBUTE = struct.Struct("=HH")
_RECEIVE_BYTES = 1 << 18


class TableWatch:
    """Calls `gone` with the tables that were deleted and not recreated. "" stands for any table."""

    def __init__(self, gone: Callable[[set[str]], None]) -> None:
        self._gone = gone
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER)
        self._socket.setblocking(False)
        self._socket.bind((0, _GROUP_NFTABLES))
        asyncio.get_running_loop().add_reader(self._socket, self._read)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()

    def _read(self) -> None:
        """Read all pending messages before reporting, since replacing a table first deletes it."""
        gone: set[str] = set()
        while True:
            try:
                data = self._socket.recv(_RECEIVE_BYTES)
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                gone.add("")  # the socket's buffer overflowed, so messages were lost
                continue
            for kind, table in tables_in(data):
                gone.discard(table)
                gone |= {table} if kind == _DELETE_TABLE else set()
        if gone:
            self._gone(gone)


def tables_in(data: bytes) -> Iterator[tuple[int, str]]:
    """Parse netlink messages into (created or deleted, table name)."""
    while len(data) >= _HEADER.size:
        length, kind, *_ = _HEADER.unpack_from(data)
        subsystem, what = divmod(kind, 256)
        message, data = data[_HEADER.size : length], data[max(_aligned(length), _HEADER.size) :]
        if subsystem != _SUBSYSTEM_NFTABLES or what not in (_NEW_TABLE, _DELETE_TABLE):
            continue
        attributes = message[_FAMILY_BYTES:]
        while len(attributes) >= _ATTRIBUTE.size:
            size, name = _ATTRIBUTE.unpack_from(attributes)
            if name == _TABLE_NAME:
                yield what, attributes[_ATTRIBUTE.size : size].rstrip(b"\0").decode(errors="replace")
            attributes = attributes[max(_aligned(size), _ATTRIBUTE.size) :]


def _aligned(length: int) -> int:
    return (length + 3) & ~3
