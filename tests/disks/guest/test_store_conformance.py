"""The same stories on the real and the simulated image store. A disk's data is one number.

Version numbers only have to grow: the real store spends some on fences.
"""

from __future__ import annotations

from contextlib import closing, suppress
from functools import partial
from types import SimpleNamespace

import pytest

from lucos.actors.disks import ImageTask, Verb
from lucos.actors.real.sqlite_registry import SqliteRecords
from lucos.common.errors import AlreadyExists, Refused, UnknownObject
from lucos.disks.guest.seal_numbers import fill_number
from lucos.hypervisors.simulated.host import Disk
from lucos.hypervisors.simulated.store import Store, Writer
from lucos.images.blobs import Blobs, ChunkRef
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.chunks import digest
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.stores.registry import RegistryStore
from lucos.model.vm.volume import Token, seal_image, sealed
from support.images.disk_hosts import Host
from support.images.memory_store import MemoryStore

VM, OTHER, TRASH = "shop.db", "mall.db", "0123+aside"
FIRST, SECOND = "1" * 16, "2" * 16
CHUNK, VALUES = 4096, range(1, 10)


def disk(epoch):
    return Token("0" * 12, epoch).name(0)


class Adapter:
    def do(self, verb, *fields, **more):
        """Any task may run twice."""
        task = ImageTask(verb, *fields, **more)
        answer = self.change(task)
        assert self.change(task) == answer
        return answer

    def seal(self, seal):
        self.do(Verb.SEAL, seal_image(seal), VM)
        return f"{VM}@{self.do(Verb.NUMBER, VM, seal)[0]}"


class Real(Adapter):
    def __init__(self, host):
        self.host, self.blobs, self.catalogue = host, host.blobs, Catalogue(host.blobs)
        self.change, self.forget = host.tasks.change, host.disks.images.forget
        self.begin, self.end = host.disks.generations.begin, host.disks.generations.end

    def _blob(self, value):
        return self.blobs.create(CHUNK, chunk_bytes=CHUNK, chunks=[(0, bytes([value]) * CHUNK)])

    def commit(self, name, value):
        if not self.catalogue.has(name):
            self.catalogue.add(name, self._blob(value), about={"of": "vm"})
            return f"{name}@1"
        base, chunks = self.catalogue.resolve(name).version, [(0, bytes([value]) * CHUNK)]
        return f"{name}@{self.blobs.commit(base.blob, chunks, base=base.number, epoch=base.epoch).number}"

    def upload(self, seal, value):
        self.blobs.succeed(self.catalogue.get(seal_image(seal)).blob, self.blobs.latest(self._blob(value)))
        fill_number(self.blobs, seal)

    def read(self, reference):
        with suppress(UnknownObject):
            return self.blobs.snapshot(self.catalogue.resolve(reference).version).read(0, 1)[0]
        return None

    def look_up(self, name):
        return self.host.tasks.look_up([name])[0][name]

    def kept(self):
        collect(self.blobs)
        keys = {ChunkRef(digest(bytes([value]) * CHUNK), 0).key: value for value in VALUES}
        return {keys[key] for key in self.blobs.providers.all[0].store.has(keys)}


class Simulated(Adapter):
    def __init__(self):
        self.store = store = Store(SimpleNamespace(now_s=0.0))
        self.change = partial(store.change, SimpleNamespace(name="h1"))
        self.forget, self.look_up = store.forget, store.look_up

    def begin(self, name, writer):
        self.store.writers[name] = Writer(writer, open=True)

    def end(self, name, writer):
        self.store.writers[name] = Writer(writer, open=False)

    def commit(self, name, value):
        return f"{name}@{self.store.add(name, Disk('', value)).number}"

    def upload(self, seal, value):
        self.commit(seal_image(seal), value)

    def read(self, reference):
        with suppress(UnknownObject):
            return self.store.get(reference).data.written
        return None

    def kept(self):
        return {it.data.written for image in self.store.images.values() for it in image.versions.values()} - {
            0
        }


@pytest.fixture(params=["cluster", "external", "simulated"])
def store(request, tmp_path):
    """The stopped VM has the version 1, with the data 1."""

    def prepared(adapter):
        adapter.begin(VM, disk(1))
        adapter.commit(VM, 1)
        adapter.end(VM, disk(1))
        return adapter

    if request.param == "simulated":
        yield prepared(Simulated())
        return
    registry = partial(SqliteRecords, tmp_path / "registry")
    records = RegistryStore("luc", registry) if request.param == "cluster" else None
    with closing(Blobs([MemoryStore()], records=records)) as blobs:
        host = Host(tmp_path / "h1", blobs)
        yield prepared(Real(host))
        host.stop()


def test_a_deleted_version_is_freed_and_the_latest_once_it_has_a_successor(store):
    versions = [store.commit(VM, value) for value in (2, 3)]
    store.forget([*versions, f"{VM}@99", f"{OTHER}@1"])
    assert (store.read(versions[0]), store.read(VM), store.kept()) == (None, 3, {1, 3})
    assert store.commit(VM, 4) not in versions
    assert store.kept() == {1, 4}


def test_a_snapshot_outlasts_the_version_that_it_repeats(store):
    version = store.commit(VM, 2)
    snapshot = f"{VM}@{store.change(ImageTask(Verb.SNAPSHOT, VM))[0]}"
    store.commit(VM, 3)
    store.forget([version])
    assert (store.read(snapshot), store.kept()) == (2, {1, 2, 3})
    store.forget([snapshot])
    assert store.kept() == {1, 3}
    assert store.do(Verb.SNAPSHOT, OTHER) == (0, ())


def test_an_open_volume_is_neither_snapshotted_nor_published(store):
    store.begin(VM, disk(2))
    for task in ((Verb.SNAPSHOT, VM), (Verb.PUBLISH, "", VM), (Verb.PUBLISH, "", f"{VM}@1")):
        with pytest.raises(Refused, match="newer writes"):
            store.do(*task)


def test_each_version_is_published_once(store):
    assert store.do(Verb.PUBLISH, source=VM)[1] == ("shop-db",)
    assert store.do(Verb.PUBLISH, source=store.commit(VM, 2))[1] == ("shop-db-2",)
    assert not store.do(Verb.PUBLISH, source=OTHER)[1]
    assert (store.read("shop-db"), store.read("shop-db-2")) == (1, 2)


def test_a_copy_is_made_once_and_only_of_other_data(store):
    second = store.commit(VM, 2)
    assert not store.do(Verb.COPY, TRASH, OTHER)[0]
    assert not store.do(Verb.COPY, TRASH, VM, unless=second)[0]
    assert store.do(Verb.COPY, TRASH, VM, unless=f"{VM}@1")[0] == 1
    store.commit(VM, 3)
    store.forget([second])
    store.do(Verb.COPY, TRASH, VM)
    assert (store.read(TRASH), store.kept()) == (2, {1, 2, 3})
    store.do(Verb.REMOVE, TRASH)
    assert store.kept() == {1, 3}


def test_a_volume_goes_through_the_trash_with_its_versions(store):
    store.commit(VM, 2)
    store.do(Verb.RENAME, TRASH, VM, disk(2))
    assert (store.read(VM), store.read(f"{TRASH}@1"), store.look_up(VM).writer) == (None, 1, disk(2))
    store.do(Verb.RENAME, VM, TRASH, disk(3))
    assert (store.read(VM), store.read(f"{VM}@1"), store.read(TRASH)) == (2, 1, None)


def test_only_the_trash_is_deleted_and_nothing_remains(store):
    with pytest.raises(Refused, match="trash"):
        store.do(Verb.REMOVE, VM)
    store.do(Verb.FORGET, VM, fence=disk(2))
    assert store.look_up(VM).writer == disk(1)
    store.do(Verb.RENAME, TRASH, VM, disk(2))
    store.do(Verb.REMOVE, TRASH)
    store.do(Verb.FORGET, VM, fence=disk(3))
    assert (store.kept(), store.look_up(VM)) == (set(), store.look_up(OTHER))


def test_a_late_task_leaves_a_later_writer_alone(store):
    store.begin(VM, disk(5))
    store.commit(VM, 2)
    store.do(Verb.RENAME, TRASH, VM, disk(2))
    store.do(Verb.REVERT, VM, f"{VM}@1", disk(2))
    store.do(Verb.MOVE, OTHER, VM, disk(2), disk(1))
    for verb in (Verb.FORGET, Verb.RECOVER, Verb.PROMOTE):
        store.do(verb, VM, fence=disk(2))
    found = store.look_up(VM)
    assert (store.read(VM), found.writer, found.open) == (2, disk(5), True)


def test_a_repeated_rename_leaves_a_new_image_of_that_name_alone(store):
    store.do(Verb.RENAME, TRASH, VM, disk(2))
    store.commit(VM, 2)
    store.do(Verb.RENAME, TRASH, VM, disk(2))
    assert (store.read(TRASH), store.read(VM)) == (1, 2)


def test_a_revert_fences_the_writer_and_keeps_later_versions(store):
    store.begin(VM, disk(2))
    second = store.commit(VM, 2)
    with pytest.raises(UnknownObject):
        store.do(Verb.REVERT, VM, f"{VM}@99", disk(3))
    assert store.look_up(VM).open
    store.do(Verb.REVERT, VM, f"{VM}@1", disk(3))
    found = store.look_up(VM)
    assert (store.read(VM), store.read(second), found.writer, found.open) == (1, 2, disk(3), False)


def test_a_checkpoint_that_was_restored_is_freed_after_its_deletion(store):
    checkpoint = store.commit(VM, 2)
    store.do(Verb.REVERT, VM, checkpoint, disk(2))
    store.commit(VM, 3)
    store.forget([checkpoint])
    assert store.kept() == {1, 3}


def test_a_renamed_volume_keeps_its_writer_and_takes_no_name_in_use(store):
    store.begin(VM, disk(2))
    store.do(Verb.MOVE, OTHER, VM, disk(3), disk(2))
    found = [(store.read(name), store.look_up(name).writer, store.look_up(name).open) for name in (VM, OTHER)]
    assert found == [(None, disk(3), False), (1, disk(2), True)]
    store.commit("taken.db", 2)
    with pytest.raises(AlreadyExists):
        store.do(Verb.MOVE, "taken.db", OTHER, disk(4), disk(2))


@pytest.mark.parametrize("verb", [Verb.RECOVER, Verb.PROMOTE])
def test_an_open_volume_without_a_replica_is_not_recovered(store, verb):
    store.begin(VM, disk(2))
    with pytest.raises(Refused, match="replica"):
        store.do(verb, VM, fence=disk(3))
    assert (store.look_up(VM).writer, store.do(Verb.PROBE, VM, fence=disk(2))) == (disk(2), (0, ()))


def test_a_number_gives_the_data_of_its_seal_or_none(store):
    first, second = store.seal(FIRST), store.seal(SECOND)
    assert (first, second, store.read(first), store.read(VM)) == (f"{VM}@2", f"{VM}@3", None, 1)
    store.upload(SECOND, 3)
    store.commit(VM, 4)
    store.do(Verb.MOVE, OTHER, VM, disk(2), disk(1))
    store.do(Verb.RENAME, TRASH, OTHER, disk(3))
    store.upload(FIRST, 2)
    assert [*map(store.read, (f"{TRASH}@2", sealed(TRASH, FIRST), f"{TRASH}@3", TRASH))] == [2, 2, 3, 4]
    assert store.read(sealed(VM, FIRST)) is None


@pytest.mark.parametrize("uploaded", [True, False])
def test_a_deleted_seal_is_freed_and_its_number_is_not_used_again(store, uploaded):
    first = store.seal(FIRST)
    if uploaded:
        store.upload(FIRST, 2)
    store.do(Verb.REMOVE, seal_image(FIRST))
    assert (store.read(first), store.read(VM), store.kept()) == (None, 1, {1})
    assert not store.do(Verb.NUMBER, VM, FIRST)[0]
    assert store.seal(SECOND) != first
