"""The first disk of a volume is recorded in one transaction."""

from contextlib import closing

import pytest

from lucos.actors.ports import RegistryPut, RegistryReply
from lucos.actors.real.sqlite_registry import SqliteRecords
from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.generations import Generations, Superseded
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.stores.registry import RegistryStore
from lucos.volumes.lineage import Lineage
from support.images.disk_hosts import Host
from support.images.memory_store import MemoryStore

VM, DATA = "shop.db", b"x" * 8192
DISK, LATER = (Lineage(VM, "0" * 12, epoch=epoch).disk_name(1) for epoch in (1, 2))


@pytest.fixture
def host(tmp_path, monkeypatch):
    class Unlucky(SqliteRecords):
        """Loses the answer to each transaction, which another host's work precedes."""

        def answer(self, request, until_s):
            if not (isinstance(request, RegistryPut) and request.also):
                return super().answer(request, until_s)
            while host.meanwhile:
                host.meanwhile.pop()()
            reply = super().answer(request, until_s)
            return RegistryReply(0, False, error="lost") if reply.ok else reply

    monkeypatch.setattr("lucos.images.stores.registry.PAUSE_S", 0.0)
    records = RegistryStore("luc", lambda: Unlucky(tmp_path / "registry.sqlite"))
    with closing(Blobs([MemoryStore()], records=records, node="h1")) as blobs:
        Catalogue(blobs).add("base", blobs.create(len(DATA), chunk_bytes=len(DATA), chunks=[(0, DATA)]))
        host = Host(tmp_path / "h1", blobs)
        host.meanwhile = []
        yield host
        host.stop()


@pytest.mark.parametrize("size_bytes", [0, 1 << 20])
def test_the_disk_outlives_an_image_that_is_collected_meanwhile(host, size_bytes):
    host.meanwhile += [lambda: collect(host.blobs), lambda: Catalogue(host.blobs).remove("base")]
    host.disks.attach(Attach(DISK, "base", VM, size_bytes=size_bytes))
    assert (len(host.blobs.records.keys("pins/")), host.blobs.records.keys("intents/")) == (1, [])
    collect(host.blobs)
    assert not host.meanwhile
    assert Generations(host.blobs).writer(VM) == DISK
    assert host.disks.mirror(DISK).read_surely(0, len(DATA)) == DATA


def test_a_later_writer_wins_and_nothing_is_left(host):
    host.meanwhile.append(lambda: Generations(host.blobs).begin(VM, LATER))
    with pytest.raises(Superseded):
        host.disks.attach(Attach(DISK, "base", VM))
    assert Generations(host.blobs).writer(VM) == LATER
    assert [len(host.blobs.records.keys(prefix)) for prefix in ("blobs/", "pins/", "intents/")] == [1, 0, 0]
