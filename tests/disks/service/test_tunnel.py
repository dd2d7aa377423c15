"""What libvirt and QEMU of two hosts tell each other while a VM moves: through the hosts' disk services."""

from __future__ import annotations

import errno
import os
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread
from unittest.mock import Mock

import pytest

from lucos.cluster.pki import create_authority, issue_certificate
from lucos.common.errors import Unreachable
from lucos.common.frames import read_exactly
from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.migration.disk_transfer import disk_handlers
from lucos.disks.migration.frames import FRAMES, frame
from lucos.disks.migration.memory import Decoder, LinkMeter
from lucos.disks.migration.tunnel import Tunnel
from lucos.disks.nbd.server import NbdServer
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.stores.base import StoreFailed
from lucos.images.stores.chunk_server import ChunkServer, Handler
from lucos.images.stores.wire import Answer, Certificates, Connection, Dialler, Op, Timeouts
from lucos.lab.processes import wait_until
from support.images.memory_store import MemoryStore
from support.ports import free_port

MEMORY_BYTES = 64 * 1024 * 1024
VM = "shop.web1"


class MovingHost:
    """A disk service with its tunnel; the test plays libvirtd and QEMU."""

    def __init__(self, name: str, address: str, folder: Path, blobs: Blobs, closing_: ExitStack) -> None:
        self.folder, authority = folder / name, folder / "pki"
        self.meeting = self.folder / "meeting"
        self.meeting.mkdir(parents=True)
        pair = issue_certificate(authority, name, [address])
        self.certificates = Certificates(authority / "ca.pem", *pair)
        self.handlers: dict[int, Handler] = {}
        server = closing_.enter_context(closing(ChunkServer(address, 0, self.handlers, self.certificates)))
        self.address = f"{address}:{server.port}"
        nbd = closing_.enter_context(closing(NbdServer([], f"unix:{self.folder}/nbd.sock")))
        self.disks = closing_.enter_context(
            closing(GuestDisks(self.folder / "disks", blobs, nbd, self.address, self.dial))
        )
        self.tunnel = Tunnel(
            self.disks, self.folder / "leaving", (self.folder / "libvirt",), lambda: None, self.meeting
        )
        self.handlers.update(disk_handlers(self.disks.outgoing, self.disks.incoming))
        self.handlers.update(self.tunnel.handlers)

    def dial(self, address: str) -> Dialler:
        host, _, port = address.rpartition(":")
        return Dialler(host, int(port), self.certificates, Timeouts(connect_s=2.0, stalled_s=5.0))

    def listen(self, name: str) -> socket.socket:
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(str(self.folder / name))
        listener.listen()
        listener.settimeout(60.0)
        return listener


@pytest.fixture
def address() -> str:
    return "127.0.0.1"


@pytest.fixture
def hosts(address: str) -> Iterator[tuple[MovingHost, MovingHost]]:
    """h1 has the VM's disk `a`; libvirtd of h2 listens nowhere yet."""
    with ExitStack() as stack:
        # The path of a socket has room for 107 bytes, which pytest's own folders need.
        folder = Path(stack.enter_context(TemporaryDirectory()))
        create_authority(folder / "pki")
        blobs = stack.enter_context(closing(Blobs([MemoryStore()])))
        with blobs.protecting():
            Catalogue(blobs).add("base", blobs.create(1024 * 1024))
        pair = [MovingHost(f"h{n}", address, folder, blobs, stack) for n in (1, 2)]
        pair[0].disks.attach(Attach("a", "base", VM))
        yield pair[0], pair[1]


def call(path: str) -> socket.socket:
    caller = socket.socket(socket.AF_UNIX)
    caller.settimeout(60.0)
    caller.connect(path)
    return caller


def read_all(sock: socket.socket) -> bytes:
    with sock.makefile("rb") as came:
        return came.read()


@pytest.mark.parametrize("fault", ["read-only drive", "restarted worker"])
def test_a_destination_that_cannot_take_the_disk_aborts_the_migration(
    hosts: tuple[MovingHost, MovingHost], monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    h1, h2 = hosts
    with h2.listen("libvirt"):
        way = h1.tunnel.open("a", h2.address, VM)
        with (
            call(way.libvirt),
            h2.listen(f"meeting/{Path(way.memory).name}") as qemu,
            call(way.memory) as guest,
            qemu.accept()[0] as incoming,
        ):
            guest.sendall(b"page")
            assert incoming.recv(4) == b"page"
            if fault == "restarted worker":
                h2.disks.discard_incoming("a")
            else:
                monkeypatch.setattr(
                    "tempfile.TemporaryFile", Mock(side_effect=OSError(errno.EROFS, "read-only"))
                )
            assert guest.recv(1) == incoming.recv(1) == b""


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_a_vm_leaves_through_the_disk_services(hosts: tuple[MovingHost, MovingHost]) -> None:
    h1, h2 = hosts
    with h2.listen("libvirt") as libvirtd:
        way = h1.tunnel.open("a", h2.address, VM)
        libvirtd.accept()[0].close()  # somebody looked whether it is there
        with call(way.libvirt) as source:
            destination = libvirtd.accept()[0]
            for speaker, hearer in ((source, destination), (destination, source)):
                speaker.sendall(b"prepare a VM")
                assert hearer.recv(100) == b"prepare a VM"

            memory, answer = os.urandom(MEMORY_BYTES), os.urandom(MEMORY_BYTES // 4)
            with h2.listen(f"meeting/{Path(way.memory).name}") as qemu, call(way.memory) as guest:
                incoming = qemu.accept()[0]

                def send(sock: socket.socket, data: bytes) -> None:
                    sock.sendall(data)
                    sock.shutdown(socket.SHUT_WR)

                for sock, data in ((guest, memory), (incoming, answer)):
                    Thread(target=send, args=(sock, data)).start()
                heard: list[bytes] = []
                listening = Thread(target=lambda: heard.append(read_all(guest)))
                listening.start()
                assert read_all(incoming) == memory
                listening.join()
                assert heard == [answer]
                incoming.close()
        assert destination.recv(100) == b""
        destination.close()
    sockets = Path(way.memory), Path(way.libvirt)
    wait_until(lambda: not any(path.exists() for path in sockets), 10.0, "the end of the way")


def test_streams_arrive_in_order_and_are_compressed_under_a_limit(
    hosts: tuple[MovingHost, MovingHost],
) -> None:
    h1, h2 = hosts
    with ExitStack() as stack:
        stack.enter_context(h2.listen("libvirt"))
        way = h1.tunnel.open("a", h2.address, VM)
        h1.tunnel.limit("a", 2**20)
        throttle = h1.tunnel._uplinks["a"].throttle
        throttle.due_s = charged = Mock(wraps=throttle.due_s)
        qemu = stack.enter_context(h2.listen(f"meeting/{Path(way.memory).name}"))
        guests = [stack.enter_context(call(way.memory)) for _ in range(5)]
        for guest in guests:
            memory = os.urandom(4096) * 512
            Thread(target=guest.sendall, args=(memory,)).start()
            with qemu.accept()[0] as incoming:
                incoming.settimeout(60.0)
                assert read_exactly(incoming.recv_into, len(memory)) == memory
    sent_bytes = sum(it.args[0] for it in charged.call_args_list)
    assert 0 < sent_bytes < 5 * len(memory) * 0.7


@pytest.mark.parametrize("old", ["source", "destination"])
def test_memory_is_not_framed_with_a_host_of_0_4_0(hosts: tuple[MovingHost, MovingHost], old: str) -> None:
    h1, h2 = hosts

    def echo(connection: Connection, _frame: object) -> None:
        connection.send(Answer.OK)
        connection.sock.sendall(connection.read(4))

    if old == "destination":
        h2.handlers.update({Op.LIBVIRT: echo, Op.MEMORY: echo})
    with h2.listen("libvirt"):
        way = h1.tunnel.open("a", h2.address, VM)
    if old == "destination":
        assert not way.framed
        with call(way.memory) as guest:
            guest.sendall(b"page")
            assert guest.recv(100) == b"page"
        return
    with (
        h2.listen(f"meeting/{Path(way.memory).name}") as qemu,
        closing(h1.dial(h2.address).connect()) as source,
    ):
        source.send(Op.MEMORY, "a")
        source.answer()
        source.sock.sendall(b"a whole page")
        with qemu.accept()[0] as incoming:
            assert incoming.recv(100) == b"a whole page"


@pytest.mark.parametrize("piece_bytes", [1, 7, 10_000])
def test_frames_are_decoded_wherever_they_are_split(piece_bytes: int) -> None:
    pages, loaded = [bytes(4096), os.urandom(100), b"x", b"text" * 500], bytearray()
    decoder, stream = Decoder(Mock(sendall=loaded.extend)), memoryview(b"".join(map(frame, pages)))
    for begin in range(0, len(stream), piece_bytes):
        decoder.sendall(stream[begin : begin + piece_bytes])
    assert loaded == b"".join(pages)
    for invalid in (FRAMES.encode(b"no zstd", True), b"\xff" * 5):
        with pytest.raises(ConnectionError):
            Decoder(Mock()).sendall(memoryview(invalid))


def test_only_a_busy_link_lowers_its_measured_rate() -> None:
    meter, rates = LinkMeter(), []
    seconds = [(900, False), (100, True), (100, True), (5, False), (1, True), (300, False)]
    for now_s, (size_bytes, delayed) in enumerate(seconds):
        meter.count(now_s, size_bytes, delayed=delayed)
        rates.append(meter.rate_bytes_s)
    assert rates == [0, 0, 100, 100, 1, 300]


def test_a_vm_with_a_long_name_has_a_way_too(hosts: tuple[MovingHost, MovingHost]) -> None:
    h1, h2 = hosts
    with h2.listen("libvirt"):
        way = h1.tunnel.open("a", h2.address, f"{'x' * 63}.{'y' * 63}")
    assert way.memory.endswith(".libvirt-a")
    with h2.listen(f"meeting/{Path(way.memory).name}") as qemu, call(way.memory) as guest:
        incoming = qemu.accept()[0]
        guest.sendall(b"memory")
        assert incoming.recv(100) == b"memory"
        incoming.close()


def test_only_vms_that_are_expected_get_in(hosts: tuple[MovingHost, MovingHost]) -> None:
    h1, h2 = hosts
    with h2.listen("libvirt"), closing(h1.dial(h2.address).connect()) as connection:
        for op in (Op.LIBVIRT, Op.MEMORY):
            connection.send(op, "b")
            with pytest.raises(StoreFailed, match="no VM with the disk b is expected here"):
                connection.answer()
        with pytest.raises(StoreFailed, match="meeting"):
            h1.disks.outgoing.send("a", h2.address, "../libvirt")
        connection.send(Op.MEMORY, "a")
        with pytest.raises(StoreFailed, match="expected here"):
            connection.answer()
        h1.tunnel.open("a", h2.address, VM)
        h2.disks.incoming.take("a")  # it has arrived
        connection.send(Op.LIBVIRT, "a")
        with pytest.raises(StoreFailed, match="expected here"):
            connection.answer()


def test_hosts_of_another_authority_and_plain_text_are_refused(
    hosts: tuple[MovingHost, MovingHost], tmp_path: Path
) -> None:
    h1, h2 = hosts
    create_authority(tmp_path / "other")
    stranger = Certificates(h1.certificates.ca, *issue_certificate(tmp_path / "other", "h1", ["127.0.0.1"]))
    host, _, port = h2.address.partition(":")

    def enter(certificates: Certificates | None) -> None:
        with closing(Dialler(host, int(port), certificates, Timeouts()).connect()) as connection:
            connection.send(Op.LIBVIRT, "a")
            connection.answer()

    for certificates in (stranger, None):
        with pytest.raises((ssl.SSLError, ConnectionError)):
            enter(certificates)


def test_what_keeps_a_vm_from_leaving_is_named(hosts: tuple[MovingHost, MovingHost]) -> None:
    h1, h2 = hosts
    with pytest.raises(StoreFailed, match=r"libvirtd there cannot be reached at .*: No such file"):
        h1.tunnel.open("a", h2.address, VM)
    port = free_port()
    with pytest.raises(Unreachable, match="refused"):
        h1.tunnel.open("a", f"127.0.0.1:{port}", VM)
