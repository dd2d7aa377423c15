"""A connection whose loop runs in the compiled core. Python serves the requests that the core hands over."""

from __future__ import annotations

import ctypes
import logging
import os
from collections.abc import Callable
from functools import partial
from math import inf
from time import monotonic

from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd.core import library as core
from lucos.disks.nbd.core.block_map import BlockMap
from lucos.disks.nbd.io_shares import Shares
from lucos.disks.nbd.protocol import READ, REQUEST_MAGIC, SIMPLE_MAGIC, WRITE
from lucos.disks.nbd.transmission import GATHERED, SMALL_BYTES, Malformed, Transmission
from lucos.images.disk import Disk

_REQUEST_BYTES = wire.REQUEST.size

log = logging.getLogger(__name__)


def loop_for(disk: Disk) -> type[Transmission]:
    """The core serves disks that have a `block_map`, which may be None at first."""
    return CoreTransmission if hasattr(disk, "block_map") and not core.unavailable() else Transmission


class CoreTransmission(Transmission):
    _connection: int | None = None
    _map: BlockMap | None = None

    def run(self, shares: Shares, holds: Callable[[], bool]) -> None:
        self._core, self._cursor = core.library(), core.Cursor()
        self._connection = self._core.connection_new(
            self._sock.fileno(),
            ctypes.byref(self._cursor),
            core.address_of(self._inbox),
            self._structured,
            not self.export.read_only,
        )
        if not self._connection:
            why = os.strerror(ctypes.get_errno())
            log.warning("%s is served without the compiled core: %s", self.export.name, why)
            super().run(shares, holds)
            return
        self._sending = _SendLock(self._connection)
        try:
            super().run(shares, holds)
        finally:
            self._cut()  # the ring may keep the socket open for a while
            self._core.connection_free(self._connection)

    def waiting_s(self) -> float:
        oldest_s: float = self._cursor.oldest_s if self._connection else 0.0
        return max(super().waiting_s(), oldest_s and monotonic() - oldest_s)

    def _serve(self) -> None:
        if not self._connection:
            super()._serve()
            return
        run, connection, cursor = self._core.connection_run, self._connection, self._cursor
        while True:
            if self._map is None and (found := getattr(self._disk, "block_map", None)):
                self._map, cursor.map = found, found.open()
            event = run(connection)
            if event < 0:
                raise OSError(-event, os.strerror(-event))
            if event in (core.MISS, core.REQUEST):
                if not self._serve_request(self._map if event == core.MISS else None):
                    self._leaving = cursor.draining = True
                    cursor.begin = cursor.end
            elif event == core.NOTES_FULL and self._map:
                self._map.empty_full_log()
            elif event == core.READ_FAILED:
                self._do_in_worker(partial(self._read, whole=True), READ, *cursor.failed)
            elif event == core.TURN:
                self._has_turn = self._shares.begin(self.export.name)
                cursor.draining = self._has_turn or self._leaving
                cursor.until_s = inf if cursor.draining else monotonic() + self._shares.unasked_s
            elif event == core.DRAINED and not self._leaving:
                self._has_turn, cursor.draining, cursor.until_s = False, False, 0.0
                self._shares.end(self.export.name)
            else:
                return

    def _serve_request(self, missed: BlockMap | None) -> bool:
        """Serve the request at the cursor, or let the core retry it. Returns False for a disconnect."""
        cursor = self._cursor
        magic, command, cookie, offset, length = wire.REQUEST.unpack_from(self._inbox, cursor.begin)
        if magic != REQUEST_MAGIC:
            raise Malformed("not a request")
        if command == wire.FLUSH:
            cursor.begin += _REQUEST_BYTES
            cursor.offloaded = True
            self._do_in_worker(self._do, command, cookie, 0, 0)
            return True
        if missed and command == WRITE and missed.allow_write(offset, offset + length):
            cursor.retry = True
            return True
        cursor.mixed = True
        if missed and command == WRITE:
            self._write_batch(cookie, offset, length)
        elif missed and self._disk.has(offset, length):
            missed.allow_read(offset, offset + length)
            cursor.retry = True
        elif command & wire.COMMAND == WRITE:
            data = cursor.begin + _REQUEST_BYTES
            cursor.begin, cursor.end = self._write(command, cookie, offset, length, data, cursor.end)
            cursor.header_only = length >= SMALL_BYTES
        elif command & wire.COMMAND == wire.DISC:
            return False
        else:
            cursor.begin += _REQUEST_BYTES
            cursor.offloaded = True
            self._handle(command, cookie, offset, length)
        return True

    def _write_batch(self, cookie: int, offset: int, length: int) -> None:
        """Serve the small write at the cursor, and those right after it: they would probably miss too."""
        inbox, begin, end = self._inbox, self._cursor.begin, self._cursor.end
        write, size_bytes, replies = self._disk.write, self._disk.size_bytes, b""
        for _ in range(GATHERED):
            begin += _REQUEST_BYTES + length
            try:
                write(offset, inbox[begin - length : begin])
            except OSError as error:
                self._answer(WRITE, cookie, self._failed(error))
            else:
                replies += wire.SIMPLE.pack(SIMPLE_MAGIC, 0, cookie)
            if (left := end - begin - _REQUEST_BYTES) < 0:
                break
            magic, command, cookie, offset, length = wire.REQUEST.unpack_from(inbox, begin)
            inside = 0 < length <= size_bytes - offset
            if not (magic == REQUEST_MAGIC and command == WRITE and inside and length <= left):
                break
        self._cursor.begin = begin
        self._send(replies)

    def _send(self, data: bytes | memoryview) -> None:
        if not self._connection:
            super()._send(data)
        elif error := self._core.connection_send(self._connection, bytes(data), len(data)):
            raise OSError(-error, os.strerror(-error))


class _SendLock:
    def __init__(self, connection: int) -> None:
        self._connection = connection

    def __enter__(self) -> None:
        core.library().connection_lock(self._connection)

    def __exit__(self, *_: object) -> None:
        core.library().connection_unlock(self._connection)
