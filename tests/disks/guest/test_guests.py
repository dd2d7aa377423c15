"""Disks of VMs on two hosts that share a store: made, kept, passed on while a guest uses them."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from lucos.actors.disks import ImageTask, LocalDisk, Verb
from lucos.common.errors import OperationFailed, Refused, UnknownObject
from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.guest.image_tasks import ImageTasks
from lucos.disks.guest.inventory import Inventory
from lucos.disks.guest.uploads import Uploads
from lucos.disks.migration.disk_transfer import disk_handlers
from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd.server import NbdServer
from lucos.disks.service import control
from lucos.hypervisors.disk_client import Disks
from lucos.images.blobs import CHUNK_BYTES, Blobs, BlobSettings
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.stores.addresses import open_store
from lucos.images.stores.chunk_server import ChunkServer, Handler
from lucos.images.stores.wire import Dialler, Op, Timeouts
from lucos.lab.processes import wait_until
from lucos.storage import protocol
from lucos.storage.daemon import ServiceSettings
from support.images.memory_store import HookedStore, MemoryStore
from support.images.nbd_client import Client
from support.ports import free_port

CHUNK = 64 * 1024
SIZE = 32 * CHUNK


def dial(address: str) -> Dialler:
    host, _, port = address.rpartition(":")
    return Dialler(host, int(port), None, Timeouts(connect_s=1.0, stalled_s=2.0))


class HostOfDisks:
    """A host's disk service, and QEMU as its guest's disk driver."""

    def __init__(self, folder: Path, blobs: Blobs) -> None:
        self.folder = folder
        self.blobs = blobs
        folder.mkdir()
        self.start()

    def start(self, port: int = 0) -> None:
        self.nbd = NbdServer([], f"unix:{self.folder}/nbd.sock")
        # Its port is known only when it listens, and its handlers when the disks are there.
        self.handlers: dict[int, Handler] = {}
        self.server = ChunkServer("127.0.0.1", port, self.handlers)
        self.address = f"127.0.0.1:{self.server.port}"
        self.disks = GuestDisks(self.folder / "disks", self.blobs, self.nbd, self.address, dial)
        self.handlers.update(disk_handlers(self.disks.outgoing, self.disks.incoming))
        self.store = Uploads(self.disks, self.blobs).store
        self.tasks = ImageTasks(self.blobs, self.disks.replication)
        self.inventory = Inventory(self.folder / "disks", self.disks, self.blobs)

    def stop(self) -> None:
        self.server.close()
        self.disks.close()
        self.nbd.close()

    def restart(self) -> None:
        """At the address that other hosts know."""
        port = self.server.port
        self.stop()
        self.start(port)

    def qemu(self, disk: str, *commands: str) -> str:
        """What qemu-io says; its status tells whether every command did well."""
        orders = [word for command in commands for word in ("-c", command)]
        uri = f"nbd+unix:///{disk}?socket={self.folder}/nbd.sock"
        done = subprocess.run(
            ["qemu-io", "-f", "raw", *orders, uri], capture_output=True, text=True, timeout=30
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def checkpoint(self, disk: str, image: str, note: str = "") -> int:
        self.disks.prepare(disk, image, "base")
        self.disks.mark(disk, note)
        return self.disks.kept(disk)

    def end(self, disk: str, vm: str = "") -> int:
        """Its VM ends, the store gets the disk, and this host drops it. The version; 0 if superseded."""
        self.disks.end(disk, vm, "base")
        found = self.listed().get(disk)
        version = self.store(disk, found.volume) if found else 0
        self.disks.drop(disk)
        return version

    def listed(self) -> dict[str, LocalDisk]:
        return {found.disk: found for found in self.inventory.list()[0]}

    def change(self, verb: Verb, image: str = "", source: str = "", fence: str = "", unless: str = "") -> int:
        return self.tasks.change(ImageTask(verb, image, source, fence, unless))[0]

    def publish(self, source: str) -> tuple[str, ...]:
        return self.tasks.change(ImageTask(Verb.PUBLISH, source=source))[1]

    def write(self, disk: str, byte: int) -> None:
        """Fill its first chunk."""
        with Client(f"{self.folder}/nbd.sock") as guest:
            guest.choose(disk)
            assert guest.ask(wire.WRITE, 0, CHUNK, bytes([byte]) * CHUNK).error == 0

    def read(self, disk: str) -> bytes:
        """All of a small disk."""
        with Client(f"{self.folder}/nbd.sock") as guest:
            size_bytes = guest.choose(disk)
            return guest.ask(wire.READ, 0, size_bytes).data

    def keys(self, prefix: str) -> list[str]:
        return [entry.key for entry in self.blobs.records.list(prefix)]

    def has(self, disk: str, byte: int, chunk: int) -> bool:
        said = self.qemu(disk, f"read -P {byte} {chunk * CHUNK} {CHUNK}")
        return "verification failed" not in said


@pytest.fixture
def blobs() -> Iterator[Blobs]:
    blobs = Blobs([MemoryStore()])
    with blobs.protecting():
        blob = blobs.create(SIZE, chunk_bytes=CHUNK)
        blobs.write(blob, 0, b"\1" * (8 * CHUNK))
        Catalogue(blobs).add("base", blob, about={"ready": "up"})
    yield blobs
    blobs.close()


@pytest.fixture
def hosts(tmp_path: Path, blobs: Blobs) -> Iterator[tuple[HostOfDisks, HostOfDisks]]:
    pair = HostOfDisks(tmp_path / "h1", blobs), HostOfDisks(tmp_path / "h2", blobs)
    yield pair
    for host in pair:
        host.stop()


def test_a_checkpoint_is_an_image(hosts: tuple[HostOfDisks, HostOfDisks], blobs: Blobs) -> None:
    h1, h2 = hosts
    assert h1.disks.attach(Attach("a", "base", "shop.web1")) == {"ready": "up"}
    h1.qemu("a", f"write -P 2 0 {CHUNK}")
    assert h1.checkpoint("a", "shop.web1", "first") == 2
    h1.qemu("a", f"write -P 3 0 {CHUNK}")
    h1.end("a")
    with pytest.raises(UnknownObject):
        h1.checkpoint("a", "shop.web1")
    # Another VM begins as the first was at its checkpoint.
    assert h2.disks.attach(Attach("b", "shop.web1@2", "shop.web1")) == {"ready": "up", "of": "vm"}
    assert h2.has("b", 2, 0)
    assert h2.has("b", 1, 1)
    # A later VM of the same name goes on in its image: the first checkpoint stays.
    h2.qemu("b", f"write -P 4 {CHUNK} {CHUNK}")
    assert h2.checkpoint("b", "shop.web1") == 5
    image = Catalogue(blobs).get("shop.web1")
    assert [blobs.read(image.blob, number, 0, 1) for number in (2, 3)] == [b"\2", b"\3"]
    assert blobs.read(image.blob, 5, CHUNK, 1) == b"\4"


def test_what_only_forgotten_checkpoints_need_is_collected(
    hosts: tuple[HostOfDisks, HostOfDisks], blobs: Blobs
) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", "vm"))
    kept = []
    for byte in (2, 3):
        h1.write("a", byte)
        kept.append(h1.checkpoint("a", "vm"))
    h1.end("a", "vm")
    h2.disks.attach(
        Attach("b", f"vm@{kept[0]}", "vm")
    )  # a version of its own, which goes with the next one forgotten
    h2.write("b", 4)
    kept += [h2.checkpoint("b", "vm"), h2.checkpoint("b", "vm")]
    assert len(set(kept)) == 4, "each has its own, so that any may be forgotten"
    h2.disks.images.forget([f"vm@{number}" for number in (*kept[:2], 99)] + ["gone@1"])
    image = Catalogue(blobs).get("vm").blob
    assert [version.number for version in blobs.log(image)] == [kept[3], kept[2], 1]
    assert h2.disks.images.used_bytes(["vm"]) == {"vm": CHUNK}
    assert h2.disks.images.sizes(["base@1", "none"]) == {"base@1": SIZE}
    chunks = h1.keys("chunks/")
    collect(blobs)
    assert len(chunks) - len(h1.keys("chunks/")) == 2
    assert blobs.read(image, kept[2], 0, 1) == b"\4"
    assert h2.has("b", 4, 0)
    h2.disks.images.forget([f"vm@{kept[-1]}"])  # it is in use
    assert blobs.latest(image).number == kept[-1]


@pytest.mark.parametrize("kept_before", [False, True])
def test_no_former_life_of_a_vm_is_kept_once_it_was_started_again(
    tmp_path: Path, blobs: Blobs, kept_before: bool
) -> None:
    """h1 was cut off from all but the store, and is making a checkpoint; h2 starts the VM again meanwhile.

    It does so before each of the store's calls that the checkpoint takes, in turn.
    """
    store = blobs.records.home
    assert isinstance(store, MemoryStore)
    turn = 0
    began: list[str] = []

    def before(_call: int, _changes: bool) -> float:
        nonlocal turn
        turn -= 1
        if turn == 0:
            h2.disks.attach(Attach(f"{vm}.2", "base", vm))
            began.append(vm)
        return 1.0

    there = Blobs([HookedStore(store, before)])
    with closing(there):
        h1, h2 = HostOfDisks(tmp_path / "h1", there), HostOfDisks(tmp_path / "h2", blobs)
        number = 0
        while len(began) == number:
            number += 1
            vm = f"vm{number}"
            h1.disks.attach(Attach(vm, "base", vm))
            if kept_before:
                h1.checkpoint(vm, vm)
            h1.write(vm, 2)
            turn = number
            with suppress(Refused):
                h1.checkpoint(vm, vm)
            turn = 0
            if len(began) == number:
                image = Catalogue(blobs).get(vm).blob if Catalogue(blobs).has(vm) else ""
                assert not image or blobs.open(image).read(0, 1) == b"\1"
                h2.write(f"{vm}.2", 3)
                h2.checkpoint(f"{vm}.2", vm)
                with pytest.raises(Refused):
                    h1.checkpoint(vm, vm)
                assert blobs.open(Catalogue(blobs).get(vm).blob).read(0, 1) == b"\3"
        assert number > 10
        h1.stop()
        h2.stop()


def test_a_disk_follows_its_vm(hosts: tuple[HostOfDisks, HostOfDisks]) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", "vm"))
    h1.qemu("a", f"write -P 2 0 {CHUNK}")
    h1.disks.outgoing.send("a", h2.address)
    # QEMU looks at the disk before the guest is there, and sees what it is by now.
    assert h2.has("a", 2, 0)
    h1.qemu("a", f"write -P 3 0 {CHUNK}", f"write -P 5 {20 * CHUNK} 512")
    assert h2.has("a", 3, 0)
    assert h2.disks.names() == []
    h2.disks.incoming.take("a")
    assert h2.disks.names() == ["a"]
    assert h2.has("a", 3, 0)
    assert h2.has("a", 1, 7)
    h2.qemu("a", f"read -P 5 {20 * CHUNK} 512", f"write -P 6 {CHUNK} {CHUNK}")
    # All of it is here by the time it can be kept, and the first host has forgotten it.
    assert h2.checkpoint("a", "vm") == 2
    assert "a" not in h1.disks.names()


def test_a_guest_that_writes_has_its_disk(hosts: tuple[HostOfDisks, HostOfDisks]) -> None:
    """The guest's first write takes the disk over without any notice, and the source then refuses writes."""
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", "vm"))
    h1.disks.outgoing.send("a", h2.address)
    h2.qemu("a", f"write -P 7 0 {CHUNK}")
    assert h2.disks.names() == ["a"]
    with pytest.raises(AssertionError):
        h1.qemu("a", f"write -P 8 0 {CHUNK}")
    assert h2.has("a", 7, 0)


def test_the_qemu_that_a_guest_left_has_its_disk_until_it_ends(
    hosts: tuple[HostOfDisks, HostOfDisks],
) -> None:
    """It flushes as it ends, and would wait for a disk that is gone."""
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", "vm"))
    with Client(f"{h1.folder}/nbd.sock") as qemu:
        qemu.choose("a")
        assert qemu.ask(wire.WRITE, 0, CHUNK, b"\2" * CHUNK).error == 0
        h1.disks.outgoing.send("a", h2.address)
        h2.disks.incoming.take("a")
        assert h2.has("a", 2, 0)
        released = Thread(target=h1.disks.outgoing.release, args=("a",))
        released.start()
        released.join(0.2)
        assert released.is_alive()
        assert qemu.ask(wire.FLUSH, 0, 0).error == 0
    released.join(120)
    assert not (h1.folder / "disks" / "a").exists()


def test_a_vm_that_ends_soon_after_it_moved_leaves_nothing_behind(
    hosts: tuple[HostOfDisks, HostOfDisks], blobs: Blobs
) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", "vm"))
    h1.qemu("a", f"write -P 2 0 {CHUNK}")
    h1.disks.outgoing.send("a", h2.address)

    def fail(*_: object) -> None:
        raise OperationFailed("nothing can be copied now")

    read, h1.handlers[Op.DISK_READ] = h1.handlers[Op.DISK_READ], fail
    h2.disks.incoming.take("a")
    h2.disks.end("a")
    with pytest.raises(OperationFailed, match="still on its former host"):
        h2.store("a", "vm")
    assert (h1.folder / "disks" / "a").exists()
    h1.handlers[Op.DISK_READ] = read
    h2.end("a")
    assert blobs.open(Catalogue(blobs).get("vm").blob).read(0, 1) == b"\2"
    wait_until(lambda: not any(any((host.folder / "disks").iterdir()) for host in hosts), 30.0, "the release")


def test_a_migration_that_failed_changes_nothing(hosts: tuple[HostOfDisks, HostOfDisks]) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", "vm"))
    h1.disks.outgoing.send("a", h2.address)
    assert h2.has("a", 1, 0)
    h1.disks.outgoing.keep("a", h2.address)
    h1.qemu("a", f"write -P 2 0 {CHUNK}")
    assert h1.has("a", 2, 0)
    with pytest.raises(AssertionError):
        h2.has("a", 2, 0)
    h1.disks.outgoing.send("a", h2.address)
    h1.disks.outgoing.send("a", h2.address)  # the first try was forgotten
    assert h2.has("a", 2, 0)


@pytest.mark.parametrize("restart", ["never", "during the migration", "after it"])
def test_a_destination_that_missed_the_end_of_a_migration_cannot_take_the_disk(
    hosts: tuple[HostOfDisks, HostOfDisks], restart: str
) -> None:
    """Its memory is older than the disk, as the guest has run on at the source."""
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", "vm"))
    h1.disks.outgoing.send("a", h2.address, "first")
    if restart == "during the migration":
        h1.restart()
    h1.disks.outgoing.keep("a", h2.address, "unheard")
    if restart == "after it":
        h1.restart()
    h1.qemu("a", f"write -P 2 0 {CHUNK}")
    with pytest.raises(OperationFailed, match="the migration was given up"):
        h2.disks.incoming.take("a")
    h1.qemu("a", f"write -P 3 0 {CHUNK}")

    h1.disks.outgoing.send("a", h2.address, "second")
    h2.disks.incoming.take("a")
    assert h2.has("a", 3, 0)


def test_a_service_that_starts_again_serves_what_it_served(hosts: tuple[HostOfDisks, HostOfDisks]) -> None:
    h1, _ = hosts
    h1.disks.attach(Attach("a", "base", "vm"))
    h1.qemu("a", f"write -P 2 0 {CHUNK}")
    h1.stop()
    h1.start()
    assert h1.disks.names() == ["a"]
    assert h1.has("a", 2, 0)


def test_a_seed_is_where_its_guest_is(hosts: tuple[HostOfDisks, HostOfDisks]) -> None:
    """Also when the service starts again, on its way to another host and after it; it takes no writes."""
    h1, h2 = hosts
    files = {"meta-data": '{"instance-id": "shop.web"}', "user-data": "#cloud-config\n"}
    h1.disks.attach(Attach("a", "base", "vm", files))
    h1.stop()
    h1.start()
    seed = h1.read("a.seed")
    h1.disks.outgoing.send("a", h2.address)
    assert h2.read("a.seed") == seed
    h1.disks.outgoing.keep("a", h2.address)
    assert not list((h2.folder / "disks").iterdir())
    h1.disks.outgoing.send("a", h2.address)
    h2.disks.incoming.take("a")
    wait_until(lambda: not list((h1.folder / "disks").iterdir()), 10.0, "the copy of the disk")
    assert h2.read("a.seed") == seed
    with pytest.raises(AssertionError):
        h2.qemu("a.seed", "write 0 512")
    h2.end("a")
    assert not list((h2.folder / "disks").iterdir())


@pytest.mark.parametrize("commits", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_hosts_keep_images_for_each_other(tmp_path: Path, commits: bool) -> None:
    """No storage server: two hosts offer their folders, each chunk is on both, and one may be lost."""
    addresses = "127.0.0.2", "127.0.0.3"
    stores = [f"luc://{address}:{free_port()}" for address in addresses]
    processes, folders = [], []
    for number, store in enumerate(stores, 1):
        address, _, port = store.removeprefix("luc://").partition(":")
        folder = tmp_path / f"h{number}"
        settings = ServiceSettings(
            node=folder.name,
            folder=folder / "guests",
            socket=folder / "disks.sock",
            listen=address,
            port=int(port),
            stores=tuple(stores),
            replicas=2,
            offered=folder / "store",
        )
        settings.folder.mkdir(parents=True)
        folders.append(settings.folder)
        processes.append(subprocess.Popen(settings.command()))
    try:
        for folder in folders:
            wait_until(lambda folder=folder: control.answers(folder), 30.0, f"the service in {folder}")
        blobs = Blobs([open_store(url) for url in stores], BlobSettings(replicas=2))
        with closing(blobs), blobs.protecting():
            blob = blobs.create(SIZE, chunk_bytes=CHUNK)
            blobs.write(blob, 0, b"\1" * (8 * CHUNK))
            Catalogue(blobs).add("base", blob)
        service = Disks(folders[0], 0)
        service.attach(protocol.Attach("a", "base", "vm"))
        service.ask(protocol.Prepare("a", "vm", "base"))
        service.ask(protocol.Mark("a", ""))
        assert service.ask(protocol.Kept("a")) == 2
        processes[1].kill()
        processes[1].wait(600)
        uri = f"nbd+unix:///a?socket={tmp_path}/h1/disks.sock"
        for order in (f"read -P 1 0 {8 * CHUNK}", f"write -P 2 0 {CHUNK}"):
            said = subprocess.run(
                ["qemu-io", "-f", "raw", "-c", order, uri], capture_output=True, timeout=600
            )
            assert said.returncode == 0
            assert b"verification failed" not in said.stdout
        if commits:  # it waits four minutes for the lost host
            service.ask(protocol.Mark("a", ""))
            with pytest.raises(OperationFailed, match="1 of 2 copies"):
                service.ask(protocol.Kept("a"))
    finally:
        for process in processes:
            process.kill()
            process.wait(600)


def test_transfers_say_how_far_they_are(
    hosts: tuple[HostOfDisks, HostOfDisks], blobs: Blobs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    h1, seen = hosts[0], []
    h1.disks.attach(Attach("a", "base", "shop.db"))
    h1.qemu("a", f"write -P 5 0 {3 * CHUNK}")
    h1.disks.prepare("a", "shop.db", "base")
    saved = tmp_path / "saved"
    saved.write_bytes(b"\7" * (2 * CHUNK_BYTES))

    def watched(chunks: Iterable[Any]) -> Iterator[Any]:
        for chunk in chunks:
            yield chunk
            seen.extend(h1.disks.transfers().items())

    commit, create = blobs.commit, blobs.create
    with monkeypatch.context() as patch:
        patch.setattr(blobs, "commit", lambda blob, chunks, **how: commit(blob, watched(chunks), **how))
        image = f"shop.db@{h1.checkpoint('a', 'shop.db')}"
    assert seen == [("a", ("storing its disk", done * CHUNK, 3 * CHUNK)) for done in range(3)]
    monkeypatch.setattr(
        blobs, "create", lambda size, chunks, **how: create(size, chunks=watched(chunks), **how)
    )
    h1.disks.images.remember(image, str(saved))
    name, (step, done_bytes, all_bytes) = seen[-1]
    assert (name, step, all_bytes) == ("shop.db", "storing its memory", 2 * CHUNK_BYTES)
    assert done_bytes
    assert not h1.disks.transfers()


@pytest.mark.parametrize("vm", ["shop.web1", f"{'V' * 63}.{'x' * 63}"], ids=["short", "longest"])
def test_the_memory_of_a_vm_goes_with_the_checkpoint_of_its_sleep(
    vm: str, hosts: tuple[HostOfDisks, HostOfDisks], blobs: Blobs, tmp_path: Path
) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", vm))
    h1.write("a", 5)
    saved, there = tmp_path / "saved", tmp_path / "there"
    saved.write_bytes(b"\7" * (2 * CHUNK) + bytes(4 * CHUNK) + b"whole to the last byte")
    image = f"{vm}@{h1.checkpoint('a', vm)}"
    h1.disks.images.remember(image, str(saved))
    h2.disks.images.recall(image, str(there))
    assert there.read_bytes() == saved.read_bytes()
    h2.disks.attach(Attach("b", image, vm))
    assert h2.has("b", 5, 0)
    Catalogue(blobs).tag(image, "good")
    h1.disks.images.forget([image])
    h2.disks.images.recall(image, str(tmp_path / "tagged"))
    Catalogue(blobs).untag(vm, "good")
    h1.disks.images.forget([image])
    with pytest.raises(UnknownObject):
        h2.disks.images.recall(image, str(there))
