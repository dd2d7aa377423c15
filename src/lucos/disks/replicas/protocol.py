"""What a disk's host says to a host that keeps a replica of it."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import closing, contextmanager
from enum import IntEnum
from struct import Struct

import msgspec

from lucos.disks.guest.folders import Label
from lucos.images.blobs import Version
from lucos.images.stores.base import StoreFailed
from lucos.images.stores.wire import Connection, Dialler, Op
from lucos.model.ready import ready

CHANGE = Struct(">BQI")
"""Begins each change in a batch: its `Kind`, an offset and a size. Both are whole blocks."""
STALLED_S, FLUSH_MAX_S = 20.0, 600.0
"""How long a guest waits for the other host's drive, and how long any other flush may take."""
DEAD_S = 8.0
"""How long that host may be silent."""
RECOVERED_NOTE = "as the VM flushed it on a lost host"
"""The note of a version that was made of a replica or a journal."""


class Kind(IntEnum):
    """`DATA` follows its change. So does a `Rebase`, in MessagePack."""

    DATA = 0
    ZEROS = 1
    HOLE = 2
    REBASE = 3


class After(IntEnum):
    """What the replica's host does when it has applied a batch, and all with lower numbers.

    `IN_STEP` is a flush at the end of a resync. Only after that is a replica a disk as it was at one time.
    `COUNTED` is the flush before it is put on record.
    """

    NOTHING = 0
    ANSWER = 1
    FLUSH = 2
    IN_STEP = 3
    COUNTED = 4


@ready
class Opening(msgspec.Struct, frozen=True):
    """Begins a session, and ends the one before. With `new_bytes` it makes the replica, to hold so much."""

    session: str
    base: Version
    size_bytes: int
    new_bytes: int | None = None


@ready
class Rebase(msgspec.Struct, frozen=True):
    """The disk was committed as `base`, and differs from that only in the `modified` chunks (a bitmap)."""

    base: Version
    modified: bytes


@ready
class Probe(msgspec.Struct, frozen=True):
    """Asks whether the replica is there, or has become that `disk`.

    With `over`, whether it is a disk as it was at one time, and newer than that version.
    """

    disk: str = ""
    over: Version | None = None


@ready
class Promotion(msgspec.Struct, frozen=True):
    """The replica over `base` becomes the ended `disk`."""

    disk: str
    label: Label
    base: Version


def new_id() -> str:
    """Of a replica or a session. As a number it fits a frame's header, and is not 0."""
    return id_of(1 + secrets.randbelow(2**64 - 1))


def id_of(number: int) -> str:
    return f"{number:016x}" if number else ""


def number_of(replica: str) -> int:
    return int(replica or "0", 16)


class RemoteReplica:
    """A replica on another host. Calls raise `OSError`, `LucError`, and `NoObject` if it is not there."""

    def __init__(self, dialler: Dialler, replica: str) -> None:
        self._dialler = dialler
        self.id = replica

    def connect(self) -> Connection:
        connection = self._dialler.connect()
        connection.set_timeout(STALLED_S)
        connection.watch(True, DEAD_S)
        return connection

    def open(self, connection: Connection, opening: Opening) -> bytes:
        """Returns the root of the replica's base."""
        return self._ask(connection, Op.REPLICA_OPEN, opening)

    def probe(self, probe: Probe) -> None:
        with closing(self.connect()) as connection:
            self._ask(connection, Op.REPLICA_PROBE, probe)

    def drop(self) -> None:
        with closing(self.connect()) as connection:
            self._ask(connection, Op.REPLICA_DROP, None)

    def promote(self, promotion: Promotion) -> None:
        with self._patiently() as connection:
            self._ask(connection, Op.REPLICA_PROMOTE, promotion)

    def commit(self, latest: Version) -> Version:
        """Have that host commit it on top of the latest version of a blob."""
        with self._patiently() as connection:
            return msgspec.msgpack.decode(self._ask(connection, Op.REPLICA_COMMIT, latest), type=Version)

    @contextmanager
    def _patiently(self) -> Iterator[Connection]:
        """A connection that waits for as long as that host is there."""
        with closing(self.connect()) as connection:
            connection.set_timeout(None)
            yield connection

    def _ask(self, connection: Connection, op: Op, request: object) -> bytes:
        connection.send(op, self.id, payload=msgspec.msgpack.encode(request))
        try:
            return bytes(connection.answer())
        except ConnectionError as error:
            raise Unheard("it hangs up, as hosts of earlier releases do") from error


class Unheard(StoreFailed):
    """The other host took the connection, and ended it without an answer."""
