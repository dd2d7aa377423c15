"""Sealed checkpoints of replicated VMs on simulated hosts, under the volume invariants."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import count
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from lucos.api import requests
from lucos.control.roster import NAMES, Named
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.records.checkpoints import FOR_BACKUP
from lucos.environments.workflows import restore
from lucos.environments.workflows.checkpoint import SnapshotVms
from lucos.hypervisors.simulated.disks import TORN, Disks
from lucos.images.stores.base import StoreFull
from lucos.simulator.agent import SimulatedAgent
from support.history.draws import KINDS, RESTART
from support.history.scripted import described
from support.storage.volume_story import VM, Story, fill_store

REPLICATED = 'durability = "replicated"'


class Sealed(Story):
    """The VE has two checkpoints, and later writes."""

    def __init__(self, of_ve: str = "", reliability: str = RESTART, vms: str = "x") -> None:
        super().__init__(of_ve, reliability, vms, "d")
        self.fleet.disks.late_share = 0.0
        for _ in range(2):
            self.do(requests.Checkpoint("a"))
            self.write()
        self.pass_time(6.0)
        self.first = self.checkpoints()[0].disks[VM]
        self.replica = self.store.replicas[VM].host.name
        self.third = next(host for host in self.others if host != self.replica)
        self.writes = self.invariants.copies_of(self.first)[self.home].writes

    @property
    def holders(self) -> set[str]:
        return {*self.invariants.copies_of(self.first)}

    def wait(self, request: requests.Request[object], *back: str) -> None:
        """Uploads are slow, and continue after Ctrl-C."""
        for _ in range(30):
            if (answer := self.type(request.op, request, back)).error != "Ctrl-C":
                break
        assert answer.ok, answer.error

    def lose(self, host: str) -> None:
        self.luc.crash_host(host)
        self.out.add(host)
        self.pass_time(60.0)
        self.do(requests.Remove(host))
        self.take_out(host)

    def roll_back(self) -> None:
        self.wait(requests.Restore("a", 1), VM, "a.y", "d+disk")
        assert self.invariants.began[VM] == self.writes


def test_a_checkpoint_stays_on_the_host_and_its_replica() -> None:
    story = Sealed()
    story.do(requests.Stop("a"))
    story.pass_time(1300.0)
    story.do(requests.Start("a"))
    story.do(requests.Migrate(VM, story.replica))
    story.pass_time(130.0)
    assert story.holders == {story.home, story.replica}
    story.do(requests.Forget("a", 1))
    story.pass_time(1.0)
    assert not story.holders


@pytest.mark.sample(1)
@pytest.mark.parametrize("lost", ["home", "replica"])
@pytest.mark.parametrize("kind", [(REPLICATED, ""), ("", RESTART)])
def test_a_checkpoint_is_restored_after_the_loss_of_a_host(kind: tuple[str, str], lost: str) -> None:
    story = Sealed(*kind)
    assert not story.do(requests.Losses(getattr(story, lost)))
    story.lose(getattr(story, lost))
    story.roll_back()
    assert "" not in story.holders
    story.end()


@pytest.mark.sample(1)
@pytest.mark.parametrize("last", ["stop, restart later", "checkpoint", "stop"])
def test_a_failover_after_the_end_of_replication_has_the_last_checkpoint_or_stop(last: str) -> None:
    story = Sealed()
    if last != "checkpoint":
        for request in (requests.Forget("a", 1), requests.Forget("a", 2), requests.Stop("a")):
            story.do(request)
        story.do(requests.Start("a"))
    for kind in [("", "")] * ("later" in last) + [('durability = "host"', RESTART)]:
        plain = described("a", "x", KINDS.index(kind), "d")
        story.type("apply", requests.Apply(plain, story.do(requests.Plan(plain)).plan))
        story.pass_time(120.0)
    assert story.ves()["a"].vms[0].durability == "host"
    story.invariants.allow([VM, "d+disk"])
    story.luc.crash_host(story.home)
    story.pass_time(60.0)
    assert story.fleet.where(VM) != story.home
    assert {*story.writes} <= {*story.invariants.began[VM]}


@pytest.mark.parametrize("then", ["nothing", "rename", "rm"])
def test_a_seal_is_listed_and_read_by_its_number(then: str) -> None:
    story = Sealed(vms="xy")
    made = story.do(requests.Checkpoint("a"))[0].image
    assert made == story.do(requests.Checkpoints("a"))[-1].images[VM] == f"{VM}@3"
    assert story.holders == {story.home, story.replica}
    if then == "rename":
        story.do(requests.Stop("a"))
        story.do(requests.Rename("a", "b"))
    elif then == "rm":
        story.wait(requests.Delete(VM), VM)
    first = story.do(requests.Checkpoints())[0].images["b.x" if then == "rename" else VM]
    assert first.endswith("@1")
    story.wait(requests.Store(first))
    assert story.store.get(first).data.writes == story.writes


def test_a_seal_gets_no_number_that_a_host_of_the_last_release_would_misread() -> None:
    story = Sealed()
    story.type("join", lambda agent: NAMES.put(agent, "h9", Named("", "h9", witness=False)))
    story.do(requests.Checkpoint("a"))
    assert story.do(requests.Checkpoints("a"))[-1].images == story.checkpoints()[-1].disks


def test_the_image_of_a_running_vm_is_its_last_checkpoint() -> None:
    story = Sealed()
    last = story.invariants.copies_of(story.checkpoints()[-1].disks[VM])[story.home].writes
    for image in (VM, story.first):
        story.wait(requests.Store(image))
        assert story.store.get(VM).data.writes == last


def test_a_start_from_the_store_names_the_newer_copies() -> None:
    story = Sealed(REPLICATED, "")
    back_up = partial(SnapshotVms, ve="a", vms=(), note=FOR_BACKUP, time_s=1.0, temporary=True)
    assert story.type("backup", lambda agent: agent.runtime.ask(ENVIRONMENTS, back_up, 60.0)).ok
    story.do(requests.Stop("a"))
    for host in (story.home, story.replica):
        story.luc.crash_host(host)
    story.pass_time(30.0)
    refusal = story.type("start", requests.Start("a")).error
    story.wait(requests.Start("a", from_store=True), VM, "d+disk")
    for text in (refusal, next(line for line in story.lines if "volume.behind" in line)):
        assert "luc backup restore a" in text
        assert "luc checkpoint restore a" in text
    story.do(requests.Store(VM))


@pytest.mark.sample(1)
@pytest.mark.parametrize("stopped", [True, False])
def test_restores_and_their_undo_upload_nothing(stopped: bool) -> None:
    story = Sealed(vms="xy")
    if stopped:
        story.do(requests.Stop(VM))
        story.do(requests.Checkpoint("a"))
    before = story.invariants.latest[VM]
    story.roll_back()
    story.do(requests.Undo("a"), VM, "a.y", "d+disk")
    story.do(requests.Start("a"))
    assert story.invariants.began[VM] == before.writes
    story.do(requests.Restore("a"), VM, "a.y", "d+disk")
    story.roll_back()
    story.pass_time(70.0)
    assert story.holders == {story.home, story.replica}
    assert not any(image.latest.data.writes for image in story.store.images.values())
    story.wait(requests.Store(VM))
    assert story.store.get(VM).data.writes == story.writes


@pytest.mark.slow
def test_a_restore_continues_on_the_replica_and_keeps_the_replaced_data() -> None:
    story = Sealed()
    before = story.invariants.latest[VM]

    def cut_power() -> None:
        if TORN in story.store.replicas[VM].data.writes:
            story.simulation.after_each.remove(cut_power)
            story.fault(story.home, "off", 9000.0)

    story.simulation.after_each.append(cut_power)
    assert not story.type("restore", requests.Restore("a", 1), [VM, "d+disk"], story.third).ok
    story.pass_time(1500.0)
    assert story.invariants.began[VM] == story.writes
    story.wait(requests.Undo("a"), VM, "d+disk")
    assert story.invariants.began[VM] == before.writes
    story.end()


@pytest.mark.slow
def test_a_host_that_returns_after_a_failover_uploads_no_checkpoint() -> None:
    story = Sealed()
    story.fault(story.home, "off", 60.0)
    story.pass_time(600.0)
    story.purge()
    story.pass_time(10.0)
    assert len(story.holders - {""}) == 2
    assert not any(disk.seals for disk in story.fleet.disks.on[story.fleet.host(story.home)].values())


@pytest.mark.slow
def test_a_renamed_ve_resumes_from_a_sealed_checkpoint_with_memory() -> None:
    story = Sealed()
    story.do(requests.Checkpoint("a", memory=True))
    writes = story.invariants.copies_of(story.checkpoints()[-1].disks[VM])[story.home].writes
    story.write()
    story.do(requests.Rename("a", "b", restart=True))
    story.do(requests.Restore("b"), "b.x", "d+disk")
    assert story.invariants.began["b.x"] == writes
    assert any("vm.resume" in line for line in story.lines)
    assert not any(image.latest.data.writes for image in story.store.images.values())
    story.do(requests.Forget("b", 3))
    assert not story.store.memories


@pytest.mark.slow
def test_a_full_drive_purges_the_data_from_before_a_restore() -> None:
    story = Sealed()
    story.roll_back()
    assert story.trash()
    story.invariants.crowded = True
    story.fleet.disks.full.add(story.home)
    story.pass_time(70.0)
    assert not story.trash()


@pytest.mark.parametrize("source_fails", [False, True])
def test_a_checkpoint_holds_no_guest_while_a_disk_follows_its_vm(source_fails: bool) -> None:
    story, held = Story(), []
    story.do(requests.Migrate(VM, story.others[0]))
    domain = story.fleet.host(story.others[0]).domains[VM]
    (disk,) = story.fleet.disks.of(domain)
    assert disk.source
    story.simulation.after_each.append(lambda: held.append(disk.source and domain.busy))
    if source_fails:
        story.simulation.schedule(2.0, partial(story.luc.crash_host, story.home))
    answer = story.type("checkpoint", requests.Checkpoint("a"), host=story.others[0])
    assert not any(held)
    assert f"is still being copied from {story.home}" in answer.error if source_fails else answer.ok


@pytest.mark.parametrize("store", ["full", "slow"])
def test_a_degraded_vm_is_restored_in_place(store: str, monkeypatch: pytest.MonkeyPatch) -> None:
    story = Sealed()
    disks = story.fleet.disks
    if store == "full":
        fill_store(monkeypatch)
    else:
        monkeypatch.setattr(disks, "_settings", replace(disks._settings, upload_mibps=0.001))
    disks.leaving.update({*story.others} - {story.replica})
    story.luc.crash_host(story.replica)
    story.pass_time(200.0)
    story.do(requests.Restore("a", 1), VM, "d+disk")
    assert story.invariants.began[VM] == story.writes
    story.do(requests.Undo("a"), VM, "d+disk")
    assert story.invariants.began[VM] > story.writes


@pytest.mark.parametrize("fits", [True, False])
@pytest.mark.parametrize("reliability", [RESTART, ""])
def test_a_restore_on_another_host_copies_before_it_stops_the_vm(
    fits: bool, reliability: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    story, place = Sealed("", reliability), restore._place
    monkeypatch.setattr(restore, "_place", lambda *args: place(*args[:-1], {VM: story.third}))
    fill_store(monkeypatch)
    if fits:
        story.roll_back()
        assert story.holders == {story.home, story.third}
    else:
        story.fleet.disks.leaving.add(story.third)
        assert "does not take" in story.type("restore", requests.Restore("a", 1), [VM, "d+disk"]).error
    assert VM in story.fleet.running()
    assert story.fleet.where(VM) == (story.third if fits else story.home)


def test_a_degraded_vm_has_its_checkpoint_copied_to_the_next_replica() -> None:
    story = Sealed()
    story.luc.crash_host(story.replica)
    story.write()
    story.wait(requests.Checkpoint("a"))
    holders = {*story.invariants.copies_of(story.checkpoints()[-1].disks[VM])}
    assert len(holders - {"", story.replica}) == 2


@pytest.mark.sample(1)
@pytest.mark.parametrize("stopped", [True, False])
def test_a_seal_with_one_copy_on_a_full_drive_waits_for_a_replica(stopped: bool) -> None:
    story = Sealed()
    if stopped:
        story.do(requests.Stop("a"))
    story.fleet.disks.leaving.update({*story.others} - {story.replica})
    story.fleet.disks.full.add(story.home)
    story.lose(story.replica)
    story.pass_time(200.0)
    assert story.holders == {story.home}
    story.fleet.disks.leaving.remove(story.third)
    story.fleet.disks.poll()
    story.pass_time(1000.0 if stopped else 60.0)
    assert story.holders == {story.home, story.third}


def test_host_rm_lists_a_checkpoint_that_has_no_other_copy() -> None:
    story = Sealed()
    story.luc.crash_host(story.replica)
    story.pass_time(15.0)
    assert any(f": {VM}@" in line for line in story.do(requests.Losses(story.home)))


@pytest.mark.sample(1)
@pytest.mark.parametrize("verb", ["migrate", "rm", "restore", "store", "export", "start", "leave", "apply"])
def test_no_command_leaves_a_checkpoint_with_one_copy(verb: str) -> None:
    story, single = Sealed(vms="xy"), set[str]()
    laws = story.invariants
    story.simulation.after_each.append(
        lambda: single.update(it for it in laws.sealed_disks() if not laws.survives_a_loss(it))
    )
    plain = described("a", "xy", KINDS.index(('durability = "host"', RESTART)), "d")
    commands: dict[str, list[requests.Request]] = {
        "migrate": [requests.Migrate(VM, story.third)],
        "rm": [requests.Delete(VM)],
        "restore": [requests.Restore("a", 2)],
        "store": [requests.Stop(VM, store=True)],
        "export": [requests.Store(story.first)],
        "start": [requests.Stop(VM), requests.Drain(story.home, wait=False), requests.Start(VM)],
        "apply": [requests.Apply(plain, story.do(requests.Plan(plain)).plan)],
        "leave": [requests.Drain(story.replica), requests.Depart()],
    }
    for request in commands[verb]:
        story.type(verb, request, [VM, "a.y", "d+disk"], story.replica)
        story.pass_time(590.0)
    assert ("" in story.holders) == (verb not in ("rm", "migrate", "leave", "restore", "start"))
    assert not single


@pytest.mark.sample(1)
@pytest.mark.parametrize("power_cut", [False, True])
def test_a_removed_ve_is_recovered_where_it_lies(power_cut: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    story = Sealed()
    before = story.invariants.latest[VM]
    fill_store(monkeypatch)
    story.do(requests.Delete("a"), VM)
    assert story.holders == {story.home}

    def cut_power() -> None:
        if story.invariants.lineages[VM].current:
            story.simulation.after_each.remove(cut_power)
            story.fault(story.home, "off", 40.0)

    if power_cut:
        story.simulation.after_each.append(cut_power)
        assert not story.type("undo", requests.Undo("a"), [VM], story.third).ok
        story.pass_time(60.0)
    story.wait(requests.Undo("a"), VM)
    assert story.invariants.began[VM] == before.writes
    story.pass_time(60.0)
    assert len(story.holders) == 2
    story.roll_back()


def test_a_superseded_disk_is_recovered_where_it_lies(monkeypatch: pytest.MonkeyPatch) -> None:
    story = Story("", RESTART)
    before = story.invariants.latest[VM]
    fill_store(monkeypatch)
    story.fault(story.home, "off", 60.0)
    story.pass_time(90.0)
    story.write()
    ((_, old),) = story.trash()
    story.do(requests.Recover(old.id, restart=True), VM)
    assert story.invariants.began[VM] == before.writes
    story.end()


@pytest.mark.sample(2)
@pytest.mark.parametrize("verb", ["leave", "drain both", "drain", "start", "reboot", "replica leaves"])
def test_a_stopped_disk_moves_with_two_copies_of_its_seals(
    verb: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    story, copies = Sealed(), set[int]()
    story.do(requests.Stop("a"))
    fill_store(monkeypatch)
    story.simulation.after_each.append(lambda: copies.add(len(story.holders)))
    both = story.replica, story.home
    host = story.replica if verb == "replica leaves" else story.home
    commands: dict[str, list[requests.Request]] = {
        "drain": [requests.Drain(host)],
        "drain both": [*map(requests.Drain, both)],
        "start": [*(requests.Drain(it, wait=False) for it in both), requests.Start("a")],
        "reboot": [requests.Evacuate()],
    }
    for request in commands.get(verb, [requests.Depart()]):
        story.do(request, host=host)
    story.pass_time(130.0 if verb == "start" else 0.0)
    assert (host in story.holders) == ("leave" not in verb and verb != "start")
    assert bool(story.fleet.disks.on.get(story.fleet.host(host))) == (verb == "reboot")
    assert not any("volume.unsaved" in line for line in story.lines)
    assert copies == {2}
    if "leave" not in verb:
        story.do(requests.Start("a"))
        story.roll_back()


@pytest.mark.slow
@pytest.mark.parametrize("writes", range(1, 6))
@pytest.mark.parametrize("victim", ["home", "replica"])
def test_a_power_cut_during_a_move_loses_nothing(victim: str, writes: int) -> None:
    story, seen = Sealed(), count(1)
    story.do(requests.Stop("a"))
    story.pass_time(6.0)

    def cut_power(key: str) -> None:
        if key.startswith("volume/") and next(seen) == writes:
            story.simulation.schedule(0.0, partial(story.fault, getattr(story, victim), "off", 40.0))

    story.luc.registry.on_write.append(cut_power)
    story.type("drain", requests.Drain(story.home), host=story.third)
    story.pass_time(120.0)
    story.wait(requests.Drain(story.home))
    story.wait(requests.Start("a"))
    story.roll_back()
    story.end()


def test_a_drain_moves_an_unreplicated_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    story = Story()
    fill_store(monkeypatch)
    story.do(requests.Stop("a"))
    assert not story.do(requests.Drain(story.home)).stuck
    story.luc.crash_host(story.home)
    story.pass_time(30.0)
    story.do(requests.Start("a"))
    assert len(story.invariants.latest[VM].writes) >= 20


def test_a_disk_moves_after_a_failed_promotion() -> None:
    story = Sealed()
    story.do(requests.Stop("a"))
    story.pass_time(6.0)
    for host in (story.home, story.replica):
        story.fault(host, "off", 100.0)
    story.pass_time(60.0)
    assert not story.type("restore", requests.Restore("a", 1)).ok
    story.pass_time(90.0)
    story.do(requests.Drain(story.home))
    story.roll_back()


def test_a_disk_is_repaired_after_a_failed_move(monkeypatch: pytest.MonkeyPatch) -> None:
    story = Sealed()
    story.do(requests.Stop("a"))
    monkeypatch.setattr(Disks, "take_stopped", Mock(side_effect=StoreFull("too full")))
    assert "cannot take over" in story.type("drain", requests.Drain(story.home)).error
    story.fault(story.home, "off", 8.0)  # closes the disk
    story.lose(story.replica)
    story.pass_time(1100.0)
    assert len(story.holders - story.out) == 2


def test_a_host_stays_while_no_other_accepts_its_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    story = Sealed()
    story.do(requests.Stop("a"))
    monkeypatch.setattr(Disks, "_replica_host", lambda *_: None)
    monkeypatch.setattr("support.history.scripted.PATIENCE_S", 600.0)
    assert "luc stop --store a.x" in story.type("leave", requests.Depart(), (), story.replica).error
    assert "" not in story.holders
    story.do(requests.Stop(VM, store=True))
    story.do(requests.Depart(), host=story.replica)
    assert "" in story.holders


@pytest.mark.parametrize("event", ["", "commit", "migration", "stopped", "lost replica", "apply"])
def test_the_checkpoint_of_an_unreplicated_vm_survives_its_host_without_the_store(event: str) -> None:
    story = Sealed(REPLICATED if event == "apply" else "", "", "xy" if event == "stopped" else "x")
    if event == "commit":
        story.wait(requests.Checkpoint(VM))
    elif event == "migration":
        story.wait(requests.Migrate(VM, story.replica))
    elif event == "stopped":
        for request in (requests.Stop(VM), requests.Checkpoint("a"), requests.Start(VM)):
            story.do(request)
    elif event == "lost replica":
        story.lose(story.replica)
        story.pass_time(240.0)
    elif event == "apply":
        plain = described("a", "x", KINDS.index(("", "")), "d")
        story.do(requests.Apply(plain, story.do(requests.Plan(plain)).plan))
    story.pass_time(70.0)
    host = story.fleet.where(VM)
    assert not [it for it in story.do(requests.Losses(host)) if "a checkpoint of" in it]
    story.write()
    story.lose(host)
    story.roll_back()
    assert "" not in story.holders
    story.end()


@pytest.mark.parametrize("volume", [VM, "d+disk"])
@pytest.mark.parametrize("killed", [False, True])
def test_a_command_that_reads_a_seal_takes_no_disk_from_a_frozen_vm(volume: str, killed: bool) -> None:
    """A paused VM does not fail over, so it continues when its host is back."""
    story = Sealed()
    store = requests.Store(story.checkpoints()[0].disks[volume])
    story.do(requests.Pause("a"))
    story.luc.cut([story.home])
    story.pass_time(30.0)
    if killed:
        story.type("kill", requests.Kill("a"), host=story.third)
        assert story.type("store", store, host=story.third).ok
        return
    assert f"luc kill {VM}" in story.type("store", store, host=story.third).error
    story.luc.heal()
    story.pass_time(30.0)
    story.do(requests.Resume("a"))
    assert story.fleet.running()[VM] == [story.home]


def test_a_suspended_vm_resumes_after_its_host_has_lost_its_disk_to_a_reader() -> None:
    story = Sealed()
    story.do(requests.Suspend("a"))
    store = requests.Store(story.checkpoints()[-1].disks[VM])
    story.pass_time(10.0)
    story.luc.cut([story.home])
    story.pass_time(30.0)
    story.do(store, host=story.third)
    story.luc.heal()
    story.pass_time(60.0)
    assert [ve.state for ve in story.do(requests.Ves())] == ["sleeping"]
    story.do(requests.Resume("a"))
    assert VM in story.fleet.running()


@pytest.mark.parametrize("has_replica", [False, True])
def test_only_a_restore_that_begins_ends_a_frozen_vm(has_replica: bool) -> None:
    story = Sealed()
    story.do(requests.Pause("a"))
    story.luc.cut([story.home] if has_replica else [story.home, story.replica])
    story.pass_time(30.0)
    answer = story.type("restore", requests.Restore("a", 1), (VM, "d+disk"), story.third)
    assert answer.ok is has_replica, answer.error
    story.luc.heal()
    story.pass_time(30.0)
    assert (VM in story.fleet.host(story.home).domains) is not has_replica


def test_a_command_that_reads_a_seal_does_not_roll_its_lost_disk_back() -> None:
    story = Sealed("", "")
    story.lose(story.home)
    assert "--from-store" in story.type("store", requests.Store(story.first)).error
    assert "--from-store" in story.type("start", requests.Start(VM)).error
    story.wait(requests.Start(VM, from_store=True), VM, "d+disk")
    story.wait(requests.Store(story.first))
    assert story.store.get(story.first).data.writes == story.writes


@pytest.mark.parametrize("stops", [False, True])
def test_the_image_of_an_unreplicated_vm_has_its_last_checkpoint_or_stop(stops: bool) -> None:
    story = Sealed("", "")
    later = story.invariants.latest[VM].writes
    if stops:
        story.do(requests.Stop("a"))
        story.do(requests.Start("a"))
    story.wait(requests.Store(VM))
    assert story.writes < story.store.get(VM).data.writes
    assert (later <= story.store.get(VM).data.writes) == stops


def test_the_only_host_keeps_its_seal_and_is_not_degraded() -> None:
    story = Story(vms="xy")
    story.do(requests.Migrate("a.y", story.home))
    story.pass_time(70.0)
    story.type("join", lambda agent: NAMES.put(agent, story.home, Named("", story.home, release="0.5.0")))
    for host in story.others:
        story.luc.crash_host(host)
        story.out.add(host)
        story.fleet.disks.hosts.remove(story.fleet.host(host))
    story.pass_time(60.0)
    story.do(requests.Checkpoint("a"), host=story.home)
    for request in (requests.Delete(VM), requests.Restore("a")):
        story.do(request, VM, "a.y", host=story.home)
        story.pass_time(70.0)
    assert [*story.invariants.copies_of(story.checkpoints()[0].disks[VM])] == [story.home]
    assert not [line for line in story.lines if "at risk" in line]


@pytest.mark.parametrize("removed", [False, True])
@pytest.mark.parametrize("command", [requests.Delete(VM), requests.Restore("a")], ids=["rm", "restore"])
def test_an_undo_does_not_take_a_stale_replica_for_the_lost_disk(command, removed: bool) -> None:
    story = Story(vms="xy")
    story.do(requests.Checkpoint("a"))
    story.write()
    story.do(requests.Stop("a"))
    written = story.invariants.latest[VM].writes
    story.luc.crash_host(story.home)
    story.out.add(story.home)
    story.pass_time(60.0)
    if removed:
        story.do(requests.Remove(story.home))
        story.take_out(story.home)
    story.do(command, VM, "a.y")
    assert story.home in story.type("undo", requests.Undo("a"), (VM, "a.y")).error
    assert story.invariants.copies_of(story.checkpoints()[0].disks[VM]).keys() - story.out
    story.join()
    story.pass_time(130.0)
    story.do(requests.Undo("a"), VM, "a.y")
    story.do(requests.Start("a"))
    assert written <= story.invariants.began[VM]
    story.do(requests.Restore("a", 1), VM, "a.y")
    story.end()


@pytest.mark.parametrize("copied", [True, False])
def test_a_lost_host_does_not_silently_undo_a_restore(copied: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    story = Sealed("", "")
    discarded = story.invariants.latest[VM].writes - story.writes
    if not copied:
        monkeypatch.setattr(Disks, "_replica_host", lambda *_: None)
    story.roll_back()
    story.lose(story.home)
    assert ("restore discarded" in story.type("start", requests.Start(VM)).error) != copied
    if copied:
        story.do(requests.Start(VM, from_store=True), VM, "d+disk")
    else:
        story.roll_back()
    assert not discarded & story.invariants.began[VM]


@pytest.mark.parametrize("reliability", ["", RESTART])
def test_a_start_on_a_third_host_brings_the_seals_of_a_promoted_replica(reliability: str) -> None:
    story = Sealed("" if reliability else REPLICATED, reliability)
    story.do(requests.Drain(story.replica))
    story.lose(story.home)
    if not reliability:
        story.wait(requests.Start(VM))
    story.pass_time(130.0)
    assert story.fleet.where(VM) in story.holders - {story.replica}
    story.roll_back()
    assert story.holders - story.out == {story.fleet.where(VM), story.replica}


@pytest.mark.parametrize("number", [1, 2])
def test_a_checkpoint_is_removed_during_the_copy_of_another(number: int) -> None:
    story = Sealed("", "")
    story.fleet.disks._settings = replace(story.fleet.disks._settings, disk_copy_mibps=0.1)

    async def both(agent: SimulatedAgent) -> object:
        making = asyncio.ensure_future(agent.call(requests.Checkpoint("a")))
        await asyncio.sleep(6.0)
        await agent.call(requests.Forget("a", number))
        assert not making.done()
        return await making

    assert not story.type("checkpoint", both).error
    assert [it.number for it in story.do(requests.Checkpoints("a"))] == [3 - number, 3]


def test_a_checkpoint_that_a_scrub_has_found_damaged_is_restored_only_by_force() -> None:
    story = Sealed()
    for disk in (it for disks in story.fleet.disks.on.values() for it in disks.values()):
        disk.damage = "the copies differ"
    story.do(requests.ScrubDisk("d"))
    for dry_run in (False, True):
        assert "--force" in story.type("restore", requests.Restore("a", 1, dry_run)).error
    story.do(requests.Checkpoint("a"))
    story.do(requests.Restore("a"), VM, "d+disk")
    story.do(requests.Restore("a", 1, force=True), VM, "d+disk")


@pytest.mark.parametrize("event", ["migration", "failover", "loss"])
def test_a_damaged_checkpoint_is_refused_on_another_host(event: str) -> None:
    story = Sealed("", "") if event == "loss" else Sealed()
    for disk in (it for disks in story.fleet.disks.on.values() for it in disks.values()):
        disk.damage = "the copies differ"
    story.do(requests.ScrubDisk(VM))
    story.pass_time(130.0)
    if event == "migration":
        story.wait(requests.Migrate(VM, story.third))
    else:
        story.lose(story.home)
    story.pass_time(130.0)
    for dry_run in (True, False):
        assert "--force" in story.type("restore", requests.Restore("a", 1, dry_run)).error
    assert not story.ves()["a"].restored
    story.wait(requests.Restore("a", 1, force=True), VM, "d+disk")


def test_a_damaged_snapshot_is_restored_only_by_force() -> None:
    story = Sealed()
    story.do(requests.DetachDisk("d"))
    number = int(story.do(requests.SnapshotDisk("d")).image.partition("@")[2])
    for disk in (it for disks in story.fleet.disks.on.values() for it in disks.values()):
        disk.damage = "the copies differ"
    story.do(requests.ScrubDisk("d"))
    assert "--force" in story.type("restore", requests.RevertDisk("d", number)).error
    story.do(requests.RevertDisk("d", number, force=True), "d+disk")


def test_a_restore_names_the_silent_host_and_not_that_of_the_last_copy() -> None:
    story = Sealed("", "")
    story.luc.crash_host(story.home)
    story.out.add(story.home)
    story.pass_time(60.0)
    assert f"may be in use on {story.home}" in story.type("restore", requests.Restore("a", 1)).error


def test_an_undone_restore_ends_with_two_copies() -> None:
    story = Sealed("", "")
    story.do(requests.Restore("a", 1), VM, "d+disk")
    story.do(requests.Undo("a"), VM, "d+disk")
    volume = story.invariants.lineages[VM].current
    assert volume.has_stale_copy(volume.last_seal)


@pytest.mark.parametrize("reliability", [RESTART, ""])
@pytest.mark.parametrize("memory", [False, True])
def test_a_stopped_ve_gets_a_checkpoint_and_is_restored_stopped(reliability, memory, monkeypatch) -> None:
    story = Story("", reliability)
    fill_store(monkeypatch)
    story.do(requests.Stop("a"))
    at_stop = story.invariants.latest[VM].writes
    story.do(requests.Checkpoint("a", memory=memory))
    assert len(story.invariants.copies_of(story.checkpoints()[-1].disks[VM])) == 2
    story.do(requests.Start("a"))
    story.write()
    story.do(requests.Restore("a"), VM)
    assert story.ves()["a"].state == "stopped"
    story.do(requests.Start("a"))
    assert story.invariants.began[VM] == at_stop
