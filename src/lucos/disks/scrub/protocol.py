"""What a scrub asks of a replica's host. It opens no session, so the replica can be promoted at any time."""

from __future__ import annotations

import socket
import zlib
from collections.abc import Callable, Container
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from pathlib import Path
from threading import Thread
from time import monotonic
from typing import TypeVar
from weakref import WeakKeyDictionary

import msgspec

from lucos.common.errors import LucError, Refused
from lucos.disks.mirrors.local.damage import ANY_CHUNK, HEAD
from lucos.disks.pools.read_errors import note_repair
from lucos.disks.replicas.follower import FAILURES
from lucos.disks.replicas.protocol import FLUSH_MAX_S, RemoteReplica, new_id
from lucos.disks.replicas.secondaries import Secondaries
from lucos.disks.replicas.session import FENCED, PARTIAL
from lucos.disks.scrub.checksums import Checksums
from lucos.disks.scrub.reader import DriveReader, Reading
from lucos.disks.scrub.verdict import Verdict, judge, marked_chunks, record
from lucos.images.stores.chunk_server import Handler, handler
from lucos.images.stores.requests import READ_BYTES
from lucos.images.stores.wire import Connection, Frame, Op
from lucos.model.ready import ready

ANSWER_S = 0.5
"""After this time a replica's host answers with the chunks that it has read."""
POLL_S = 0.05
T = TypeVar("T")


@ready
class Compare(msgspec.Struct, frozen=True, tag=True):
    """Read the chunks from `first` up to `end`. `present` has the asker's blocks, by chunk and seal."""

    first: int
    end: int
    present: dict[int, dict[str, int]]


@ready
class Compared(msgspec.Struct, frozen=True):
    """By chunk up to `end` and by seal: the blocks that both copies have, and their checksum."""

    end: int
    common: dict[int, dict[str, tuple[int, int]]] = {}
    damaged: dict[int, list[str]] = {}
    marked: set[int] = set()


@ready
class Fetch(msgspec.Struct, frozen=True, tag=True):
    chunk: int
    seal: str


@ready
class Fetched(msgspec.Struct, frozen=True):
    """`reading` is None if the replica lacks the seal. `token` changes with each session."""

    reading: Reading | None = None
    token: str = ""


@ready
class Rewrite(msgspec.Struct, frozen=True, tag=True):
    """Repair `blocks`, unless a session has begun or ended since the `token` was fetched."""

    chunk: int
    seal: str
    blocks: dict[int, bytes]
    token: str
    new_checksum: bool = False


@ready
class Mark(msgspec.Struct, frozen=True, tag=True):
    """Replace the marks on a chunk by the disk's `verdict`, and the replica's own."""

    chunk: int
    verdict: Verdict


_Request = Compare | Fetch | Rewrite | Mark
_REQUESTS = msgspec.msgpack.Decoder(_Request)
_tokens = WeakKeyDictionary[object, str]()


class ReplicaFailed(LucError):
    """The replica's host has not answered a request of the scrub."""


def _pack(message: object) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(message), 1)  # most seals repeat the one before


def _unpack(payload: bytearray) -> bytes:
    try:
        return zlib.decompressobj().decompress(payload, READ_BYTES)
    except zlib.error as error:
        raise msgspec.DecodeError(str(error)) from None


class ScrubClient:
    """`check` raises to abandon a request, so that no command waits for the other host's drive."""

    def __init__(self, node: str, remote: RemoteReplica, check: Callable[[], None]) -> None:
        self.node, self._remote, self._check = node, remote, check
        self._connection: Connection | None = None
        self._last: Future[bytearray] | None = None

    def ask(self, request: _Request, kind: type[T]) -> T:
        """Raises `ReplicaFailed`. Release 0.4.0 hangs up."""
        self._last = answer = Future[bytearray]()
        Thread(target=self._exchange, args=(_pack(request), answer), name="scrub-ask", daemon=True).start()
        while not wait([answer], POLL_S).done:
            self._check()
        try:
            return msgspec.msgpack.decode(_unpack(answer.result()), type=kind)
        except (*FAILURES, msgspec.MsgspecError) as error:
            raise ReplicaFailed(f"its replica on {self.node} cannot be read: {error}") from error

    def close(self) -> None:
        if connection := self._connection:
            with suppress(OSError):
                socket.socket.shutdown(connection.sock, socket.SHUT_RDWR)
        if self._last:
            self._last.add_done_callback(lambda _: self._connection.close() if self._connection else None)

    def _exchange(self, payload: bytes, answer: Future[bytearray]) -> None:
        try:
            self._connection = connection = self._connection or self._remote.connect()
            connection.set_timeout(FLUSH_MAX_S)  # each read of a bad sector may take many seconds
            connection.send(Op.REPLICA_SCRUB, self._remote.id, payload=payload)
            answer.set_result(connection.answer())
        except Exception as error:
            answer.set_exception(error)


class ScrubServer:
    """Answers for this host's replicas. `disks` is the default pool's folder of disks."""

    def __init__(self, secondaries: Secondaries, disks: Path, moving: Callable[[], Container[str]]) -> None:
        self._secondaries, self._disks, self._moving = secondaries, disks, moving
        self.handlers: dict[int, Handler] = {Op.REPLICA_SCRUB: handler(self._answer)}

    def _answer(self, frame: Frame, payload: bytearray) -> bytes:
        request: _Request = _REQUESTS.decode(_unpack(payload))
        if frame.key in self._moving():
            raise Refused("it is moving to another pool")
        return self._secondaries.in_owner(frame.key, partial(_perform, self._disks, frame.key, request))


def _perform(disks: Path, replica: str, request: _Request, secondaries: Secondaries) -> bytes:
    with secondaries.visited(replica) as (mirror, session):
        reader, token = DriveReader(mirror), _tokens.setdefault(session or mirror, new_id())
        lowest = ANY_CHUNK if isinstance(request, Mark) else 0
        if (request.first if isinstance(request, Compare) else request.chunk) < lowest:
            raise Refused("a chunk is not in the disk")
        answer: Compared | Fetched | bool
        match request:
            case Compare():
                answer = _compare(secondaries, replica, reader, request)
            case Fetch():
                answer = Fetched(_read(reader, request.chunk).get(request.seal), token)
            case Mark(chunk, verdict):
                own = {} if chunk == ANY_CHUNK else judge(_read(reader, chunk), {}, (), ())
                record(mirror.local.layers, chunk, verdict | {seal: it for seal, it in own.items() if it})
                answer = True
            case Rewrite():
                if answer := request.token == token:
                    with mirror.local.layers.lock:
                        reader.rewrite(request.chunk, request.seal, request.blocks)
                        if request.new_checksum:
                            Checksums(mirror.local.layers).forget(request.seal, request.chunk)
                    note_repair(disks, mirror.local.folder)
        reader.check()
    return _pack(answer)


def _compare(secondaries: Secondaries, replica: str, reader: DriveReader, request: Compare) -> Compared:
    local, until_s, answer = reader.mirror.local, monotonic() + ANSWER_S, Compared(request.end)
    answer.marked.update(marked_chunks(local.layers.chain.damage, request.first, request.end))
    for chunk in range(request.first, min(request.end, local.chunks)):
        if not local.layers.present[chunk]:
            continue
        found, wanted = _read(reader, chunk), request.present.get(chunk, {})
        masks = {seal: it.present & wanted[seal] for seal, it in found.items() if seal in wanted}
        answer.common[chunk] = {seal: (mask, found[seal].digest(mask)) for seal, mask in masks.items()}
        if damaged := [seal for seal, it in found.items() if it.is_damaged]:
            answer.damaged[chunk] = damaged
        if monotonic() >= until_s or secondaries.locks.is_wanted(replica):
            return msgspec.structs.replace(answer, end=chunk + 1)
    return answer


def _read(reader: DriveReader, chunk: int) -> dict[str, Reading]:
    local = reader.mirror.local
    found = reader.read(chunk) if chunk < local.chunks else {}  # the disk may have grown without its replica
    if any((local.folder / mark).exists() for mark in (PARTIAL, FENCED)):
        found.pop(HEAD, None)
    return found
