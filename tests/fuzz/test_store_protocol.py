"""Requests to the disk service and answers of one, damaged in every way."""

from __future__ import annotations

import logging
import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from random import Random

import msgspec
import pytest
from anything import TEXTS, any_of
from seeded import damaged, seeded

from lucos.disks.guest.folders import Label
from lucos.disks.migration.disk_transfer import Expected, Frozen, disk_handlers
from lucos.disks.replicas.protocol import Probe, Promotion
from lucos.images.peers import Peers
from lucos.images.peers.messages import Ask, Read
from lucos.images.stores import FileStore, StoreFailed
from lucos.images.stores.base import NoObject
from lucos.images.stores.chunk_server import ChunkServer, store_handlers
from lucos.images.stores.remote import RemoteStore
from lucos.images.stores.requests import DISK_NAME
from lucos.images.stores.wire import Connection, Op

LOCALHOST = "127.0.0.1"
KEYS = (*TEXTS, "chunks/ab/cd", "blobs/0123456789abcdef/00000001", "chunks/", "..", "0b1c-2d")


class Disks:
    """A `StorageHost` that believes only in names of disks."""

    def expect(self, disk: str, expected: Expected) -> None:
        assert DISK_NAME.fullmatch(disk)

    def cancel(self, disk: str, meeting: str) -> None:
        assert DISK_NAME.fullmatch(disk)

    def read(self, disk: str, offset: int, size_bytes: int) -> bytes:
        assert DISK_NAME.fullmatch(disk)
        return b"data"

    def freeze(self, disk: str, brief: bool, replica: str) -> Frozen:
        raise StoreFailed(f"no disk {disk}")

    def release(self, disk: str, *_: object) -> None:
        assert DISK_NAME.fullmatch(disk)

    thaw = lend = read_layers = read_bitmaps = release

    def rename(self, former: str, disk: str, label: Label) -> dict[str, bytes]:
        assert DISK_NAME.fullmatch(former)
        assert DISK_NAME.fullmatch(disk)
        return {}

    def probe(self, replica: str, request: Probe | Promotion) -> None:
        assert DISK_NAME.fullmatch(request.disk or "none")

    promote = probe


class Complaints(logging.Handler):
    """Tracebacks: what the server did not expect."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.told: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.told.append(logging.Formatter().format(record))


class Server:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        with ExitStack() as stack:
            store = stack.enter_context(closing(FileStore(folder / "store")))
            peers = stack.enter_context(closing(Peers("h1")))
            handlers = {**store_handlers(store), **disk_handlers(Disks(), Disks()), **peers.handlers}
            self.port = stack.enter_context(closing(ChunkServer(LOCALHOST, 0, handlers))).port
            self.good = stack.enter_context(closing(RemoteStore(LOCALHOST, self.port)))
            self.complaints = Complaints()
            log = logging.getLogger("lucos.images.stores.chunk_server")
            log.addHandler(self.complaints)
            stack.callback(log.removeHandler, self.complaints)
            self.close = stack.pop_all().close


@pytest.fixture(scope="module", autouse=True)
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with closing(Server(tmp_path_factory.mktemp("host"))) as running:
        Running.server = running
        yield


class Running:
    server: Server


def a_payload(random: Random) -> bytes:
    kind = random.choice((None, Expected, Ask, Read, Probe, Promotion))
    if kind is None:
        return " ".join(random.choices(KEYS, k=3)).encode()
    value = any_of(random, kind)
    with suppress(msgspec.MsgspecError):
        return msgspec.json.encode(value) if kind is Expected else msgspec.msgpack.encode(value)
    return b""


def a_request(random: Random) -> bytes:
    key, payload = random.choice(KEYS).encode(), damaged(random, a_payload(random))
    numbers = [random.choice((0, 0, 1, 4096, 2**32, 2**64 - 1)) for _ in range(2)]
    size = len(payload) if random.random() < 0.95 else random.choice((2**30, 2**63))
    head = struct.pack(">BHQQQ", random.choice([*Op, 0, 255]), len(key), *numbers, size)
    return damaged(random, head) + key + payload if random.random() < 0.2 else head + key + payload


@seeded
def test_requests_do_what_they_may_or_nothing(random: Random) -> None:
    running = Running.server
    requests = b"".join(a_request(random) for _ in range(random.randrange(1, 6)))
    with socket.create_connection((LOCALHOST, running.port), 5.0) as stranger, suppress(OSError):
        stranger.sendall(requests)
        stranger.shutdown(socket.SHUT_WR)
        while stranger.recv(65536):
            pass
    assert running.good.has(["nothing"]) == set()
    assert [path.name for path in running.folder.iterdir()] == ["store"]
    assert running.complaints.told == []


@seeded
def test_answers_are_understood_or_refused(random: Random) -> None:
    answer = struct.pack(">BHQQQ", random.randrange(5), 0, 0, 0, 4) + b"data"
    here, there = socket.socketpair()
    with here, there:
        there.sendall(damaged(random, answer))
        there.shutdown(socket.SHUT_WR)
        connection = object.__new__(Connection)  # a pair of sockets has no TCP to be set
        connection.sock = here
        with suppress(OSError, NoObject, StoreFailed):
            assert isinstance(connection.answer(), bytearray)
