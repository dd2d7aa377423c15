"""A deleted checkpoint is freed, even if it was the base of its disk."""

import pytest
from test_guests import blobs as blobs
from test_guests import hosts as hosts

from lucos.disks.guest.attachment import Attach
from lucos.hypervisors.simulated.host import Disk
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from support.history.scripted import Script


class Real:
    def __init__(self, host):
        self.host = host
        host.disks.attach(Attach("a", "base", "vm"))

    def checkpoint(self, byte):
        self.host.write("a", byte)
        return self.host.checkpoint("a", "vm")

    def forget(self, number):
        self.host.disks.images.forget([f"vm@{number}"])

    @property
    def blob(self):
        return Catalogue(self.host.blobs).get("vm").blob

    def versions(self):
        return {version.number for version in self.host.blobs.log(self.blob)} - {1}


class Simulated:
    def __init__(self):
        self.store = Script().store

    def checkpoint(self, byte):
        return self.store.add("vm", Disk("base", byte)).number

    def forget(self, number):
        self.store.forget((f"vm@{number}",))

    def versions(self):
        return {*self.store.images["vm"].versions}


@pytest.fixture
def vm(hosts):
    return Real(hosts[0])


@pytest.mark.parametrize("store", ["real", "simulated"])
def test_the_latest_version_stays_until_the_next(request, store):
    vm = request.getfixturevalue("vm") if store == "real" else Simulated()
    kept = vm.checkpoint(2)
    for byte in (3, 4, 5):
        number = vm.checkpoint(byte)
        assert vm.versions() == {kept, number}
        vm.forget(number)
        assert vm.versions() == {kept, number}
    vm.forget(kept)
    assert vm.versions() == {number}


def test_the_upload_of_a_stopped_disk_frees_it(vm, blobs):
    chunks = len(vm.host.keys("chunks/"))
    vm.forget(vm.checkpoint(2))
    vm.host.write("a", 3)
    assert {vm.host.end("a", "vm")} == vm.versions()
    collect(blobs)
    assert len(vm.host.keys("chunks/")) == chunks + 1
    assert not vm.host.keys("forgotten/")


def test_the_next_start_does_not_keep_its_data(vm, hosts, blobs):
    vm.forget(number := vm.checkpoint(2))
    vm.host.end("a", "vm")
    hosts[1].disks.attach(Attach("b", "base", "vm", again=True))
    collect(blobs)
    assert number not in vm.versions()
    assert hosts[1].read("b")[0] == 2
    hosts[1].write("b", 3)
    assert {hosts[1].checkpoint("b", "vm")} == vm.versions()


def test_a_tag_keeps_it_and_a_reader_delays_it(vm, blobs):
    vm.forget(tagged := vm.checkpoint(2))
    Catalogue(blobs).tag(f"vm@{tagged}", "good")
    vm.forget(read := vm.checkpoint(3))
    blobs.pin("reader", vm.blob, read)
    last = vm.checkpoint(4)
    collect(blobs)
    assert blobs.read(vm.blob, read, 0, 1) == b"\3"
    blobs.unpin("reader", vm.blob, read)
    collect(blobs)
    assert vm.versions() == {tagged, last}
