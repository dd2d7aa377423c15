"""One session with a replica.

Changes go in numbered batches, which the other host applies in order, whichever connection brings them. So a
flush, or the bulk of a resync, has a connection of its own and does not hold up the guest's writes.

Until the replica is in sync, those other connections outlast the packet losses of a full link. The connection
of the guest's writes keeps its short timeouts: it limits the guest's wait, and detects a dead host.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from time import monotonic

import msgspec

from lucos.common.retries import Attempts, retry
from lucos.disks.nbd.core.channel import Channel, channel_of, send_some
from lucos.disks.nbd.core.library import CHANGES_MAX_BYTES
from lucos.disks.replicas.protocol import (
    COPY_SILENT_S,
    After,
    BlockRead,
    Opening,
    RemoteReplica,
    limit_silence,
)
from lucos.images.stores.base import Data
from lucos.images.stores.wire import Connection, Op

BATCH_BYTES = 128 << 10
"""A batch is sent when it reaches this size."""
PIECE_BYTES = 256 << 10
"""The most data in one change of a guest."""
IDLE_S = 60.0
"""Idle limit of a connection, after which the other host would close it."""


class Link:
    """A session with a replica. Unusable once a call has raised `OSError` or `LucError`.

    `add`, `take`, `number`, `lend` and `prune` need the follower's lock. `pending` maps chunks that may not
    be durable on the replica to the value of `changes` at their last change.
    Changes up to `confirmed` are durable.
    """

    def __init__(self, remote: RemoteReplica, opening: Opening) -> None:
        self._remote = remote
        self._key = f"{remote.id}-{opening.session}"
        self._connections: set[Connection] = set()
        self._copying: set[Connection] = set()  # those of them that were borrowed during the resync
        self._spare: deque[Connection] = deque()
        self.broken = self.in_sync = False
        self.opened = remote.open(opening)
        self._stream = self._connect()
        self.root = self.opened.root
        self.replay_bytes = 0
        """What is left to send while the replica gets older seals, and therefore no changes of the guest."""
        self.detached = False
        """The update of an asynchronous replica is complete, so it gets no more changes."""
        self._batch = memoryview(bytearray(BATCH_BYTES + CHANGES_MAX_BYTES))
        self._loan: tuple[Connection, Channel, Callable[[], None]] | None = None
        self._used = self._number = 0
        self.pending: dict[int, int] = {}
        self.changes = self.confirmed = self.pruned = 0
        self.flushed_s = monotonic()

    def add(self, head: bytes, data: Data) -> None:
        """Put changes of the guest into the next batch."""
        begin = self._used + len(head)
        self._batch[self._used : begin] = head
        self._used = end = begin + len(data)
        self._batch[begin:end] = data
        if end >= BATCH_BYTES:
            self._stream_batch()

    def keep_alive(self) -> None:
        """Raises `OSError` if the host has not answered the kernel's probes."""
        if not self._stream.is_connected():
            raise ConnectionError("it does not answer")
        if monotonic() - self._stream.used_s > IDLE_S:
            self._stream_batch()

    def take(self) -> bytes:
        """The guest's changes that have not left yet, for the caller to `send`."""
        used, self._used = self._used, 0
        return bytes(self._batch[:used])

    def number(self) -> int:
        """Allocate the next batch number. The caller must send that batch."""
        self._recall()
        self._number += 1
        return self._number

    def lend(self, grant: Callable[[Channel], None], revoke: Callable[[], None]) -> None:
        """If all changes are confirmed, let the core send the next batches, until a caller needs a number."""
        if self._loan or not self.in_sync or self.confirmed != self.changes:
            return
        if not (connection := self._take_spare()):
            return
        if channel := channel_of(connection, self._key, self._number):
            self._loan = connection, channel, revoke
            grant(channel)
        else:
            self.give_back(connection)

    def _recall(self) -> None:
        """The next batch repeats the changes of an unanswered one, and hears of a failed session."""
        if not self._loan:
            return
        (connection, channel, revoke), self._loan = self._loan, None
        revoke()
        self._number = channel.number
        if channel.broken:  # the caller's send then fails, and ends the session
            self.cut()
        (self.discard if channel.unanswered else self.give_back)(connection)

    def send(self, connection: Connection, number: int, after: After, changes: Data) -> None:
        connection.send(Op.REPLICA_WRITE, self._key, number, after, changes, send_some)

    def digests(self, connection: Connection, chunks: list[int]) -> bytearray:
        """The replica's `LocalCopy.digest` of each of these chunks."""
        connection.send(Op.REPLICA_DIGESTS, self._key, payload=b"".join(c.to_bytes(8) for c in chunks))
        return connection.answer()

    def read_blocks(self, request: BlockRead) -> dict[int, bytes]:
        """A failure leaves the session usable. Release 0.4.0 hangs up."""
        connection = self.borrow()
        try:
            connection.send(Op.REPLICA_READ, self._key, payload=msgspec.msgpack.encode(request))
            return msgspec.msgpack.decode(connection.answer(), type=dict[int, bytes])
        finally:
            self.discard(connection)

    def round_trip_s(self) -> float:
        connection = self.borrow()
        try:
            self.digests(connection, [])  # it waits for the end of the handshake, too
            began_s = monotonic()
            self.digests(connection, [])
        except BaseException:
            self.discard(connection)
            raise
        took_s = monotonic() - began_s
        self.give_back(connection)
        return took_s

    def prune(self) -> None:
        self.pruned = confirmed = self.confirmed
        self.pending = {chunk: count for chunk, count in self.pending.items() if count > confirmed}

    def borrow(self) -> Connection:
        """A connection for the caller alone, until it is given back or discarded."""
        if self.in_sync:
            return self._take_spare() or self._connect()
        attempts = Attempts(0.0, COPY_SILENT_S)
        connection = self._take_spare() or retry(self._connect, TimeoutError, attempts)
        self._copying.add(connection)
        limit_silence(connection, copying=True)
        return connection

    def _connect(self) -> Connection:
        if not self.broken:
            self._connections.add(connection := self._remote.connect(self.opened.route))
            if not self.broken:  # else `cut` may have missed it
                return connection
            self.discard(connection)
        raise ConnectionError("the session has ended")

    def _take_spare(self) -> Connection | None:
        with suppress(IndexError):
            while monotonic() - (connection := self._spare.pop()).used_s > IDLE_S:
                self.discard(connection)
            return connection
        return None

    def give_back(self, connection: Connection) -> None:
        if connection in self._copying:
            self._copying.discard(connection)
            limit_silence(connection)
        connection.used_s = monotonic()
        self._spare.append(connection)
        if self.broken:
            self._discard_spare()

    def discard(self, connection: Connection) -> None:
        self._connections.discard(connection)
        self._copying.discard(connection)
        connection.close()

    def cut(self) -> None:
        """Break the session, so that all calls fail, including blocked ones."""
        self.broken, self.in_sync = True, False
        for connection in [*self._connections]:
            with suppress(OSError):
                socket.socket.shutdown(connection.sock, socket.SHUT_RDWR)  # that of TLS drops its state

    def close(self) -> None:
        """Close the connections. Call after `cut`, holding the follower's lock."""
        self._recall()
        self.discard(self._stream)
        self._discard_spare()

    def _discard_spare(self) -> None:
        with suppress(IndexError):
            while True:
                self.discard(self._spare.pop())

    def _stream_batch(self) -> None:
        used, self._used = self._used, 0
        self._stream.used_s = monotonic()
        self.send(self._stream, self.number(), After.NOTHING, self._batch[:used])
