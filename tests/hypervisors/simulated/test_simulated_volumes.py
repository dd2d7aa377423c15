"""The simulated port does with disks and images what `actors.disks` says."""

from __future__ import annotations

from typing import Any

import pytest
from simulated_hosts import Hosts

from lucos.actors import UnderWay
from lucos.actors.disks import (
    Attachment,
    ChangeImage,
    DiskStored,
    DropDisk,
    ImageTask,
    LocalDisk,
    StoreDisk,
    Verb,
)
from lucos.actors.ports import LEFT, Checkpoint, Performed, SetSpec
from lucos.hypervisors.simulated.host import Disk, FleetSettings
from lucos.model import Boot, DataDisk, Kill, VmSpec
from lucos.model.vm.volume import Token

VM, ASIDE = "ve.a", "0123+aside"


def named(epoch: int) -> str:
    return Token("0" * 12, epoch).name(0)


class Fleet(Hosts):
    def __init__(self, mibps: float = 0.0) -> None:
        super().__init__(3, FleetSettings(upload_mibps=mibps, disk_copy_mibps=mibps))
        self.store = self.fleet.store

    def start(self, host: str, how: Attachment, **fields: Any) -> Performed:
        spec = VmSpec(VM, "ve", "mini", **fields)
        return self.perform(host, Boot(VM, host), spec=spec, image=LEFT, volumes={VM: how})

    def write(self, host: str, count: int = 1) -> set[int]:
        disks = self.fleet.disks
        return {
            disks.write(disk) for disk in disks.of(self.fleet.host(host).domain(VM)) for _ in range(count)
        }

    def disks(self, host: str) -> tuple[LocalDisk, ...]:
        return self.fleet.disks.report(self.fleet.host(host))

    def has(self, host: str) -> frozenset[int]:
        return self.fleet.host(host).domain(VM).disk.writes

    def change(self, host: str, verb: Verb, image: str, source: str = "", epoch: int = 0) -> Any:
        return self.ask(host, ChangeImage(1, ImageTask(verb, image, source, named(epoch))))


def test_an_ended_disk_stays_until_it_is_stored_and_dropped() -> None:
    hosts = Fleet(1.0)
    hosts.start("h1", Attachment(named(1)))
    written = hosts.write("h1", 12)
    hosts.fleet.crash_host("h1")
    hosts.fleet.repair_host("h1")
    assert [(disk.ended, disk.unsaved_bytes) for disk in hosts.disks("h1")] == [(True, 12 << 20)]
    assert "newer writes" in hosts.start("h2", Attachment(named(2))).error
    assert isinstance(hosts.ask("h1", StoreDisk(1, named(1), VM)), UnderWay)
    hosts.pass_time(11.0)
    assert not hosts.store.images
    hosts.pass_time(2.0)
    assert hosts.answers["h1"][-1] == DiskStored(1, 1)
    assert hosts.disks("h1")
    hosts.ask("h1", DropDisk(1, named(1)))
    assert not hosts.disks("h1")
    assert hosts.start("h2", Attachment(named(2))).ok
    assert hosts.has("h2") == written


def test_a_former_writer_can_only_be_set_aside() -> None:
    hosts = Fleet()
    hosts.start("h1", Attachment(named(1)))
    written = hosts.write("h1")
    hosts.perform("h1", Kill(VM, "h1"))
    hosts.start("h2", Attachment(named(2), force=True))
    assert hosts.ask("h1", StoreDisk(1, named(1), VM)) == DiskStored(1, superseded=True)
    assert hosts.ask("h1", StoreDisk(1, named(1), ASIDE)) == DiskStored(1, 1)
    assert hosts.store.get(ASIDE).data.writes == written


def test_a_disk_goes_on_while_the_store_is_unreachable_and_tells_it_later() -> None:
    hosts = Fleet()
    hosts.start("h1", Attachment(named(1)))
    written = hosts.write("h1")
    hosts.perform("h1", Kill(VM, "h1"))
    hosts.store.away.add("h1")
    assert hosts.start("h1", Attachment(named(2), former=named(1))).ok
    assert [(disk.disk, disk.untold) for disk in hosts.disks("h1")] == [(named(2), True)]
    assert "does not answer" in repr(hosts.ask("h1", Checkpoint(1, VM)))
    hosts.store.away.clear()
    hosts.ask("h1", Checkpoint(1, VM))
    assert (hosts.store.writer(VM), hosts.store.get(f"{VM}@1").data.writes) == (named(2), written)


def test_the_copy_that_a_move_leaves_goes_only_when_the_new_host_has_all() -> None:
    hosts = Fleet(1.0)
    hosts.start("h1", Attachment(named(1)))
    hosts.write("h1", 20)
    hosts.fleet.disks.late_share = 1.0
    assert hosts.migrate().ok
    hosts.simulation.network.cut(["h1"], ["h2"])
    hosts.pass_time(60.0)
    assert [(disk.left, disk.whole) for host in ("h1", "h2") for disk in hosts.disks(host)] == [
        (True, True),
        (False, False),
    ]
    hosts.simulation.network.heal()
    hosts.pass_time(21.0)
    assert not hosts.disks("h1")
    assert hosts.disks("h2")[0].whole


@pytest.mark.parametrize("lost", [("h1",), ("h1", "h2")])
def test_a_replicated_disk_is_recovered_while_its_replica_can_be_read(lost: tuple[str, ...]) -> None:
    hosts = Fleet()
    hosts.start("h1", Attachment(named(1)), durability="replicated")
    written = hosts.write("h1")
    assert hosts.disks("h1")[0].replica == "h2"
    for host in lost:
        hosts.fleet.crash_host(host)
    assert hosts.change("h3", Verb.RECOVER, VM, epoch=2).ok is (len(lost) == 1)
    stored = hosts.store.find(VM)
    assert (stored and stored.data.writes) == (written if len(lost) == 1 else None)


def test_versions_go_with_a_renamed_image_and_a_late_task_changes_nothing() -> None:
    hosts = Fleet()
    for epoch in (1, 3):
        hosts.start("h1", Attachment(named(epoch)))
        hosts.ask("h1", Checkpoint(1, VM))
        hosts.perform("h1", Kill(VM, "h1"))
        hosts.change("h2", Verb.RENAME, ASIDE, VM, epoch=2)
    assert {name: [*image.versions] for name, image in hosts.store.images.items()} == {ASIDE: [1], VM: [1]}


def test_a_data_disk_ends_when_it_is_detached_and_a_fresh_disk_goes_with_its_vm() -> None:
    hosts = Fleet()
    hosts.start("h1", Attachment(named(1)), fresh=True)
    spec = VmSpec(VM, "ve", "mini", fresh=True, disks=(DataDisk("d", 1),))
    hosts.ask("h1", SetSpec(1, spec, volumes={"d+disk": Attachment(named(7))}))
    assert hosts.fleet.host("h1").domain(VM).spec.disks[0].life == named(7)
    hosts.ask("h1", SetSpec(1, VmSpec(VM, "ve", "mini", fresh=True)))
    hosts.perform("h1", Kill(VM, "h1"))
    assert [(disk.volume, disk.ended) for disk in hosts.disks("h1")] == [("d+disk", True)]


def test_an_image_is_as_old_as_its_data() -> None:
    hosts = Fleet()
    hosts.store.add(VM, Disk("mini", 1))
    hosts.simulation.run(hosts.simulation.now_s + 60.0)
    hosts.store.add(VM, Disk("mini", 1))
    assert hosts.store.look_up(VM).age_s == pytest.approx(60.0)
    hosts.store.add(VM, Disk("mini", 2))
    assert hosts.store.look_up(VM).age_s == 0.0
