"""Detached, stopped and trashed disks stay out of the image store."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from lucos.api import requests
from lucos.common.errors import OperationFailed
from lucos.control.queries.data_at_risk import ClusterRedundancy
from lucos.environments.workflows.disks.expiry import TEND_S
from lucos.environments.workflows.disks.promotion import LOST_S
from lucos.monitoring.doctor.checks.volumes import judge_volumes
from lucos.simulator.agent import SimulatedAgent
from lucos.volumes import moves
from lucos.volumes.settings import QUIET_S
from support.history.draws import KINDS, RESTART
from support.history.scripted import described
from support.storage.volume_story import VM, Story, fill_store

DISK = "d+disk"


class Pooled(Story):
    def __init__(self, reliability: str = "") -> None:
        super().__init__("", reliability, disk="d")
        self.written = {name: self.invariants.latest[name].writes for name in (VM, DISK)}

    @property
    def uploaded(self) -> set[str]:
        images = self.store.images.values()
        return {name for name, it in self.written.items() if any(it & i.latest.data.writes for i in images)}

    def remove(self, host: str) -> None:
        self.luc.crash_host(host)
        self.out.add(host)
        self.pass_time(QUIET_S)
        self.do(requests.Remove(host))
        self.take_out(host)


@pytest.mark.sample(2)
@pytest.mark.parametrize("reliability", ["", RESTART])
@pytest.mark.parametrize("place", ["home", "replica", "third", "home is lost", "both are lost"])
def test_a_detached_disk_goes_to_a_vm_on_any_host(place: str, reliability: str) -> None:
    story = Pooled(reliability)
    story.do(requests.DetachDisk("d"))
    replica = story.store.replicas[DISK].host.name
    host = {"home": story.home, "replica": replica}.get(place, min({*story.others} - {replica}))
    if host != story.home:
        story.do(requests.Migrate(VM, host))
        story.pass_time(QUIET_S)
    if "lost" in place:
        story.remove(story.home)
    if "both" in place:
        story.pass_time(4 * QUIET_S)
        story.remove(replica)
    for request in (requests.AttachDisk("d", VM), requests.DetachDisk("d")):
        story.do(request)
    assert story.invariants.latest[DISK].writes >= story.written[DISK]
    assert story.store.replicas[DISK].in_sync
    assert not story.uploaded


def test_a_vm_that_fails_over_from_the_store_gets_a_stored_disk() -> None:
    story = Pooled()
    story.do(requests.DetachDisk("d"))
    story.do(requests.Run(described("b", "x", KINDS.index(('durability = "host"', RESTART)), "")))
    story.do(requests.AttachDisk("d", "b.x"))
    assert story.uploaded == {DISK}


def test_a_detach_reports_a_single_copy() -> None:
    story = Pooled()
    story.fleet.disks.leaving.update(story.others)
    assert "luc disk snapshot d" in story.type("detach", requests.DetachDisk("d")).error
    assert not story.uploaded
    story.do(requests.SnapshotDisk("d", store=True))
    assert story.uploaded == {DISK}


@pytest.mark.parametrize(("outage_s", "fails"), [(120.0, False), (300.0, True)])
def test_a_detach_outlasts_an_outage_during_its_copy(outage_s, fails, monkeypatch) -> None:
    story, local_disk, began_s = Pooled(), moves.local_disk, []

    async def reported(*question):
        disk, now_s = await local_disk(*question), story.luc.simulation.now_s
        if began_s and began_s[0] + 60.0 < now_s < began_s[0] + 70.0:
            return None  # its host misses some polls, too
        if began_s and now_s < began_s[0] + outage_s:
            return replace(disk, replica="", resyncing=now_s < began_s[0] + 5.0, at_risk="its link is down")
        if disk.resyncing:
            began_s.append(now_s)
        return disk

    monkeypatch.setattr(moves, "local_disk", reported)
    agent = SimulatedAgent(story.luc, story.home)
    with pytest.raises(OperationFailed, match="its link is down") if fails else nullcontext():
        assert agent.run(agent.call(requests.DetachDisk("d"))).ok
    assert began_s


def test_a_detach_outlasts_an_outage_of_the_registry_during_its_copy(monkeypatch) -> None:
    story = Pooled()
    disks, simulation, cut_off = story.fleet.disks, story.luc.simulation, story.luc.registry.cut_off
    monkeypatch.setattr(disks, "_settings", replace(disks._settings, disk_copy_mibps=0.2))
    agent, began_s = SimulatedAgent(story.luc, story.others[-1]), simulation.now_s
    simulation.schedule(30.0, lambda: cut_off.add(story.others[-1]))
    simulation.schedule(50.0, cut_off.clear)
    assert agent.run(agent.call(requests.DetachDisk("d"))).ok
    assert simulation.now_s > began_s + 50.0
    assert story.store.replicas[DISK].in_sync


def test_stopped_disks_survive_a_host_that_never_returns_from_its_reboot() -> None:
    story = Pooled()
    story.do(requests.Stop(VM))
    story.do(requests.Evacuate(), host=story.home)
    story.remove(story.home)
    story.do(requests.Start(VM))
    assert all(story.invariants.began[name] >= writes for name, writes in story.written.items())
    assert not story.uploaded


def test_a_host_keeps_the_disks_that_no_other_takes() -> None:
    story = Pooled()
    story.do(requests.Stop(VM))
    for host in story.others:
        story.do(requests.Drain(host))
    story.do(requests.Drain(story.home))
    assert story.store.replicas[VM].in_sync
    assert "no other host takes" in story.type("leave", requests.Depart(), (), story.home).error
    assert not story.uploaded


def test_only_the_last_host_to_leave_uploads() -> None:
    story = Pooled()
    story.do(requests.Stop(VM))
    for host in story.others:
        story.do(requests.Depart(), host=host)
        story.luc.oracle.left(host)
        story.pass_time(1.0)
        story.take_out(host)
    story.do(requests.Drain(story.home))
    story.do(requests.DetachDisk("d"))
    assert not story.uploaded
    story.do(requests.Depart(), host=story.home)
    assert story.uploaded == {VM, DISK}


@pytest.mark.sample(2)
@pytest.mark.parametrize("writes", range(5))
@pytest.mark.parametrize("victim", ["home", "others"])
def test_a_removed_ve_outlasts_its_drained_host(victim: str, writes: int) -> None:
    story = Pooled(RESTART)
    story.do(requests.Checkpoint("a"))
    story.write()
    last = story.invariants.latest[VM].writes
    story.do(requests.Delete("a"), VM)
    story.pass_time(QUIET_S)
    if writes:
        hosts = [story.home] if victim == "home" else story.others[:2]
        story.at_write(2 * writes, lambda: [story.fault(it, "off", 8.0) for it in hosts], first="")
        story.type("drain", requests.Drain(story.home), (), story.others[2])
        story.pass_time(3 * QUIET_S)
    story.do(requests.Drain(story.home))
    assert not story.fleet.disks.on[story.fleet.host(story.home)]
    assert len(story.trash()) == 1
    story.remove(story.home)
    story.do(requests.Undo("a"), VM)
    assert story.invariants.latest[VM].writes >= last
    assert not story.uploaded
    assert all(map(story.invariants.copies_of, story.checkpoints()[0].disks.values()))
    story.end()


def test_a_host_stays_with_trash_that_no_other_takes() -> None:
    story = Story()
    story.do(requests.Delete("a"), VM)
    story.fleet.disks.leaving.update(story.others)
    ((_, old),) = story.trash()
    assert f"luc trash rm {old.id}" in story.type("leave", requests.Depart(), (), story.home).error


def test_a_removed_disk_replaces_a_newer_one_where_it_lies() -> None:
    story = Pooled()
    story.do(requests.Delete("a"), VM)
    ((_, old),) = story.trash()
    story.do(requests.Run(story.ve))
    story.write()
    story.do(requests.Recover(old.id, restart=True), VM)
    assert story.invariants.began[VM] >= story.written[VM]
    assert not story.uploaded
    story.end()


@pytest.mark.sample(2)
@pytest.mark.parametrize("reliability", ["", RESTART])
@pytest.mark.parametrize("then", ["drain", "lose home", "lose twin", "undo", "delete"])
def test_the_checkpoint_of_a_removed_vm_stays_in_two_pools(then: str, reliability: str) -> None:
    story, counts = Story("", reliability, "xy"), set[int]()
    story.do(requests.Checkpoint("a"))
    sealed, laws = story.checkpoints()[0].disks[VM], story.invariants
    writes = laws.copies_of(sealed)[story.home].writes
    story.write()
    story.simulation.after_each.append(lambda: counts.add(len(laws.copies_of(sealed))))
    story.do(requests.Delete(VM), VM)
    story.pass_time(2 * QUIET_S)
    (twin,) = laws.copies_of(sealed).keys() - {story.home}
    if then == "drain":
        story.do(requests.Drain(story.home))
    elif then == "undo":
        story.do(requests.Undo("a"), VM)
    story.pass_time(2 * QUIET_S)
    assert min(counts) == 2
    if "lose" in then:
        Pooled.remove(story, twin if "twin" in then else story.home)
        story.pass_time(2 * TEND_S)
        assert len(laws.copies_of(sealed).keys() - story.out) == 2
    if then != "delete":
        story.do(requests.Restore("a", 1), VM, "a.y")
        assert laws.began[VM] == writes
        story.pass_time(2 * QUIET_S)
        assert len(laws.copies_of(sealed).keys() - story.out - {""}) >= 2  # the twin stays for a day
    story.end()


@pytest.mark.slow
@pytest.mark.parametrize("then", ["returns", "both are removed"])
@pytest.mark.parametrize("victim", ["home", "twin"])
def test_the_checkpoint_of_a_removed_vm_regains_its_second_copy(victim: str, then: str) -> None:
    story = Story(vms="xy")
    for request in (requests.Checkpoint("a"), requests.Delete(VM), requests.Stop("a.y", store=True)):
        story.do(request, VM)
    story.pass_time(2 * QUIET_S)
    sealed, laws = story.checkpoints()[0].disks[VM], story.invariants
    writes = laws.copies_of(sealed)[story.home].writes
    kept, lost = sorted(laws.copies_of(sealed), key=lambda it: (it == story.home) == (victim == "home"))

    def reported() -> str:
        reachable = {*story.members} - {lost}
        redundancy = ClusterRedundancy({}, lineages := [laws.lineages[VM]], reachable=reachable)
        assert len([*judge_volumes("", lineages, {}, redundancy)]) == len(redundancy.degradations())
        return str(redundancy.degradations())

    story.luc.crash_host(lost)
    story.out.add(lost)
    assert f"removed {VM} has a copy on {lost}" in reported()
    story.pass_time(LOST_S + 3 * TEND_S)
    assert len(laws.copies_of(sealed).keys() - {lost, ""}) == 2
    assert reported() == "[]"
    if then == "returns":
        story.join()
        story.pass_time(2 * QUIET_S)
    else:
        Pooled.remove(story, lost)
        assert "" not in laws.copies_of(sealed)
        Pooled.remove(story, kept)
    story.do(requests.Restore("a", 1), VM, "a.y")
    assert laws.began[VM] == writes
    story.end()


@pytest.mark.sample(1)
@pytest.mark.parametrize("reliability", ["", RESTART])
@pytest.mark.parametrize("how", ["added again", "trash restore", "from store"])
def test_the_checkpoint_of_a_replaced_disk_is_restored_from_the_trash(how, reliability, monkeypatch) -> None:
    monkeypatch.setattr("support.history.scripted.PATIENCE_S", 600.0)  # the undo copies 20 minutes of writes
    story = Story("", reliability, "xy")
    laws, both = story.invariants, (VM, "a.y")
    if how == "trash restore":
        story.do(requests.Delete("a"), *both)
        story.do(requests.Run(story.ve))
        story.write()
    story.do(requests.Checkpoint("a"))
    sealed = story.checkpoints()[0].disks[VM]
    copies = laws.copies_of(sealed)
    story.write()
    if how == "added again":
        story.do(requests.Delete(VM), VM)
        story.do(requests.Apply(story.ve, story.do(requests.Plan(story.ve)).plan))
    elif how == "trash restore":
        story.do(requests.Recover(laws.lineages[VM].trash[0].id, restart=True), VM)
    else:
        story.do(requests.Stop("a"))
        for host in copies:
            story.fault(host, "off", 200.0)
        story.pass_time(30.0)
        story.do(requests.Start("a", from_store=True), *both)
        story.pass_time(2 * TEND_S)
    story.write()
    story.pass_time(1.0)
    newer = laws.latest[VM].writes
    assert len(laws.copies_of(sealed)) == 2
    assert "has checkpoints" in story.type("rm", requests.Discard(laws.lineages[VM].trash[-1].id)).error
    story.do(requests.Restore("a"), *both)
    assert laws.began[VM] == copies[min(copies)].writes
    story.do(requests.Undo("a"), *both)
    assert laws.began[VM] >= newer
    story.do(requests.Restore("a"), *both)
    story.pass_time(2 * QUIET_S)
    assert len(laws.copies_of(sealed)) >= 2
    assert not any(image.latest.data.writes for image in story.store.images.values())
    story.end()


@pytest.mark.slow
@pytest.mark.parametrize("writes", range(1, 24, 6))
@pytest.mark.parametrize("returns", [True, False])
def test_a_restore_from_the_trash_continues_after_a_power_cut(writes: int, returns: bool) -> None:
    story = Story("", RESTART, "xy")
    story.do(requests.Checkpoint("a"))
    sealed, laws = story.checkpoints()[0].disks[VM], story.invariants
    before = laws.copies_of(sealed)[story.home].writes
    story.write()
    story.do(requests.Delete(VM), VM)
    story.pass_time(QUIET_S)
    story.at_write(writes, lambda: story.fault(story.home, "off", 8.0 if returns else 2000.0), first="")
    story.type("restore", requests.Restore("a"), [VM, "a.y"], story.home)
    story.pass_time(4 * QUIET_S)
    story.do(requests.Restore("a"), VM, "a.y")
    assert laws.began[VM] == before
    assert "" not in laws.copies_of(sealed)
    story.end()


@pytest.mark.sample(1)
def test_a_purge_spares_the_twin_of_a_lost_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    story = Story("", RESTART)
    laws = story.invariants
    story.do(requests.Delete("a"), VM)
    story.do(requests.Run(story.ve))
    story.write()
    story.do(requests.Checkpoint("a"))
    story.do(requests.Recover(laws.lineages[VM].trash[0].id, restart=True), VM)
    story.pass_time(QUIET_S)
    Pooled.remove(story, next(it.hosts[0] for _, it in story.trash() if it.twin_disk))
    fill_store(monkeypatch)
    story.purge()
    story.pass_time(QUIET_S)
    story.do(requests.Restore("a"), VM)
    story.end()
