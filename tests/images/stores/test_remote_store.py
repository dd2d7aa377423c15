"""A host's store used by others: the port's scenarios, TLS, and what happens when the host fails."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from threading import Thread

import pytest
from conformance_store import SCENARIOS, Scenario

from lucos.cluster.pki import create_authority, issue_certificate
from lucos.images.blobs import Blobs, BlobSettings
from lucos.images.stores import ChunkStore, FileStore, StoreAway, StoreFailed
from lucos.images.stores.chunk_server import ChunkServer, store_handlers
from lucos.images.stores.remote import RemoteStore
from lucos.images.stores.wire import Certificates, Timeouts

TIMEOUTS = Timeouts(connect_s=1.0, stalled_s=0.5)


class RemoteDriver:
    """One server, of which each client is another host."""

    def __init__(self, folder: Path, certificates: Certificates | None) -> None:
        self._certificates = certificates
        self._closing = ExitStack()
        self.store = FileStore(folder)
        self._closing.callback(self.store.close)
        self.server = ChunkServer("127.0.0.1", 0, store_handlers(self.store), certificates)
        self._closing.callback(self.server.close)

    def connect(self) -> ChunkStore:
        store = RemoteStore("127.0.0.1", self.server.port, self._certificates, TIMEOUTS)
        self._closing.callback(store.close)
        return store

    def close(self) -> None:
        self._closing.close()


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("pki")
    for luc in ("ours", "theirs"):
        create_authority(folder / luc)
        issue_certificate(folder / luc, "host", ["127.0.0.1"])
    return folder


def certificates(folder: Path) -> Certificates:
    return Certificates(*(folder / name for name in ("ca.pem", "host.pem", "host.key")))


@pytest.fixture(params=["plain", "tls"])
def driver(request: pytest.FixtureRequest, tmp_path: Path, pki: Path) -> Iterator[RemoteDriver]:
    made = RemoteDriver(tmp_path / "store", certificates(pki / "ours") if request.param == "tls" else None)
    yield made
    made.close()


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_conformance(driver: RemoteDriver, scenario: Scenario) -> None:
    scenario(driver)


def test_errors_of_the_host_arrive_and_the_connection_goes_on(driver: RemoteDriver) -> None:
    store = driver.connect()
    with pytest.raises(StoreFailed, match="cannot be the key"):
        store.put([("good", b"x" * 100_000), ("../bad", b"x" * 100_000), ("good/too", b"x" * 100_000)])
    assert store.create("name", b"x")


@pytest.mark.parametrize("tls", [False, True])
def test_a_server_ends_though_clients_are_there(tls: bool, tmp_path: Path, pki: Path) -> None:
    """Guests wait for their disks until a service that is started again has ended."""
    mine = certificates(pki / "ours") if tls else None
    with closing(FileStore(tmp_path)) as files:
        server = ChunkServer("127.0.0.1", 0, store_handlers(files), mine)
        with (
            closing(RemoteStore("127.0.0.1", server.port, mine, TIMEOUTS)) as idle,
            socket.create_connection(("127.0.0.1", server.port)),  # it says nothing at all
        ):
            idle.put([("object", b"data")])
            ending = Thread(target=server.close, daemon=True)
            ending.start()
            ending.join(20.0)
            assert not ending.is_alive()


def test_only_hosts_of_the_cluster_are_served(tmp_path: Path, pki: Path) -> None:
    made = RemoteDriver(tmp_path / "store", certificates(pki / "ours"))
    for other in (certificates(pki / "theirs"), None):
        stranger = RemoteStore("127.0.0.1", made.server.port, other, TIMEOUTS)
        with pytest.raises(StoreFailed):
            stranger.get("object")
        stranger.close()
    made.close()


def test_a_host_that_came_back_is_found_again(tmp_path: Path) -> None:
    files = FileStore(tmp_path)
    files.put([("object", b"data")])
    server = ChunkServer("127.0.0.1", 0, store_handlers(files))
    store = RemoteStore("127.0.0.1", server.port, timeouts=TIMEOUTS)
    assert store.get("object") == b"data"
    server.close()
    with pytest.raises(StoreFailed, match=f"luc://127.0.0.1:{server.port}: Connection refused"):
        store.get("object")
    server = ChunkServer("127.0.0.1", server.port, store_handlers(files))
    assert store.get("object") == b"data"
    assert store.create("name", b"")
    store.close()
    server.close()
    files.close()


def test_a_host_killed_in_the_middle_is_told_at_once(tmp_path: Path) -> None:
    program = """if True:
        import os, signal, sys
        from pathlib import Path
        from lucos.images.stores.chunk_server import ChunkServer, store_handlers
        from lucos.images.stores import FileStore
        from lucos.images.stores.wire import Connection

        def half(connection, file, offset, size_bytes):
            connection._sock.sendall(bytes(26) + b"\\x09" + bytes(4))
            os.kill(os.getpid(), signal.SIGKILL)

        Connection.send_file = half
        print(ChunkServer("127.0.0.1", 0, store_handlers(FileStore(Path(sys.argv[1])))).port, flush=True)
        signal.pause()
    """
    command = [sys.executable, "-c", program, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as host:
        assert host.stdout is not None
        store = RemoteStore("127.0.0.1", int(host.stdout.readline()), timeouts=TIMEOUTS)
        store.put([("object", b"some data")])
        with pytest.raises(StoreFailed):
            store.get("object")
        store.close()
        host.kill()


def test_a_host_that_says_nothing_is_given_up_and_a_slow_one_is_not() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        store = RemoteStore(*silent.getsockname(), timeouts=TIMEOUTS)
        with pytest.raises(StoreFailed, match="timed out"):
            store.get("object")

        def answer_late() -> None:
            silent.accept()[0].close()
            client, _ = silent.accept()
            with client:
                client.recv(1000)
                time.sleep(TIMEOUTS.stalled_s / 2)
                client.sendall(bytes(26) + b"\x04data")

        thread = Thread(target=answer_late)
        thread.start()
        assert store.get("object") == b"data"
        thread.join()
        store.close()


def test_a_store_that_hangs_is_found_out_by_small_questions() -> None:
    """Its kernel takes what is sent. What is large, and may take long to write, has more time."""
    with socket.create_server(("127.0.0.1", 0)) as hung:
        store = RemoteStore(*hung.getsockname(), timeouts=Timeouts(answer_s=0.1, stalled_s=3600.0))
        for question in (partial(store.get, "object"), partial(store.has, ["object"])):
            with pytest.raises(StoreAway, match="timed out"):
                question()
        store.close()


def test_a_corrupt_chunk_comes_from_another_host(tmp_path: Path) -> None:
    hosts = [RemoteDriver(tmp_path / name, None) for name in "ab"]
    blobs = Blobs([host.connect() for host in hosts], BlobSettings(replicas=2))
    data = bytes(range(256)) * 1024
    blob = blobs.create(chunk_bytes=64 * 1024)
    number = blobs.write(blob, 0, data)
    for path in (tmp_path / "a" / "chunks").rglob("*"):
        if path.is_file():
            path.write_bytes(path.read_bytes()[::-1])
    assert blobs.read(blob, number, 0, len(data)) == data
    for host in hosts:
        host.close()
