"""The simulator charges about as many registry requests as the real disk service makes."""

from __future__ import annotations

from contextlib import ExitStack, closing, contextmanager

import pytest

from lucos.actors.disks import ImageTask, Verb
from lucos.actors.real.sqlite_registry import SqliteRecords
from lucos.disks.guest.attachment import Attach
from lucos.disks.replicas import primary
from lucos.disks.store import upkeep
from lucos.hypervisors.simulated import registry_load
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.standby import Standby
from lucos.images.stores.files import FileStore
from lucos.images.stores.registry import RegistryStore
from lucos.lab.processes import wait_until
from lucos.model.vm.volume import TRASH_SUFFIX
from support.images.disk_hosts import Host, hurry
from support.images.memory_store import MemoryStore

VM = "shop.db"


@pytest.mark.slow
def test_the_numbers_are_those_of_the_real_disk_service(tmp_path, monkeypatch):
    requests, measured, chunks = [], {}, MemoryStore()

    class Counted(SqliteRecords):
        def answer(self, request, until_s):
            requests.append(request)
            return super().answer(request, until_s)

    @contextmanager
    def measure(name):
        requests.clear()
        yield
        measured[name] = len(requests)

    def start(name):
        registry = RegistryStore("luc", lambda: Counted(tmp_path / "registry.sqlite"))
        records = Standby(registry, FileStore(tmp_path / f"{name}-copies"))
        host = Host(
            tmp_path / name, stack.enter_context(closing(Blobs([chunks], records=records, node=name)))
        )
        stack.callback(host.stop)
        return host

    def replicate(host, disk):
        host.durability.replicate(disk, VM, "base", True)
        host.replica(disk)

    hurry(monkeypatch)
    with ExitStack() as stack:
        h1, h2 = start("h1"), start("h2")
        h1.peers.know([h2.peer])
        h2.peers.know([h1.peer])
        blob = h1.blobs.create(chunk_bytes=4096)
        h1.blobs.write(blob, 0, b"x" * 8192)
        Catalogue(h1.blobs).add("base", blob)
        with measure("CREATE"):
            h1.disks.attach(Attach("disk1", "base", VM, again=True))
        with measure("FIRST_REPLICA"):
            replicate(h1, "disk1")
        with measure("LOOK_UP"):
            h2.tasks.look_up([VM])
        (record,) = h1.disks.replication.lives.journals(VM)
        with measure("CHECK_REPLICA"):
            h1.disks.replication.primaries["disk1"].holder.stands(record.name)
        h1.disks.replication.end("disk1")
        with measure("PROMOTE"):
            h2.tasks.change(ImageTask(Verb.PROMOTE, VM, fence="disk2"))
        with measure("REUSE"):
            h2.disks.attach(Attach("disk3", "base", VM, again=True, former="disk2"))
        with measure("RECORD_REPLICA"):
            replicate(h2, "disk3")
        with measure("WITHDRAW_REPLICA"):
            h2.disks.replication.primaries["disk3"].holder.withdraw((), ())
        h2.durability.replicate("disk3", VM, "base", False)
        with measure("HAND_OVER"):
            h2.disks.outgoing.send("disk3", h1.address)
            h1.disks.incoming.take("disk3")
            wait_until(lambda: not h2.disks.folder("disk3").exists, 30.0, "the release")
        h1.served("disk3").write(0, memoryview(b"y" * 512))
        h1.disks.end("disk3", VM, "base")
        with measure("COMMIT"):
            h1.store("disk3", VM)
        with measure("CHANGE_IMAGE"):
            h1.tasks.change(ImageTask(Verb.RENAME, "id" + TRASH_SUFFIX, VM, "disk4"))
    charged = {name: getattr(registry_load, name) for name in measured}
    # Background threads add a few requests.
    assert charged == pytest.approx(measured, rel=0.25, abs=3), f"measured: {measured}"


def test_the_periods_are_those_of_the_real_disk_service():
    assert registry_load.RECHECK_S == primary.RECHECK_S
    assert registry_load.poll_pause_s(upkeep.MANY_HOSTS) == 2 * upkeep.POLL_S
