"""The transmission phase of one NBD connection, optimised for speed.

Pending requests are read with one receive, and answered with one send. Slow operations (fetches, flushes) run
in worker threads, so that they block no other request.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from fcntl import F_SETPIPE_SZ, fcntl
from functools import partial
from itertools import islice
from math import inf
from struct import pack
from threading import Event, Lock
from time import perf_counter

from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd.faults import LastFault, is_remote
from lucos.disks.nbd.io_shares import Shares
from lucos.disks.nbd.protocol import (
    CHUNK_MAGIC,
    DONE_DATA,
    READ,
    REQUEST_MAGIC,
    SIMPLE_BYTES,
    SIMPLE_MAGIC,
    WRITE,
)
from lucos.disks.nbd.slow_requests import SlowRequests
from lucos.images.disk import Disk

MAX_REQUEST_BYTES = 32 << 20
PIECE_BYTES = 256 << 10
"""Longer requests are split. Write pieces end at multiples of this size, so none splits a block."""
SMALL_BYTES = 64 << 10
"""The answers to shorter reads are gathered in one send with others."""
GATHERED = 16
"""Replies per batch. The client processes one batch while the next is built."""
MAX_EXTENTS = 4096
PIPE_BYTES = 1 << 20
SPLICED_BYTES = 192 << 10
"""Taken from the socket at once: less than it holds (208 KiB by default), so that clients need not wait."""
BUSY_POLLS = 64
"""Number of polls for the next request before a blocking wait, about 100 us in total."""
SOON_S = 100e-6
"""Poll only if the client's last request arrived within this time."""
HELD_S, HELD_POLL_S = 60.0, 0.1
"""How long a connection holds requests, and then fails them: a pause is safer than a timeout in the guest."""

log = logging.getLogger(__name__)


class Malformed(Exception):
    """The client violated the protocol, or disconnected in the middle of a message."""


@dataclass(frozen=True)
class Export:
    """A named disk; "" names the default export. `description` is human-readable."""

    name: str
    disk: Disk
    read_only: bool = False
    description: str = ""
    fault: LastFault = field(default_factory=LastFault, compare=False, repr=False)


class Pipe:
    """A pipe for splicing data from a socket to a file."""

    def __init__(self) -> None:
        self.out, self.into = os.pipe()
        with suppress(PermissionError):  # its user has many: a small one is slower
            fcntl(self.into, F_SETPIPE_SZ, PIPE_BYTES)

    def close(self) -> None:
        os.close(self.out)
        os.close(self.into)


class Transmission:
    """Answers one client's requests for one export."""

    def __init__(self, sock: socket.socket, export: Export, *, structured: bool, allocation: bool) -> None:
        self.export = export
        self._sock = sock
        self._disk = export.disk
        self._structured = structured
        self._allocation = allocation
        self._inbox = memoryview(bytearray(wire.REQUEST.size + PIECE_BYTES))
        self._piece = memoryview(bytearray(wire.DATA.size + PIECE_BYTES))
        self._pipe = Pipe()
        self._leaving = self._has_turn = False
        self._polls = 0
        self._sending: AbstractContextManager[object] = Lock()
        self._slow = SlowRequests()
        self._busy_since_s = 0.0  # 0 while it waits for the client
        self._ending, self._held_until_s = Event(), -inf

    def run(self, shares: Shares, holds: Callable[[], bool]) -> None:
        """Serve until the client disconnects. Raises `Malformed`, or `OSError` if the connection breaks."""
        self._shares, self._holds = shares, holds
        try:
            self._serve()
        except BaseException:
            self._cut()  # threads may be sending, to a client that does not listen
            raise
        finally:
            if self._has_turn:
                shares.end(self.export.name)
            self._ending.set()
            self._slow.close()
            self._pipe.close()

    def leave(self) -> None:
        """Answer what was received, then end."""
        self._leaving = True
        self._ending.set()
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RD)

    def waiting_s(self) -> float:
        """The age of the oldest request that has no answer yet; 0 without one."""
        began_s = min(filter(None, (self._busy_since_s, self._slow.oldest_s())), default=0.0)
        return began_s and perf_counter() - began_s

    def _serve(self) -> None:
        """The hot loop. It uses locals, and avoids per-request allocations."""
        inbox, outbox = self._inbox, memoryview(bytearray(GATHERED * (wire.DATA.size + SMALL_BYTES)))
        disk, writable, structured = self._disk, not self.export.read_only, self._structured
        size_bytes, has, write, read_into = disk.size_bytes, disk.has, disk.write, disk.read_into
        receive, unpack, request_bytes = self._receive, wire.REQUEST.unpack_from, wire.REQUEST.size
        pack_data, pack_simple = wire.DATA.pack_into, wire.SIMPLE.pack_into
        head_bytes = wire.DATA.size if structured else wire.SIMPLE.size
        end, wanted, shares, name = 0, len(inbox), self._shares, self.export.name
        while not self._leaving and (received := receive(inbox[end:wanted])):
            end, wanted = end + received, len(inbox)
            begin = used = gathered = 0
            self._busy_since_s = perf_counter()
            self._has_turn = shares.begin(name)
            while end - begin >= request_bytes:
                magic, command, cookie, offset, length = unpack(inbox, begin)
                begin += request_bytes
                if magic != REQUEST_MAGIC:
                    raise Malformed("not a request")
                inside = 0 < length <= size_bytes - offset
                if command == READ and inside and length < SMALL_BYTES and has(offset, length):
                    data = used + head_bytes
                    try:
                        got = read_into(outbox[data : data + length], offset)
                    except OSError:
                        got = -1
                    if got != length:
                        self._answer(command, cookie, self._failed(OSError(errno.EIO, "a short read")))
                        continue
                    if structured:
                        pack_data(outbox, used, CHUNK_MAGIC, DONE_DATA, cookie, length + 8, offset)
                    else:
                        pack_simple(outbox, used, SIMPLE_MAGIC, 0, cookie)
                    used = data + length
                elif command == WRITE and inside and length < SMALL_BYTES and writable:
                    if length > end - begin:
                        begin -= request_bytes
                        break  # its data is on the way
                    try:
                        write(offset, inbox[begin : begin + length])
                    except OSError as error:
                        self._answer(command, cookie, self._failed(error))
                    else:
                        pack_simple(outbox, used, SIMPLE_MAGIC, 0, cookie)
                        used += SIMPLE_BYTES
                    begin += length
                else:
                    if used:
                        self._send(outbox[:used])
                        used = 0
                    if command & wire.COMMAND == WRITE:
                        begin, end = self._write(command, cookie, offset, length, begin, end)
                        wanted = request_bytes  # what follows the next one may be better left where it is
                    elif command & wire.COMMAND == wire.DISC:
                        return
                    else:
                        self._handle(command, cookie, offset, length)
                gathered += 1
                if gathered == GATHERED:
                    self._send(outbox[:used])
                    used = gathered = 0
            if used:
                self._send(outbox[:used])
            if self._has_turn:
                self._has_turn = False
                shares.end(name)
            self._busy_since_s = 0.0
            end -= begin
            if end:
                inbox[:end] = inbox[begin : begin + end]
                wanted = len(inbox)

    def _receive(self, buffer: memoryview) -> int:
        """Receive from the client. Busy-polls a fast client, as waking up takes longer than a reply."""
        receive = self._sock.recv_into
        for _ in range(self._polls):
            try:  # `suppress` would take longer than the look
                return receive(buffer, 0, socket.MSG_DONTWAIT)
            except BlockingIOError:
                continue
        began_s = perf_counter()
        received = receive(buffer)
        self._polls = BUSY_POLLS if perf_counter() - began_s < SOON_S else 0
        return received

    def _write(
        self, command: int, cookie: int, offset: int, length: int, begin: int, end: int
    ) -> tuple[int, int]:
        """Handle a write that is long, has flags or is invalid.

        Its data starts at `begin` in the inbox, which is filled up to `end`. Returns both, updated.
        """
        if length > MAX_REQUEST_BYTES:
            raise Malformed(f"{length} bytes to write at once")
        failure, splices = self._refusal(command, offset, length), True
        while length:
            if splices and begin == end and length >= SMALL_BYTES and not failure:
                written, end, failure = self._splice(offset, length)
                begin, offset, length, splices = 0, offset + written, length - written, bool(written)
                continue
            piece = min(length, PIECE_BYTES - offset % PIECE_BYTES)
            begin, end = self._receive_rest(begin, end, piece)
            if not failure:
                try:
                    self._disk.write(offset, self._inbox[begin : begin + piece])
                except OSError as error:
                    failure = self._failed(error)
            begin, offset, length = begin + piece, offset + piece, length - piece
        if failure or not command & wire.FUA:
            self._answer(command, cookie, failure)
        else:
            self._do_in_worker(self._do, command, cookie, 0, 0)
        return begin, end

    def _splice(self, offset: int, length: int) -> tuple[int, int, int]:
        """Splice part of the incoming data from the socket to the file.

        Returns the bytes handled, the bytes read into the inbox instead, and the errno of a failure.
        """
        pipe = self._pipe
        come = os.splice(self._sock.fileno(), pipe.into, min(length, SPLICED_BYTES))
        if not come:
            raise Malformed("disconnected in the middle of a write")
        try:
            if self._disk.splice(offset, come, pipe.out):
                return come, 0, 0
        except OSError as error:
            self._pipe.close()  # with what is left in it
            self._pipe = Pipe()
            return come, 0, self._failed(error)
        return 0, os.readv(pipe.out, (self._inbox[:come],)), 0

    def _receive_rest(self, begin: int, end: int, size_bytes: int) -> tuple[int, int]:
        """Receive until the inbox has `size_bytes` from `begin`. Returns the new `begin` and `end`."""
        inbox = self._inbox
        if begin == end or begin + size_bytes > len(inbox):
            inbox[: end - begin] = inbox[begin:end]
            begin, end = 0, end - begin
        while end < begin + size_bytes:
            received = self._sock.recv_into(inbox[end : begin + size_bytes], 0, socket.MSG_WAITALL)
            if not received:
                raise Malformed("disconnected in the middle of a write")
            end += received
        return begin, end

    def _handle(self, command: int, cookie: int, offset: int, length: int) -> None:
        """Any other request that carries no data."""
        if failure := self._refusal(command, offset, length):
            self._answer(command, cookie, failure)
        elif command & wire.COMMAND != READ:
            self._do_in_worker(self._do, command, cookie, offset, length)
        elif self._disk.has(offset, length):
            self._read(command, cookie, offset, length)
        else:
            self._do_in_worker(self._read, command, cookie, offset, length)

    def _refusal(self, command: int, offset: int, length: int) -> int:
        """Why a request cannot be done, as an errno; 0 if it can."""
        kind = command & wire.COMMAND
        changes = kind in (WRITE, wire.TRIM, wire.WRITE_ZEROES)
        if command & ~wire.COMMAND & ~wire.FLAGS.get(kind, 0) or kind not in wire.FLAGS:
            return errno.EINVAL
        if changes and self.export.read_only:
            return errno.EPERM
        if kind != wire.FLUSH and offset + length > self._disk.size_bytes:
            return errno.ENOSPC if changes else errno.EINVAL
        if kind == READ and not 0 < length <= MAX_REQUEST_BYTES:
            return errno.EINVAL
        if kind == wire.BLOCK_STATUS and not (self._allocation and length):
            return errno.EINVAL
        # Space that stays allocated may have to be written, which is not a fast zero.
        if command & wire.FAST_ZERO and command & wire.NO_HOLE:
            return errno.ENOTSUP
        return 0

    def _do_in_worker(self, what: Callable[[int, int, int, int], None], *request: int) -> None:
        """Run a request in a worker thread, or inline if all workers are busy."""
        if not self._slow.start(partial(self._alone, what, *request)):
            what(*request)

    def _alone(self, what: Callable[[int, int, int, int], None], *request: int) -> None:
        # A read in a worker thread waits for other hosts, not for the local drive.
        has_turn = what == self._do and self._shares.begin(self.export.name)
        try:
            what(*request)
        except BaseException as error:
            # The answer will never come: without a connection the client knows.
            self._cut()
            if not isinstance(error, OSError):
                log.exception("a request could not be answered")
        finally:
            if has_turn:
                self._shares.end(self.export.name)

    def _failed(self, error: OSError) -> int:
        """The errno for the client."""
        if is_remote(error):
            self._hold()
        return self.export.fault.note(error)

    def _hold(self) -> None:
        """Delay a failed request. It gets no answer if the export ends meanwhile, so QEMU repeats it."""
        if perf_counter() > self._held_until_s + HELD_S:
            self._held_until_s = perf_counter() + HELD_S
        while self._holds():
            if perf_counter() > self._held_until_s:
                return
            if self._ending.wait(HELD_POLL_S):
                raise ConnectionAbortedError("a held request is left to the next service")
        self._held_until_s = -inf

    def _cut(self) -> None:
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    def _read(self, command: int, cookie: int, offset: int, length: int, *, whole: bool = False) -> None:
        """Answer a read from the local file, piece by piece.

        sendfile would spare this side a copy, but leave fetching all from the page cache to the client.
        """
        try:
            data = self._disk.ready(offset, length)
            if data is None and (whole or length < SMALL_BYTES):
                data = self._read_whole(offset, length)
        except OSError as error:
            self._answer(command, cookie, self._failed(error))
            return
        if self._structured:
            head = wire.DATA.pack(CHUNK_MAGIC, DONE_DATA, cookie, length + 8, offset)
        else:
            head = wire.SIMPLE.pack(SIMPLE_MAGIC, 0, cookie)
        if data is not None:
            self._send(head + data)
            return
        piece, begin = self._piece, len(head)
        with self._sending:
            piece[:begin] = head
            while length:
                end = begin + min(length, PIECE_BYTES)
                got = self._disk.read_into(piece[begin:end], offset)
                if not got:
                    raise OSError(errno.EIO, "the file is shorter than its disk")
                self._sock.sendall(piece[: begin + got])
                begin, offset, length = 0, offset + got, length - got

    def _read_whole(self, offset: int, length: int) -> bytes:
        """Unlike a piece, this can fail before the reply begins."""
        data = memoryview(bytearray(length))
        if self._disk.read_into(data, offset) != length:
            raise OSError(errno.EIO, "a short read")
        return bytes(data)

    def _do(self, command: int, cookie: int, offset: int, length: int) -> None:
        """Run and answer a slow request that returns no data."""
        kind, disk, status = command & wire.COMMAND, self._disk, b""
        try:
            if kind == wire.BLOCK_STATUS:
                extents = islice(disk.extents(offset, length), 1 if command & wire.REQ_ONE else MAX_EXTENTS)
                status = b"".join(pack(">II", size, wire.HOLE_ZERO if hole else 0) for size, hole in extents)
            elif kind == wire.CACHE and length:
                disk.ready(offset, length)
            elif command & wire.FAST_ZERO and not disk.can_punch:
                self._answer(command, cookie, errno.ENOTSUP)
                return
            elif length and (kind == wire.WRITE_ZEROES or (kind == wire.TRIM and disk.can_punch)):
                disk.zero(offset, length, punch=not command & wire.NO_HOLE)
            if kind == wire.FLUSH or command & wire.FUA:
                disk.flush()
        except OSError as error:
            self._answer(command, cookie, self._failed(error))
            return
        if status:
            self._send_chunk(wire.DONE_STATUS, cookie, pack(">I", wire.ALLOCATION_ID) + status)
        else:
            self._answer(command, cookie)

    def _answer(self, command: int, cookie: int, failure: int = 0) -> None:
        """Send a reply without data: success, or the errno `failure`."""
        number = 0 if failure == 0 else wire.error_number(failure)
        if self._structured and command & wire.COMMAND in (READ, wire.BLOCK_STATUS):
            self._send_chunk(wire.DONE_ERROR, cookie, pack(">IH", number, 0))
        else:
            self._send(wire.SIMPLE.pack(SIMPLE_MAGIC, number, cookie))

    def _send_chunk(self, kind: int, cookie: int, data: bytes) -> None:
        self._send(wire.CHUNK.pack(CHUNK_MAGIC, kind, cookie, len(data)) + data)

    def _send(self, data: bytes | memoryview) -> None:
        with self._sending:
            self._sock.sendall(data)
