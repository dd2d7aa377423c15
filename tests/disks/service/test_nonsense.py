"""A host of the cluster sends invalid requests to another host's disk service."""

from __future__ import annotations

import socket
import struct
import tracemalloc
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from lucos.disks.migration.disk_transfer import Expected, Frozen, RemoteDisk, disk_handlers
from lucos.images.stores import FileStore, StoreFailed
from lucos.images.stores.chunk_server import ChunkServer, store_handlers
from lucos.images.stores.remote import RemoteStore
from lucos.images.stores.wire import Answer, Connection, Dialler, Frame, Op, Timeouts

MIB = 1024 * 1024
LOCALHOST = "127.0.0.1"
EXPECTED = Expected("h1:7412", 4096)


class Disks:
    """A stub that only records which disks it is asked for."""

    def __init__(self) -> None:
        self.asked: list[str] = []

    def expect(self, disk: str, expected: Expected) -> None:
        self.asked.append(disk)

    def cancel(self, disk: str, meeting: str) -> None:
        self.asked.append(disk)

    def read(self, disk: str, offset: int, size_bytes: int) -> bytes:
        self.asked.append(disk)
        return b""

    def freeze(self, disk: str, brief: bool) -> Frozen:
        raise AssertionError

    def release(self, disk: str) -> None:
        self.asked.append(disk)


class Host:
    def __init__(self, folder: Path) -> None:
        self.disks = Disks()
        self.store = FileStore(folder)
        self.server = ChunkServer(
            LOCALHOST, 0, {**store_handlers(self.store), **disk_handlers(self.disks, self.disks)}
        )

    def connect(self) -> socket.socket:
        return socket.create_connection((LOCALHOST, self.server.port), 5.0)

    def close(self) -> None:
        self.server.close()
        self.store.close()


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    with closing(Host(tmp_path / "store")) as made:
        yield made


def ask(host: Host, op: Op, key: str, payload: bytes) -> None:
    with closing(Connection(host.connect(), 5.0)) as connection:
        connection.send(op, key, payload=payload)
        connection.answer()


def test_names_of_disks_lead_nowhere_else(host: Host) -> None:
    for name in ("../../etc/cron.d/mine", "..", ".", "", "a/b", "a.seed", "a\n", "/a"):
        for op, payload in ((Op.DISK_EXPECT, msgspec.json.encode(EXPECTED)), (Op.DISK_RELEASE, b"")):
            with pytest.raises(OSError):
                ask(host, op, name, payload)
    assert host.disks.asked == []
    ask(host, Op.DISK_EXPECT, "0b1c-2d", msgspec.json.encode(EXPECTED))
    assert host.disks.asked == ["0b1c-2d"]


def test_a_header_takes_no_memory(host: Host) -> None:
    tracemalloc.start()
    try:
        for op in (Op.CREATE, Op.PUT, Op.DISK_EXPECT, Op.PEER_READ):
            with host.connect() as stranger:
                stranger.sendall(struct.pack(">BHQQQ", op, 1, 0, 0, 2**30) + b"a" + bytes(100_000))
        host.server.close()
        assert tracemalloc.get_traced_memory()[1] < 40 * MIB
    finally:
        tracemalloc.stop()
        host.server = ChunkServer(LOCALHOST, 0, {})


def test_large_objects_arrive_whole(host: Host) -> None:
    data = bytes(range(256)) * (24 * MIB // 256) + b"end"
    with closing(RemoteStore(LOCALHOST, host.server.port)) as store:
        assert store.create("large", data)
        assert store.get("large") == data


@pytest.mark.parametrize("answer", [b"x" * 8192, b"{}", b'{"handover":{"blob":"b"}}'])
def test_a_disk_is_taken_over_from_no_host_that_lies(answer: bytes) -> None:
    def lie(connection: Connection, _frame: Frame) -> None:
        connection.send(Answer.OK, payload=answer)

    with closing(ChunkServer(LOCALHOST, 0, {Op.DISK_READ: lie, Op.DISK_FREEZE: lie})) as server:
        dialler = Dialler(LOCALHOST, server.port, None, Timeouts())
        with closing(dialler):
            disk = RemoteDisk(dialler, "a", 4096)
            with pytest.raises(StoreFailed, match="sent an invalid handover"):
                disk.freeze()
            if len(answer) > 4096:
                with pytest.raises(StoreFailed, match="more of a disk"):
                    disk.read_chunk(0, memoryview(bytearray(4096)))


def test_chunks_outside_a_disk_are_not_handed_over() -> None:
    handover = {"blob": "b", "number": 1, "size_bytes": 8192, "chunk_bytes": 4096, "present": []}
    for chunk in (-1, 2, 2**40):
        told = msgspec.json.encode({"handover": {**handover, "modified": [0, chunk]}, "epoch": 1})
        with pytest.raises(msgspec.ValidationError, match="not in the disk"):
            msgspec.json.decode(told, type=Frozen)
