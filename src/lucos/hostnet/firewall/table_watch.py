"""Gets a netlink message when an nftables table is deleted, for example by `nft flush ruleset`.

Source: include/uapi/linux/netfilter/nfnetlink.h and nf_tables.h. There is no polling.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Iterator

from lucos.hostnet.firewall.netlink import RECEIVE_BYTES, attributes, messages, netfilter_socket

_GROUP_NFTABLES = 1 << (7 - 1)
_SUBSYSTEM_NFTABLES = 10
_NEW_TABLE, _DELETE_TABLE = 0, 2
_TABLE_NAME = 1


class TableWatch:
    """Calls `gone` with the tables that were deleted and not recreated. "" stands for any table."""

    def __init__(self, gone: Callable[[set[str]], object]) -> None:
        self._gone = gone
        self._socket = netfilter_socket()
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
                data = self._socket.recv(RECEIVE_BYTES)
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
    for kind, body in messages(data):
        subsystem, what = divmod(kind, 256)
        if subsystem == _SUBSYSTEM_NFTABLES and what in (_NEW_TABLE, _DELETE_TABLE):
            yield what, attributes(body).get(_TABLE_NAME, b"").rstrip(b"\0").decode(errors="replace")
