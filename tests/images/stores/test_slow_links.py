"""Transfers to real chunk servers, over links that `tc` slows down and cuts."""

from __future__ import annotations

import os
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from threading import Timer
from types import SimpleNamespace

import pytest

from hostnet.namespaces import ip, machine, within
from lucos.common.connections import tcp_info
from lucos.disks.replicas import protocol
from lucos.disks.replicas.link import Link as ReplicaLink
from lucos.disks.replicas.protocol import Opened, RemoteReplica
from lucos.images.blobs import Blobs, BlobSettings
from lucos.images.formats import DiskFile, export_disk
from lucos.images.stores import FileStore, outages
from lucos.images.stores.chunk_server import ChunkServer, store_handlers
from lucos.images.stores.remote import RemoteStore
from lucos.images.stores.wire import Certificates, Connection, Dialler, Timeouts
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.storage.library import Library

pytestmark = pytest.mark.lab

MIB = 2**20
SERVER = "10.9.0.2"
BRIEF = Timeouts(connect_s=0.5, dead_s=0.5)


class Link:
    """This thread and a storage host, with a switch between them: a sender's own queue would drop nothing."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self._stack, self._folder = stack, folder
        switch = stack.enter_context(subprocess.Popen(["unshare", "--net", "sleep", "infinity"]))
        stack.callback(switch.kill)
        here = os.readlink("/proc/self/ns/net")
        wait_until(lambda: os.readlink(f"/proc/{switch.pid}/ns/net") != here, 60.0, "a namespace")
        self._switch = switch.pid
        with within(switch.pid):
            client, self._server = machine(stack, "p1", "10.9.0.1/24"), machine(stack, "p2", f"{SERVER}/24")
            ip("link add lan up type bridge\nlink set p1 master lan\nlink set p2 master lan\n")
            for port in ("p1", "p2"):
                self._tc(f"qdisc add dev {port} root handle 1: htb default 1")
        stack.enter_context(within(client))

    def shape(self, mbit: int, queue: str = "150k") -> None:
        for port in ("p1", "p2"):
            self._tc(f"class replace dev {port} parent 1: classid 1:1 htb rate {mbit}mbit quantum 1514")
            self._tc(f"qdisc replace dev {port} parent 1:1 bfifo limit {queue}")

    def cut(self) -> None:
        self.shape(1, queue="1")

    def listen(self) -> socket.socket:
        with within(self._server):
            return self._stack.enter_context(socket.create_server((SERVER, 0)))

    def store(self, name: str, timeouts: Timeouts) -> RemoteStore:
        files = self._stack.enter_context(closing(FileStore(self._folder / name)))
        tls = certificates(self._folder)
        with within(self._server):
            server = self._stack.enter_context(closing(ChunkServer(SERVER, 0, store_handlers(files), tls)))
        return self._stack.enter_context(closing(RemoteStore(SERVER, server.port, tls, timeouts)))

    def library(self, timeouts: Timeouts) -> Library:
        stores = [self.store(name, timeouts) for name in "xy"]
        blobs = Blobs(stores, BlobSettings(replicas=2), FileStore(self._folder / "records"))
        return self._stack.enter_context(closing(Library(self._folder / "state", blobs)))

    def _tc(self, command: str) -> None:
        subprocess.run(["nsenter", f"--net=/proc/{self._switch}/ns/net", "tc", *command.split()], check=True)


def certificates(folder: Path) -> Certificates:
    pem, key = folder / "host.pem", folder / "host.key"
    if not pem.exists():
        command = (
            f"openssl req -x509 -newkey ed25519 -nodes -subj /CN=host -addext subjectAltName=IP:{SERVER}"
        )
        subprocess.run([*command.split(), "-out", pem, "-keyout", key], check=True, capture_output=True)
    return Certificates(pem, pem, key)


@pytest.fixture
def link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Link]:
    monkeypatch.setattr(outages, "OUTAGE_S", 240.0)
    with ExitStack() as stack:
        yield Link(stack, tmp_path)


def test_a_write_may_last_longer_than_its_timeout(link: Link) -> None:
    link.shape(4, queue="4m")
    store = link.store("x", Timeouts(stalled_s=2.0, dead_s=60.0))
    store.put([("large", os.urandom(2 * MIB))])
    assert [*store.list()] == [("large", 2 * MIB)]


def test_a_replica_waits_for_a_handshake_as_for_any_answer(link: Link, tmp_path: Path) -> None:
    tls, listener = certificates(tmp_path), link.listen()

    def greet() -> None:
        tls.load(ssl.Purpose.CLIENT_AUTH).wrap_socket(listener.accept()[0], server_side=True).close()

    (late := Timer(3 * BRIEF.connect_s, greet)).start()
    with (
        closing(Dialler(*listener.getsockname(), tls, BRIEF)) as dialler,
        closing(RemoteReplica(dialler, "any").connect()) as connection,
    ):
        late.join()
        assert connection.sock.version() == "TLSv1.3"


def test_a_resync_outlasts_lost_packets_but_not_a_dead_host(link: Link, monkeypatch) -> None:
    """A queue of 1 KiB passes the kernel's probes, and drops each full packet."""
    monkeypatch.setattr(protocol, "DEAD_S", 2.0)
    listener = link.listen()
    dialler = Dialler(*listener.getsockname(), None, BRIEF)
    monkeypatch.setattr(RemoteReplica, "open", lambda *_: Opened(b""))
    with (
        closing(dialler),
        closing(session := ReplicaLink(RemoteReplica(dialler, "any"), SimpleNamespace(session="1"))),
        closing(copying := session.borrow()),
        listener.accept()[0],
        listener.accept()[0] as far,
    ):
        link.shape(1000, queue="1k")
        copying.sock.sendall(bytes(4096))
        wait_until(lambda: tcp_info(copying.sock).last_ack_recv_ms > 3000, PATIENCE_S, "the silence")
        session.keep_alive()
        assert copying.is_connected()
        link.shape(1000)
        assert Connection(far, PATIENCE_S).read(4096) == bytes(4096)
        link.cut()
        with pytest.raises(ConnectionError, match="does not answer"):
            wait_until(session.keep_alive, PATIENCE_S, "the host's death")


@pytest.mark.parametrize(
    ("mbit", "queue", "size_mib", "outage_s", "timeouts"),
    [
        (1000, "4m", 12, 0.0, BRIEF),
        pytest.param(4, "150k", 20, 30.0, Timeouts(), marks=pytest.mark.slow, id="congested"),
        pytest.param(4, "4m", 20, 30.0, Timeouts(), marks=pytest.mark.slow, id="bloated"),
        pytest.param(10, "150k", 20, 200.0, Timeouts(), marks=pytest.mark.slow, id="minutes"),
    ],
)
def test_import_and_export_ride_out_an_outage(
    link: Link, tmp_path: Path, mbit: int, queue: str, size_mib: int, outage_s: float, timeouts: Timeouts
) -> None:
    images, data = link.library(timeouts), os.urandom(size_mib * MIB)
    (tmp_path / "in").write_bytes(data)
    link.shape(mbit, queue)
    repairs: list[Timer] = []

    def interrupted():
        """Cuts the link half way, and repairs it `outage_s` after the transfer has said why it waits."""
        repair, cut = Timer(outage_s, link.shape, (mbit, queue)), []
        repair.daemon = True
        repairs.append(repair)

        def progress(step: str, done_bytes: int, _total_bytes: int) -> None:
            if done_bytes >= len(data) / 3 and not cut:
                cut.append(link.cut())
            elif cut and "retrying" in step and SERVER in step and not repair.ident:
                repair.start()

        return progress

    images.add(
        "disk", [DiskFile(tmp_path / "in", "raw", len(data))], codec="none", note="", progress=interrupted()
    )
    export_disk(images.open("disk"), tmp_path / "out.raw", progress=interrupted())
    assert (tmp_path / "out.raw").read_bytes() == data
    for repair in repairs:
        repair.join()  # raises unless it has started


def test_pieces_grow_on_a_fast_link_and_shrink_on_a_slow_one(monkeypatch):
    pieces = []
    for offset, size_bytes in outages.paced([(0, 14 << 20)], 4 << 20):
        pieces.append((offset >> 20, size_bytes >> 20))
        monkeypatch.setattr(outages, "PIECE_S", 3600.0 if len(pieces) < 4 else -1.0)
    assert pieces == [(0, 1), (1, 2), (3, 4), (7, 4), (11, 1), (12, 1), (13, 1)]
