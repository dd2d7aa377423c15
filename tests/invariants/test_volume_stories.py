"""Regression tests for bugs that random histories found, under the same invariants."""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from lucos.actors.disks import LocalDisk
from lucos.api import requests
from lucos.common.errors import Refused
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.vefile.reader import parse_ve
from lucos.environments.workflows.disks import expiry, promotion, trash
from lucos.hypervisors.simulated.host import Disk
from lucos.model.lifecycle import VolumeState
from lucos.resources.ownership import VMS, Claim
from lucos.volumes import settings
from lucos.volumes.lineage import Lineage
from lucos.volumes.messages import TendVolumes
from lucos.volumes.repairs import REBOOT_S, Repairs
from lucos.volumes.reports import Duty, duty, reported
from lucos.volumes.settings import QUIET_S, REST_S
from support.history.draws import KINDS, RESTART
from support.history.scripted import described
from support.storage.volume_story import VM, Story

TIB = 1 << 20


def test_a_removed_host_keeps_the_part_that_a_move_left_on_it() -> None:
    story = Story()
    there = story.others[0]
    story.do(requests.Migrate(VM, there))
    story.luc.crash_host(there)
    story.do(requests.Depart(force=True), host=story.home)
    story.take_out(story.home)
    story.join()
    story.pass_time(30.0)
    assert story.fleet.disks.on[story.fleet.host(story.home)]
    story.luc.repair_host(there)
    story.end()


def test_a_vm_is_degraded_while_a_dead_host_has_a_part_of_its_disk() -> None:
    story = Story()
    story.do(requests.Migrate(VM, there := story.others[0]))
    story.luc.crash_host(story.home)
    story.pass_time(60.0)
    assert "incomplete" in story.do(requests.Ps(), host=there)[0].at_risk
    assert f"still on {story.home}" in story.do(requests.Disks(volumes=True), host=there)[0].at_risk


def test_a_vm_starts_from_the_store_beside_a_disk_whose_rest_is_lost() -> None:
    story = Story()
    there = story.others[0]
    story.do(requests.Migrate(VM, there))
    story.luc.crash_host(story.home)
    story.out.add(story.home)
    story.pass_time(60.0)
    story.do(requests.Remove(story.home), host=there)
    story.take_out(story.home)
    for host in story.others[1:]:
        story.do(requests.Drain(host))
    story.type("kill", requests.Kill(VM))
    story.do(requests.Start(VM, from_store=True), VM)
    assert story.fleet.where(VM) == there


def test_a_fresh_disk_leaves_nothing_behind_when_its_vm_ends_during_the_copy() -> None:
    story = Story('disk = "fresh"', RESTART)
    story.do(requests.Migrate(VM, story.others[0]))
    story.store.away.update(story.members)
    story.do(requests.Kill(VM))
    story.store.away.clear()
    story.end()


def test_a_checkpoint_is_whole_while_the_store_has_yet_to_rename_its_image() -> None:
    story = Story('durability = "host"', RESTART, vms="xy")
    story.type("checkpoint", requests.Checkpoint("a"))
    story.pass_time(120.0)
    story.store.away.update(story.members)
    story.type("rm", requests.Delete(VM), [VM])
    story.store.away.clear()
    assert story.invariants.lineages[VM].tasks
    story.do(requests.Restore("a"), VM, "a.y")
    story.end()


def test_a_removal_can_be_undone_at_once_while_its_upload_goes_on() -> None:
    story = Story()
    written = story.invariants.latest[VM].writes
    story.do(requests.Delete("a"), VM)
    story.pass_time(1.0)
    story.do(requests.Undo("a"), VM)
    assert written <= story.invariants.began[VM]
    assert not any("volume.unsaved" in line for line in story.lines)


def test_an_undo_waits_for_a_removed_host_that_has_the_newest_data() -> None:
    story = Story()
    story.do(requests.Stop("a"))
    story.do(requests.Start("a"))
    home = story.fleet.where(VM)
    there = next(host for host in story.members if host != home)
    story.write()
    written = story.invariants.latest[VM].writes
    story.luc.crash_host(home)
    story.out.add(home)
    story.pass_time(60.0)
    story.do(requests.Remove(home), host=there)
    story.take_out(home)
    story.type("rm", requests.Delete("a"), (VM,))
    assert f"is on {home}, which was removed" in story.type("undo", requests.Undo("a")).error
    story.join()
    story.pass_time(60.0)
    story.do(requests.Undo("a"), VM)
    assert written <= story.invariants.began[VM]


def test_a_drain_says_why_a_disk_stays_whose_upload_fails_again_and_again() -> None:
    story = Story('durability = "every 10 s"')
    story.store.away.add(story.home)
    story.type("kill", requests.Kill(VM))
    answer = story.type("drain", requests.Drain(story.home))
    assert "cannot store it now" in answer.result.stuck[VM]


@pytest.mark.parametrize("stored", [True, False])
def test_a_disk_is_trashed_when_its_file_makes_it_fresh(stored: bool) -> None:
    story = Story()
    story.store.away.update([] if stored else story.members)
    story.type("kill", requests.Kill(VM))
    story.store.away.clear()
    fresh = described("a", "x", KINDS.index(('disk = "fresh"', RESTART)), "")
    story.do(requests.Apply(fresh, story.do(requests.Plan(fresh)).plan), VM)
    story.do(requests.Kill(VM))
    assert [name for name, _ in story.trash()] == [VM]
    story.end()


def test_a_revert_whose_source_is_gone_blocks_nothing_and_starts_no_vm() -> None:
    story = Story()
    story.do(requests.Kill(VM))
    story.do(requests.Stop(VM, store=True))
    story.do(requests.Delete("a"), VM)
    story.do(requests.Run(story.ve), VM)
    story.do(requests.Kill(VM))
    (_, volume), *_ = story.trash()

    def lose_source(key: str) -> None:
        if key.startswith("volume/") and story.invariants.lineages[VM].tasks:
            story.store.images.pop(volume.image, None)

    story.invariants.delete([volume.id])
    story.luc.registry.on_write.append(lose_source)
    assert "no image" in story.type("recover", requests.Recover(volume.id), [VM]).error
    story.luc.registry.on_write.remove(lose_source)
    assert "--from-store" in story.type("start", requests.Start(VM)).error
    story.do(requests.Start(VM, from_store=True), VM)
    story.end()


def upload_for_long(story: Story, size_mib: int) -> None:
    """`VM` has written so much, and a checkpoint of it goes on."""
    next(disk for _, disk in story.invariants.in_use() if disk.volume == VM).data.written += size_mib
    assert story.type("checkpoint", requests.Checkpoint("a"), host=story.home).error == "Ctrl-C"


def test_a_vm_restarts_although_its_disk_was_to_grow_in_vain() -> None:
    story = Story('durability = "host"', RESTART, disk="d")
    upload_for_long(story, 200)
    assert not story.type("disk resize", requests.Disk("resize", "d", size_gib=2)).ok
    story.luc.crash_host(story.home)
    story.invariants.allow([VM, "d+disk"])
    story.pass_time(120.0)
    assert VM in story.fleet.running()


def test_a_long_checkpoint_gives_way_to_a_restart() -> None:
    story = Story('durability = "host"', RESTART, vms="xy")
    upload_for_long(story, 1000)
    story.invariants.allow(["a.y"])
    story.luc.crash_host(story.fleet.where("a.y"))
    assert list(story.fleet.running()) == [VM]
    story.pass_time(60.0)
    assert "a.y" in story.fleet.running()


def test_a_disk_does_not_expire_while_an_undo_fetches_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settings, "HOUR_S", 1.0)
    monkeypatch.setattr(expiry, "STEP_S", 1.0)
    monkeypatch.setattr(trash, "RENEW_S", 0.2)
    story = Story()
    next(disk for _, disk in story.invariants.in_use()).data.written += 100
    story.do(requests.Delete("a"), VM)

    def tend() -> None:
        story.simulation.transmit("h1", ENVIRONMENTS, ENVIRONMENTS, TendVolumes())
        story.simulation.schedule(1.1, tend)

    tend()
    while not any("volume.expiring" in line for line in story.lines):
        story.pass_time(0.1)
    story.type("undo", requests.Undo("a"), [VM])
    story.pass_time(700.0)
    assert VM in story.fleet.running()


def test_a_host_that_waited_for_a_vm_in_vain_goes_on_keeping_its_volume() -> None:
    story = Story()
    there = story.others[0]

    def fail_when_reserved(key: str) -> None:
        if key.startswith("volume/") and not story.counts["fault agent"]:
            story.fault(story.home, "agent")

    story.luc.registry.on_write.append(fail_when_reserved)
    assert not story.type("migrate", requests.Migrate(VM, there), host=there).ok
    story.end()


def test_the_copies_of_two_moves_stay_when_the_vm_starts_again_before_its_disk_is_whole() -> None:
    story = Story()
    for host in story.others[:2]:
        story.do(requests.Migrate(VM, host))
        story.write()
    story.store.away.update(story.members)
    story.type("kill", requests.Kill(VM))
    story.store.away.clear()
    story.do(requests.Start(VM))
    story.pass_time(200.0)
    assert not story.trash()
    story.end()


# --- Replicas -----------------------------------------------------------------------------------------


class Replicated(Story):
    """A terabyte of `VM` is only on its host and on that of its `replica`, and copies take their time."""

    def __init__(self) -> None:
        super().__init__("", RESTART)
        self.fleet.disks.late_share = 0.0
        self.invariants.latest[VM].written += TIB
        self.pass_time(QUIET_S)
        self.replica = self.store.replicas[VM].host.name
        self.third, self.fourth = (host for host in self.others if host != self.replica)

    def lose(self, host: str) -> None:
        self.note(f"! {host} is off")
        self.luc.crash_host(host)
        self.pass_time(60.0)

    def said(self, text: str) -> bool:
        return any(text in line for line in self.lines)


def test_a_vm_restarts_on_its_replica_and_nothing_is_copied() -> None:
    story = Replicated()
    story.lose(story.home)
    assert story.fleet.where(VM) == story.replica
    assert story.invariants.latest[VM].written > TIB
    assert VM not in story.store.images
    assert [volume.hosts for _, volume in story.trash()] == [(story.home,)]


def test_a_vm_that_restarts_elsewhere_takes_its_disk_over_from_the_replica() -> None:
    story = Replicated()
    story.do(requests.Drain(story.replica, wait=False))
    story.lose(story.home)
    assert story.fleet.where(VM) in (story.third, story.fourth)
    assert story.invariants.latest[VM].written > TIB
    assert story.invariants.lineages[VM].current.hosts == (story.replica, story.fleet.where(VM))


@pytest.mark.parametrize("step", ["promoted", "taken over"])
def test_a_restart_goes_on_when_the_host_that_began_it_dies(step: str) -> None:
    story = Replicated()
    story.do(requests.Drain(story.replica, wait=False))
    promote, died = story.store.promoted, list[str]()

    def end_opener() -> None:
        if not died:
            died.append(story.records(VMS.prefix, Claim)[VM].nodes[-1])
            story.simulation.schedule(0.0, partial(story.luc.crash_host, died[0]))

    def written(_key: str) -> None:
        if step == "taken over" and story.invariants.lineages[VM].current.former:
            end_opener()

    if step == "promoted":
        story.store.promoted = lambda *args: promote(*args) or end_opener()
    story.luc.registry.on_write.append(written)
    story.lose(story.home)
    story.pass_time(60.0)
    assert {story.fleet.where(VM), *died} == {story.third, story.fourth}
    assert story.invariants.latest[VM].written > TIB


@pytest.mark.parametrize("command", [requests.Delete("a"), requests.Restore("a")])
def test_a_replicated_disk_is_trashed_without_a_copy(command: requests.Request[Any]) -> None:
    story = Story("", RESTART)
    story.type("checkpoint", requests.Checkpoint("a"))
    story.pass_time(120.0)
    for _ in range(5):
        story.write()
    written = story.invariants.latest[VM].writes
    story.do(command, VM)
    assert not any(written <= image.latest.data.writes for image in story.store.images.values())
    story.do(requests.Undo("a"), VM)
    assert written <= story.invariants.began[VM]


def test_a_vm_that_was_at_risk_waits_for_its_host() -> None:
    story = Replicated()
    story.lose(story.replica)
    assert "at risk: copying it to" in story.do(requests.Disks(volumes=True))[0].safety
    story.lose(story.home)
    assert not story.fleet.running()
    assert story.said("it had no replica in sync; luc start a.x --from-store")
    assert "no replica in sync" in story.do(requests.Losses(story.home))[0]
    story.luc.repair_host(story.home)
    story.pass_time(60.0)
    assert story.fleet.where(VM) == story.home


def test_from_store_prefers_a_replica_that_is_behind() -> None:
    story = Replicated()
    older = story.invariants.latest[VM].writes
    story.lose(story.replica)
    story.lose(story.home)
    story.luc.repair_host(story.replica)
    story.pass_time(60.0)
    assert not story.fleet.running()
    story.do(requests.Start(VM, from_store=True), VM)
    assert story.invariants.began[VM] == older
    assert story.said(f"since its replica on {story.replica} fell behind")


def test_the_losses_of_a_host_count_replicas() -> None:
    story = Replicated()
    assert not story.do(requests.Losses(story.home))
    assert not story.do(requests.Losses(story.replica))
    story.luc.crash_host(story.home)
    story.lose(story.replica)
    assert f"unless {story.replica} comes back" in story.do(requests.Losses(story.home))[0]
    assert f"{story.replica} has its replica" in story.do(requests.Losses(story.replica))[0]


def test_a_move_to_the_replica_copies_nothing_and_leaves_the_replica_behind_it() -> None:
    story = Replicated()
    story.do(requests.Migrate(VM, story.replica))
    story.lose(story.replica)
    assert story.fleet.where(VM) == story.home


# --- Stop and start -----------------------------------------------------------------------------------


def stopped(of_ve: str = "", vms: str = "x") -> Story:
    story = Story(of_ve, vms=vms)
    (outcome,) = story.do(requests.Stop(VM))
    assert outcome.note == f"its disk stays on {story.home}"
    return story


def is_stored(story: Story) -> bool:
    image = story.store.find(VM)
    return image is not None and image.data.writes == story.invariants.latest[VM].writes


def test_stop_and_start_copy_nothing() -> None:
    story = stopped()
    story.pass_time(REST_S - 10.0)
    story.do(requests.Start(VM))
    assert story.fleet.where(VM) == story.home
    story.pass_time(2 * REST_S)
    assert VM not in story.store.images


@pytest.mark.parametrize("name", ["former", "next"])
def test_a_host_leaves_a_disk_alone_that_is_about_to_be_taken_over(name: str) -> None:
    """Also once it is renamed. Were it stored, the next host would end its VM and drop the disk."""
    lineage = Lineage(VM, "0" * 12).add(VolumeState.OPEN, disk="next", former="former", hosts=("h1", "h2"))
    disk = LocalDisk(name, VM, ended=True)
    assert reported(lineage, "h1", [disk], (), None) == lineage
    assert duty(lineage, "h1", disk, lasting=False, wanted=True) is Duty.ASK


def test_apply_starts_a_vm_where_its_disk_lies() -> None:
    story = Story()
    story.do(requests.Migrate(VM, story.others[-1]))
    story.do(requests.Stop(VM))
    assert story.do(requests.Ves())[0].disk_mib
    story.do(requests.Apply(story.ve, story.do(requests.Plan(story.ve)).plan))
    assert story.fleet.where(VM) == story.others[-1]


def test_a_start_elsewhere_takes_the_disk_over() -> None:
    story = stopped()
    story.invariants.latest[VM].written += TIB
    story.do(requests.Drain(story.home, wait=False))
    story.do(requests.Start(VM))
    assert story.fleet.where(VM) != story.home
    assert VM not in story.store.images


def test_a_stop_stores_a_disk_that_is_saved_periodically() -> None:
    story = stopped('durability = "every 10 s"')
    story.pass_time(30.0)
    assert is_stored(story)


def stopped_with_a_seal() -> Story:
    story = Story("", RESTART)
    story.do(requests.Checkpoint("a"))
    story.write()
    story.do(requests.Stop(VM))
    return story


def holders(story: Story) -> list[str]:
    """The hosts of the disk and of its replica, which has all writes and the seal."""
    replica, volume = story.store.replicas[VM], story.invariants.lineages[VM].current
    assert replica.in_sync
    assert replica.data.writes == story.invariants.latest[VM].writes
    assert len(replica.seals) == 1
    assert not is_stored(story)
    return [*volume.hosts, replica.host.name]


@pytest.mark.parametrize("role", [0, 1], ids=["disk", "replica"])
def test_a_stopped_disk_regains_its_second_copy_but_not_during_a_reboot(role: int) -> None:
    story = stopped_with_a_seal()
    before = holders(story)
    story.luc.crash_host(before[role])
    story.pass_time(REBOOT_S - QUIET_S)
    assert holders(story) == before
    assert story.do(requests.Ps(stopped=True))[0].at_risk
    story.pass_time(5 * QUIET_S if role else promotion.LOST_S + expiry.TEND_S)
    assert before[role] not in holders(story)
    assert not story.do(requests.Ps(stopped=True))[0].at_risk
    story.luc.repair_host(before[role])
    story.pass_time(QUIET_S)
    story.end()


def test_a_host_repairs_few_disks_at_a_time_and_starves_none() -> None:
    disks = [LocalDisk(f"d{n}", f"a.{n}", ended=True, replicated=True, unsaved_bytes=1) for n in range(6)]
    repairs = Repairs()

    def ordered_at(now_s: float) -> set[str]:
        repairs.listed(disks, now_s)
        for disk in repairs.due:
            repairs.ordered(disk, now_s)
        return repairs.due

    assert [len(ordered_at(now_s)) for now_s in (0.0, 60.0, 120.0)] == [0, 4, 0]
    assert ordered_at(3600.0) > {"d4", "d5"}


@pytest.mark.parametrize("write", [1, 2])
def test_a_promotion_survives_a_failed_write_of_its_record(write: int) -> None:
    story = stopped_with_a_seal()
    story.luc.crash_host(story.home)
    story.pass_time(promotion.LOST_S)
    change, writes = promotion.change, count(1)

    async def failing(*arguments: Any) -> Lineage:
        if next(writes) == write:
            raise Refused("the registry has failed")
        return await change(*arguments)

    with patch.object(promotion, "change", failing):
        story.pass_time(3 * expiry.TEND_S)
    assert story.home not in holders(story)


def test_the_removal_of_its_host_repairs_a_stopped_disk_at_once() -> None:
    story = stopped_with_a_seal()
    _, replica = holders(story)
    story.luc.crash_host(story.home)
    story.pass_time(QUIET_S)
    story.do(requests.Remove(story.home))
    story.pass_time(4 * QUIET_S)
    assert holders(story)[0] == replica
    assert story.home not in holders(story)


def test_a_host_keeps_a_stored_disk_for_the_next_start() -> None:
    story = Story()
    story.do(requests.Migrate(VM, story.others[-1]))
    data = story.invariants.latest[VM]
    story.do(requests.Stop(VM, store=True))
    story.pass_time(3 * REST_S)
    story.do(requests.Start(VM))
    assert story.invariants.latest[VM] is data
    story.end()


def test_a_stored_disk_is_not_used_again_after_its_image_has_changed() -> None:
    story = stopped()
    story.do(requests.Store(VM))
    story.store.add(VM, Disk("mini", 1234, story.invariants.latest[VM].writes))
    story.do(requests.Start(VM))
    assert story.invariants.latest[VM].written >= 1234
    story.pass_time(10.0)
    assert len(story.fleet.disks.on[story.fleet.host(story.home)]) == 1


def test_a_disk_that_cannot_be_taken_over_goes_through_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    story = stopped()
    monkeypatch.setattr("lucos.volumes.manager.all_upgraded", AsyncMock(return_value=False))
    story.do(requests.Drain(story.home, wait=False))
    begin = story.fleet.disks.begin

    def refuse_sources(*args: Any) -> float:
        if any(attachment.source for attachment in args[-1].values()):
            raise Refused("its disk service runs an earlier release")
        return begin(*args)

    story.fleet.disks.begin = refuse_sources
    story.type("start", requests.Start(VM))
    story.pass_time(120.0)
    assert VM in story.fleet.running()


def test_a_full_drive_drops_a_stored_disk_but_uploads_none() -> None:
    story = stopped()
    story.fleet.disks.full.add(story.home)
    story.pass_time(2 * QUIET_S)
    assert not is_stored(story)
    story.do(requests.Stop(VM, store=True))
    story.pass_time(2 * QUIET_S)
    assert not story.fleet.disks.on[story.fleet.host(story.home)]


@pytest.mark.parametrize("command", [requests.Stop(VM, store=True), requests.Store(VM)])
def test_commands_that_need_the_image_have_it_stored(command: requests.Request[Any]) -> None:
    story = stopped(vms="xy")
    assert not is_stored(story)
    story.do(command)
    assert is_stored(story)


def test_the_image_of_a_stopped_vm_is_refused_while_its_host_is_unreachable() -> None:
    story = stopped()
    story.luc.crash_host(story.home)
    assert "luc image log a.x" in story.type("export", requests.Store(VM)).error


def test_a_vm_whose_image_is_a_stopped_vm_begins_with_its_newest_data() -> None:
    story = stopped()
    copy = parse_ve(
        f'[ve]\nname = "b"\nimage = "{VM}"\ndisk = "fresh"\n[[vm]]\nname = "x"\nmemory_mib = 96\n'
    )
    story.do(requests.Run(copy))
    assert story.invariants.began["b.x"] == story.invariants.latest[VM].writes
    story.do(requests.Start(VM))
    story.write()
    story.do(requests.Stop(VM))
    story.do(requests.Stop("b"))
    for host in story.others:
        story.do(requests.Drain(host))
    story.do(requests.Start("b"))
    assert story.invariants.began["b.x"] == story.invariants.latest[VM].writes
