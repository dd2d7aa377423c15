"""The protocol between a disk's host and the host of its replica."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import closing, contextmanager
from enum import IntEnum

import msgspec

from lucos.disks.guest.folders import Label
from lucos.disks.mirrors.local.chain import Seal
from lucos.disks.mirrors.local.damage import Damage
from lucos.disks.nbd.core.block_map import CHANGE as CHANGE
from lucos.disks.pools.shared import Location
from lucos.images.blobs import Version
from lucos.images.stores.base import StoreFailed
from lucos.images.stores.wire import Connection, Dialler, Op
from lucos.model.ready import ready
from lucos.model.vm.pools import DEFAULT_POOL

STALLED_S, FLUSH_MAX_S = 20.0, 600.0
"""How long a guest waits for the other host's drive, and how long any other flush may take."""
DEAD_S = 8.0
"""Timeout after which a silent replica host counts as dead."""
COPY_SILENT_S = 120.0
"""How long a connection of a resync may be silent. On a full link, TCP doubles its pause after each loss."""
RESUME_MIN_S, RESUME_MAX_S = 3600.0, 86_400.0
"""An interrupted copy is kept for as long as it has taken, within these bounds."""
OPENED = b"replica with seals\0"
"""Precedes an `Opened`."""
RECOVERED_NOTE = "as the VM flushed it on a lost host"
"""The note of a version that was made of a replica or a journal."""


class Kind(IntEnum):
    """The type of a change. `DATA` has a payload; `REBASE` a `Rebase`, and `SEALS` a `Sealing`."""

    DATA = 0
    ZEROS = 1
    HOLE = 2
    REBASE = 3
    SEALS = 4


class After(IntEnum):
    """What the replica's host does after applying a batch and all earlier ones.

    `IN_SYNC` is the flush that ends a resync. Only then is the replica crash-consistent. `COUNTED` is the
    flush before the replica is recorded as in sync.
    """

    NOTHING = 0
    ANSWER = 1
    FLUSH = 2
    IN_SYNC = 3
    COUNTED = 4


@ready
class Opening(msgspec.Struct, frozen=True):
    """Starts a session, ending the previous one.

    `new_bytes` creates the replica, and is the space it needs. The replica drops all but these `seals`,
    and answers with `Opened`. A host that lacks the `pool` for a new replica raises `NoObject`.
    """

    session: str
    base: Version
    size_bytes: int
    new_bytes: int | None = None
    seals: frozenset[str] = frozenset()
    pool: str = DEFAULT_POOL
    shared: Location | None = None
    """A host that sees the disk there keeps a diskless replica."""
    precopy_of: str = ""
    """The disk, if the copy only serves its migration. A new one replaces earlier copies of that disk."""
    atomic: bool = False
    """A failover before the resync ends gets the replica's last consistent state."""
    vm: str = ""
    """Names the worker for the session. Release 0.4.0 sends none, and is served by the service itself."""


@ready
class Opened(msgspec.Struct, frozen=True):
    """The root of the replica's base, and its seals."""

    root: bytes
    seals: frozenset[str] = frozenset()
    diskless: bool = False
    route: int = 0
    """For the session's connections; see `wire.ROUTE`."""


@ready
class Sealing(msgspec.Struct, frozen=True):
    """Drops the seals that are not `kept`. Then adds `seal`, with the bitmap of its `modified` chunks."""

    kept: frozenset[str]
    seal: Seal | None = None
    modified: bytes = b""
    damage: Damage = {}


@ready
class Rebase(msgspec.Struct, frozen=True):
    """The disk was committed as `base`, and differs from that only in the `modified` chunks (a bitmap)."""

    base: Version
    modified: bytes


DRIVE_REFUSES = "its drive does not take the replica"
OVERTAKEN = "the store has newer data"
"""A refusal of a `Probe`. Other hosts recognise this text."""


@ready
class Probe(msgspec.Struct, frozen=True):
    """Asks whether the replica exists, or was promoted to `disk`.

    With `over`, also whether it has a crash-consistent state that is newer than that version.
    With `pool`, the replica moves there. A host without that pool raises `NoObject`.
    With `seal`, it must have that from a finished update. With `salvage`, a replica with seals may be older.
    With `verify`, it only reads `over`, and answers with a `Fallback` if the store alone cannot provide that.
    """

    disk: str = ""
    over: Version | None = None
    pool: str = ""
    seal: str = ""
    salvage: bool = False
    verify: bool = False


@ready
class Fallback(msgspec.Struct, frozen=True):
    """The newest whole state of a disk: `version`, or with `of_replica` the replica on top of that.

    With `outage`, an unreachable store or replica has prevented the choice.
    """

    version: Version
    of_replica: bool = False
    outage: str = ""


@ready
class Promotion(msgspec.Struct, frozen=True):
    """A request to promote the replica, on top of `base`, to the stopped `disk`.

    With `salvage`, a replica that is inconsistent or older gets the data of `base`, and keeps its seals.
    """

    disk: str
    label: Label
    base: Version
    salvage: bool = False


@ready
class BlockRead(msgspec.Struct, frozen=True):
    """Asks for the `blocks` (a mask) of a chunk, as they are now or were at a `seal`.

    The answer has their data by number. The blocks that it omits equal the base.
    """

    chunk: int
    blocks: int
    seal: str = ""


def encode_change(message: Rebase | Sealing) -> bytes:
    data = msgspec.msgpack.encode(message)
    return CHANGE.pack(Kind.REBASE if isinstance(message, Rebase) else Kind.SEALS, 0, len(data)) + data


def new_id() -> str:
    """A random replica or session id. As a number it fits a frame's header, and is not 0."""
    return id_of(1 + secrets.randbelow(2**64 - 1))


def id_of(number: int) -> str:
    return f"{number:016x}" if number else ""


def number_of(replica: str) -> int:
    return int(replica or "0", 16)


def limit_silence(connection: Connection, *, copying: bool = False) -> None:
    connection.set_timeout(COPY_SILENT_S if copying else STALLED_S)
    connection.watch(True, COPY_SILENT_S if copying else DEAD_S)


class RemoteReplica:
    """A replica on another host. Calls raise `OSError`, `LucError`, and `NoObject` if it is not there."""

    def __init__(self, dialler: Dialler, replica: str, pool: str = DEFAULT_POOL) -> None:
        self._dialler = dialler
        self.pool = pool
        self.id = replica

    def connect(self, route: int = 0) -> Connection:
        # On a full link, one lost packet delays a handshake by seconds. Its failure ends the whole session.
        connection = self._dialler.connect(route, handshake_s=DEAD_S)
        limit_silence(connection)
        return connection

    def open(self, opening: Opening) -> Opened:
        with closing(self.connect()) as connection:
            answer = self._ask(connection, Op.REPLICA_OPEN, opening)
        return msgspec.msgpack.decode(answer.removeprefix(OPENED), type=Opened)

    def probe(self, probe: Probe) -> None:
        with closing(self.connect()) as connection:
            self._ask(connection, Op.REPLICA_PROBE, probe)

    def fallback(self, disk: str, latest: Version) -> Fallback | None:
        try:
            with self._patiently() as connection:
                answer = self._ask(connection, Op.REPLICA_PROBE, Probe(disk, latest, verify=True))
        except (OSError, Unheard) as error:
            return Fallback(latest, outage=f"the connection to the replica's host was lost: {error}")
        return msgspec.msgpack.decode(answer, type=Fallback) if answer else None

    def drop(self) -> None:
        with closing(self.connect()) as connection:
            self._ask(connection, Op.REPLICA_DROP, None)

    def promote(self, promotion: Promotion) -> None:
        with self._patiently() as connection:
            self._ask(connection, Op.REPLICA_PROMOTE, promotion)

    def commit(self, latest: Version) -> Version:
        """Have the replica's host commit the replica on top of a blob's latest version."""
        with self._patiently() as connection:
            return msgspec.msgpack.decode(self._ask(connection, Op.REPLICA_COMMIT, latest), type=Version)

    @contextmanager
    def _patiently(self) -> Iterator[Connection]:
        """A connection without a timeout, which fails only if the host dies."""
        with closing(self.connect()) as connection:
            connection.set_timeout(None)
            yield connection

    def _ask(self, connection: Connection, op: Op, request: object) -> bytes:
        connection.send(op, self.id, payload=msgspec.msgpack.encode(request))
        try:
            return bytes(connection.answer())
        except ConnectionError as error:
            raise Unheard("it hangs up") from error


class Unheard(StoreFailed):
    """The other host took the connection, and ended it without an answer."""
