"""The host with the image store loses power: VMs on other hosts keep running, restart and migrate."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from threading import Event, Thread

import msgspec
import pytest

from lucos.actors.disks import ImageTask, Verb
from lucos.common.errors import OperationFailed, Refused
from lucos.disks.nbd import protocol as wire
from lucos.disks.service import control
from lucos.hypervisors.disk_client import Disks
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.stores import FileStore
from lucos.lab.processes import wait_until
from lucos.model.vm.volume import Token
from lucos.storage import protocol
from lucos.storage.daemon import ServiceSettings, serve
from lucos.storage.workers.fork_server import ForkServer
from support.images.nbd_client import Client
from support.ports import free_port

CHUNK = 64 * 1024
DATA = b"\1" * CHUNK + b"\2" * CHUNK + bytes(CHUNK) + b"\3" * CHUNK
HOSTS = {"h1": "127.0.0.1", "h2": "127.0.0.2", "h3": "127.0.0.3"}


class Servers:
    """Three disk services. Only that of h1, which offers its store, is a process of its own."""

    def __init__(self, folder: Path, forks: ForkServer) -> None:
        self.forks = forks
        self.port = free_port()
        self.folder = folder
        self.settings = {
            node: ServiceSettings(
                node=node,
                folder=folder / node / "guests",
                socket=folder / node / "disks.sock",
                listen=address,
                port=self.port,
                stores=(f"luc://{HOSTS['h1']}:{self.port}",),
                offered=folder / "h1" / "store" if node == "h1" else None,
            )
            for node, address in HOSTS.items()
        }
        self.disks = {node: Disks(each.folder, self.port) for node, each in self.settings.items()}
        self.start_store()
        self.wait(lambda: control.answers(self.settings["h1"].folder), "h1 answering")
        self.start_hosts()
        self.back("h2", "h3")

    def start_hosts(self) -> None:
        self.ended = Event()
        self.threads = [
            Thread(target=serve, args=(self.settings[h], self.ended, 0, self.forks)) for h in ("h2", "h3")
        ]
        for thread in self.threads:
            thread.start()
        for node in ("h2", "h3"):
            self.wait(lambda node=node: control.answers(self.settings[node].folder), f"{node} answering")

    def stop_hosts(self) -> None:
        self.ended.set()
        for thread in self.threads:
            thread.join(20)

    def start_store(self) -> None:
        self.settings["h1"].folder.mkdir(parents=True, exist_ok=True)
        self.store = subprocess.Popen(self.settings["h1"].command())

    def cut(self) -> None:
        self.store.kill()
        self.store.wait(600)

    def wait(self, condition: object, what: str) -> None:
        assert callable(condition)
        wait_until(condition, 30.0, what)

    def copies(self, node: str) -> int:
        """The number of versions of which a host has a complete copy."""
        return len(list((self.folder / node / "copies" / "whole").glob("*")))

    def hold(self, *images: str) -> None:
        for node in ("h2", "h3"):
            control.ask(self.settings[node].folder, protocol.Hold(images))
            self.wait(lambda node=node: self.copies(node) >= len(images), f"copies on {node}")

    def read(self, node: str, disk: str) -> bytes:
        with Client(str(self.settings[node].socket)) as guest:
            size_bytes = guest.choose(disk)
            answer = guest.ask(wire.READ, 0, size_bytes)
            assert answer.error == 0
            return answer.data

    def write(self, node: str, disk: str, data: bytes) -> None:
        with Client(str(self.settings[node].socket)) as guest:
            guest.choose(disk)
            assert guest.ask(wire.WRITE, 0, len(data), data).error == 0

    def send(self, disk: str, node: str, to: str) -> None:
        """What a migration begins with."""
        address = f"{HOSTS[to]}:{self.port}"
        control.ask(self.settings[node].folder, protocol.Send(disk=disk, address=address))

    def checkpoint(self, node: str, disk: str, vm: str) -> int:
        self.disks[node].ask(protocol.Prepare(disk, vm, "debian"))
        self.disks[node].ask(protocol.Mark(disk, ""))
        return self.disks[node].ask(protocol.Kept(disk))

    def kept(self, node: str, disk: str, vm: str) -> bool:
        """Whether a checkpoint could be made."""
        with suppress(OperationFailed):
            return bool(self.checkpoint(node, disk, vm))
        return False

    def back(self, *nodes: str) -> None:
        """Wait until these hosts reach the store again."""

        def reached() -> bool:
            with suppress(OperationFailed):
                return all(self.disks[node].ask(protocol.LookUp(["debian"])) for node in nodes)
            return False

        self.wait(reached, "the store")

    def names(self, node: str) -> list[str]:
        """The disks that a host serves to its guests."""
        return [
            each.disk
            for each in self.disks[node].ask(protocol.ListDisks({}))[0]
            if each.served and not each.left
        ]

    def close(self) -> None:
        self.stop_hosts()
        self.cut()


@pytest.fixture(scope="module")
def forks() -> Iterator[ForkServer]:
    with closing(ForkServer()) as server:
        server.load()
        yield server


@pytest.fixture
def servers(forks: ForkServer, tmp_path: Path) -> Iterator[Servers]:
    """h1 has an image from before the cluster was created."""
    with closing(Blobs([FileStore(tmp_path / "h1" / "store")])) as blobs, blobs.protecting():
        chunks = [(at // CHUNK, DATA[at : at + CHUNK]) for at in range(0, len(DATA), CHUNK)]
        Catalogue(blobs).add("debian", blobs.create(len(DATA), chunk_bytes=CHUNK, chunks=chunks))
    servers = Servers(tmp_path, forks)
    yield servers
    servers.close()


def test_vms_start_again_without_the_store_and_it_hears_of_them_later(servers: Servers) -> None:
    h2, h3 = servers.disks["h2"], servers.disks["h3"]
    servers.disks["h1"].attach(protocol.Attach("a1", "debian", "shop.web"))
    assert servers.checkpoint("h1", "a1", "shop.web") == 2
    h2.attach(protocol.Attach("b1", "debian", "shop.db"))
    servers.hold("debian")
    servers.cut()
    # One that runs elsewhere reads what it never read before; that of h1 starts again.
    assert servers.read("h2", "b1") == DATA
    h2.attach(protocol.Attach("a2", "debian", "shop.web"))
    assert servers.read("h2", "a2") == DATA
    servers.write("h2", "a2", b"\7" * CHUNK)
    with pytest.raises(OperationFailed, match="Connection refused"):
        servers.checkpoint("h2", "a2", "shop.web")
    with pytest.raises(OperationFailed, match="no copy of image other"):
        h2.attach(protocol.Attach("c1", "other", "shop.cache"))
    # Both move on, and one ends.
    for disk in ("a2", "b1"):
        servers.send(disk, "h2", "h3")
        h3.ask(protocol.Take(disk))
        servers.wait(lambda disk=disk: disk not in servers.names("h2"), "the disk leaving h2")
    h3.ask(protocol.End(disk="b1", vm="shop.db"))
    assert servers.read("h3", "a2") == b"\7" * CHUNK + DATA[CHUNK:]

    servers.start_store()
    servers.wait(lambda: control.answers(servers.settings["h1"].folder), "h1 answering")
    store = FileStore(servers.folder / "h1" / "store")
    servers.wait(lambda: servers.kept("h3", "a2", "shop.web"), "a checkpoint")
    with closing(Blobs([store])) as blobs:
        collect(blobs)
        debian, web = (Catalogue(blobs).get(name) for name in ("debian", "shop.web"))
        assert blobs.latest(debian.blob).number == 1
        assert blobs.latest(web.blob).number == 4  # its new life, then this checkpoint
        assert blobs.open(web.blob).read(0, len(DATA)) == b"\7" * CHUNK + DATA[CHUNK:]
    assert servers.read("h3", "a2") == b"\7" * CHUNK + DATA[CHUNK:]


def test_a_guest_waits_for_a_store_that_is_started_again(servers: Servers) -> None:
    """As when its host is upgraded, before others have copies."""
    servers.disks["h2"].attach(protocol.Attach("b1", "debian", "shop.db"))
    servers.cut()
    read: list[bytes] = []
    guest = Thread(target=lambda: read.append(servers.read("h2", "b1")))
    guest.start()
    servers.start_store()
    guest.join(30.0)
    assert read == [DATA]


def test_a_disk_that_a_crash_left_is_served_when_the_store_is_back(servers: Servers) -> None:
    """Only the store knows whether a commit that was under way was published."""
    servers.disks["h2"].attach(protocol.Attach("b1", "debian", "shop.db"))
    servers.write("h2", "b1", b"\7" * CHUNK)
    servers.stop_hosts()
    state = servers.settings["h2"].folder / "b1" / "state.json"
    before = msgspec.json.decode(state.read_bytes())
    state.write_bytes(msgspec.json.encode({**before, "boot": "an earlier one"}))
    servers.cut()
    servers.start_hosts()
    assert servers.names("h2") == []
    servers.start_store()
    servers.wait(lambda: servers.names("h2") == ["b1"], "the disk")
    assert servers.read("h2", "b1") == b"\7" * CHUNK + DATA[CHUNK:]


def test_a_vm_starts_again_from_its_checkpoint(servers: Servers) -> None:
    """It was made on the host that is lost, and kept there."""
    servers.disks["h1"].attach(protocol.Attach("a1", "debian", "shop.web"))
    servers.write("h1", "a1", b"\7" * CHUNK)
    checkpoint = f"shop.web@{servers.checkpoint('h1', 'a1', 'shop.web')}"
    servers.hold("debian", checkpoint)
    servers.cut()
    servers.disks["h3"].attach(protocol.Attach("a2", checkpoint, "shop.web"))
    assert servers.read("h3", "a2") == b"\7" * CHUNK + DATA[CHUNK:]


def test_a_stale_disk_that_began_without_the_store_never_takes_over_from_a_later_one(
    servers: Servers,
) -> None:
    h2, h3 = servers.disks["h2"], servers.disks["h3"]
    stale, live = (Token("0" * 12, epoch).name(0) for epoch in (1, 2))
    servers.hold("debian")
    servers.cut()
    h2.attach(protocol.Attach(stale, "debian", "shop.db"))
    h2.attach(protocol.Attach("fresh", "debian", "shop.web", fresh=True))
    h2.ask(protocol.End(disk="fresh"))
    assert [(each.disk, each.untold) for each in h2.ask(protocol.ListDisks({}))[0]] == [(stale, True)]
    servers.write("h2", stale, b"\7" * CHUNK)
    servers.start_store()
    servers.back("h2", "h3")
    h3.attach(protocol.Attach(live, "debian", "shop.db", again=True, force=True))
    servers.write("h3", live, b"\10" * CHUNK)
    with pytest.raises(Refused, match="began again elsewhere"):
        servers.checkpoint("h2", stale, "shop.db")
    h2.ask(protocol.End(disk=stale))
    assert h2.ask(protocol.Store(disk=stale, image="shop.db")) == 0
    assert h2.ask(protocol.Store(disk=stale, image="1+aside"))
    h3.ask(protocol.End(disk=live))
    version = h3.ask(protocol.Store(disk=live, image="shop.db"))
    found = h2.ask(protocol.LookUp(["shop.db"]))[0]["shop.db"]
    assert (found.version, found.writer, found.open) == (version, live, False)
    assert h2.ask(protocol.Change(ImageTask(Verb.PUBLISH, source="shop.db"))) == (0, ("shop-db",))
    for image, byte in (("shop-db", b"\10"), ("1+aside", b"\7")):
        h2.attach(protocol.Attach(image[0], image, "shop.other"))
        assert servers.read("h2", image[0])[:1] == byte
    servers.wait(lambda: not [*servers.settings["h2"].folder.glob("fresh*")], "the end of the fresh disk")


def test_no_vm_begins_with_older_data_because_the_store_is_unreachable(servers: Servers) -> None:
    h2, h3 = servers.disks["h2"], servers.disks["h3"]
    for disk, vm in (("a", "shop.db"), ("b", "shop.web")):
        h2.attach(protocol.Attach(disk, "debian", vm))
        servers.write("h2", disk, b"\7" * CHUNK if disk == "a" else b"\6" * CHUNK)
        h2.ask(protocol.End(disk=disk))
    version, _ = (
        h2.ask(protocol.Store(disk="a", image="shop.db")),
        h2.ask(protocol.Store(disk="b", image="shop.web")),
    )
    servers.hold("debian", "shop.db")
    servers.wait(lambda: servers.copies("h2") == 3, "a copy of the base of shop.web")
    servers.cut()
    with pytest.raises(OperationFailed):
        h3.ask(protocol.LookUp(["shop.db"]))
    for vm, least in (("shop.web", 0), ("shop.web", 2), ("shop.db", 0), ("shop.db", version + 1)):
        with pytest.raises(OperationFailed):
            h3.attach(protocol.Attach("c", "debian", vm, again=True, least=least))
    assert h3.ask(protocol.ListDisks({}))[0] == ()
    h3.attach(protocol.Attach("c", "debian", "shop.db", again=True, least=version))
    assert servers.read("h3", "c")[:1] == b"\7"
    h3.attach(protocol.Attach("d", "debian", "shop.web", again=True, force=True))
    assert servers.read("h3", "d") == DATA
    h2.attach(protocol.Attach("e", "debian", "shop.web", again=True, former="b"))
    assert servers.read("h2", "e")[:1] == b"\6"
