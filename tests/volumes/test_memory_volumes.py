"""Saved memory on simulated hosts, whose image store takes no data."""

from contextlib import closing
from functools import partial

import pytest
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.client import Client
from lucos.environments.records import checkpoints
from lucos.hypervisors.simulated.disks import Disks
from lucos.images.stores.base import StoreFull
from lucos.model.vm.volume import memory_seal
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator import agent as simulator
from lucos.volumes import moves
from lucos.volumes.settings import QUIET_S, REREAD_S
from support.history.draws import KINDS, RESTART
from support.history.scripted import described
from support.simulated_agent import SimulatedAgent
from support.storage.volume_story import VM, Story


@pytest.fixture(autouse=True)
def full_store(monkeypatch):
    monkeypatch.setattr(Disks, "upload", lambda _, some, __, then: then(StoreFull("full") if some else None))


class Saved(Story):
    def __init__(self, request=None, reliability=RESTART):
        super().__init__("", reliability)
        self.fleet.disks.late_share = 0.0
        self.do(request or requests.Checkpoint("a", memory=True))
        assert len(self.holders) == 2
        assert not self.store.memories

    @property
    def holders(self):
        disks = (it for each in self.fleet.disks.on.values() for it in each.values())
        replicas = (it for name, it in self.store.replicas.items() if memory_seal(name))
        return {it.host.name for it in (*(it for it in disks if memory_seal(it.volume)), *replicas)}

    def lose_home(self):
        self.luc.crash_host(self.home)
        self.out.add(self.home)
        self.pass_time(60.0)


def test_a_single_host_keeps_memory_in_its_pool(tmp_path):
    ve = described("a", "x", KINDS.index(("", "")), "")
    with closing(SimulatedAgent(tmp_path / "s", SchedulerSettings(), nodes=1)):
        call = partial(Client(str(tmp_path / "s")).call, answer_timeout_s=None)
        for request in requests.Run(ve), requests.Checkpoint("a", memory=True), requests.Restore("a", 1):
            call(request)
        assert {it.kind for it in call(requests.Disks(volumes=True))} == {"vm", "memory"}
        assert call(requests.Ps())[0].state == "running"


@pytest.mark.parametrize("reliability", ["", RESTART])
def test_memory_is_restored_twice_and_goes_with_its_checkpoint(reliability):
    story = Saved(reliability=reliability)
    for _ in range(2):
        story.do(requests.Restore("a", 1), VM)
        assert len(story.holders) == 2
    story.do(requests.Forget("a", 1))
    story.pass_time(10.0)
    assert not story.holders
    assert [*story.invariants.lineages] == [VM]


def test_the_copy_for_a_resume_outlasts_many_short_stalls(monkeypatch):
    story, local_disk, began_s = Saved(requests.Suspend("a")), moves.local_disk, []

    async def reported(calls, lineage, volume):
        disk, now_s = await local_disk(calls, lineage, volume), story.luc.simulation.now_s
        if memory_seal(lineage.name):
            began_s.append(now_s)
            if now_s < began_s[0] + 2 * moves.INTERRUPTED_S:
                return replace(disk, replica="", resyncing=(now_s - began_s[0]) % 60.0 < 10.0)
        return disk

    monkeypatch.setattr(moves, "local_disk", reported)
    story.do(requests.Drain(story.home, wait=False))
    agent = simulator.SimulatedAgent(story.luc, story.home)
    assert [it.error for it in agent.run(agent.call(requests.Resume("a")))] == [""]
    assert began_s[-1] - began_s[0] > 2 * moves.INTERRUPTED_S
    assert story.fleet.where(VM) != story.home


def test_memory_is_restored_without_its_host():
    story = Saved()
    story.lose_home()
    story.do(requests.Restore("a", 1), VM)
    assert VM in story.fleet.running()


@pytest.mark.parametrize(("old", "new", "ve"), [("a", "b", "b"), (VM, "a.z", "a")])
def test_memory_is_restored_after_a_rename(old, new, ve):
    story = Saved()
    story.do(requests.Rename(old, new, restart=True))
    story.do(requests.Restore(ve, 1), *story.fleet.running())


@pytest.mark.slow
def test_memory_regains_its_second_copy():
    story = Saved()
    story.lose_home()
    story.do(requests.Remove(story.home))
    story.take_out(story.home)
    story.pass_time(800.0)
    assert len(story.holders - {story.home}) == 2


@pytest.mark.slow
def test_the_memory_of_a_deleted_seal_is_collected(monkeypatch):
    story = Saved()
    monkeypatch.setattr(checkpoints, "memories_of", lambda _: [])
    story.do(requests.Forget("a", 1))
    assert story.holders
    story.pass_time(700.0)
    assert not story.holders


def test_memory_leaves_a_drained_host():
    story = Saved()
    story.do(requests.Drain(story.home))
    assert not any(story.home in it.current.hosts for it in story.invariants.lineages.values())
    story.do(requests.Restore("a", 1), VM)


@pytest.mark.parametrize("request_", [requests.Suspend("a"), requests.Checkpoint("a", memory=True)])
def test_memory_that_does_not_fit_pauses_no_vm(request_):
    story = Story("", RESTART)
    story.fleet.disks.drive_mib[story.home] = 100
    story.pass_time(70.0)
    assert "the memory of a needs" in story.type(request_.op, request_, []).error
    assert story.ves()["a"].state == "running"


@pytest.mark.parametrize(
    ("reliability", "event"),
    [("", "resume"), ("", "drain"), ("", "removal"), (RESTART, "drain"), (RESTART, "loss")],
)
def test_a_suspended_vm_keeps_all_its_writes_in_pools(reliability, event):
    story = Saved(requests.Suspend("a"), reliability)
    written = story.invariants.latest[VM].writes
    assert not story.do(requests.Losses(story.home))
    if event == "drain":
        assert "luc resume" in story.type("drain", requests.Drain(story.home)).error
    elif event != "resume":
        story.lose_home()
    if event == "removal":
        story.do(requests.Remove(story.home))
        story.take_out(story.home)
        story.type("kill", requests.Kill("a"))
    (outcome,) = story.do(requests.Start("a") if event == "removal" else requests.Resume("a"))
    assert (outcome.node == story.home) == (event == "resume")
    assert bool(outcome.image) == (event in ("drain", "loss"))
    assert written <= story.invariants.latest[VM].writes


def test_the_replica_of_a_resumed_vm_no_longer_counts_as_complete():
    story = Saved(requests.Suspend("a"), "")
    story.do(requests.Resume("a"))
    story.write()
    story.lose_home()
    story.do(requests.Remove(story.home))
    assert "--from-store" in story.type("start", requests.Start(VM)).error


@pytest.mark.parametrize("resumed", [pytest.param(False, marks=pytest.mark.slow), True])
def test_a_recovered_registry_trusts_a_suspend_only_if_the_host_confirms_it(resumed):
    story = Saved(requests.Suspend("a"), "")
    kept_writes = story.registry_writes
    if resumed:
        story.do(requests.Resume("a"))
        story.write()
        story.lose_home()
    story.recover_registry(kept_writes)
    if not resumed:
        story.pass_time(REREAD_S + QUIET_S)
        story.lose_home()
    story.do(requests.Remove(story.home))
    story.take_out(story.home)
    story.type("kill", requests.Kill("a"))
    answer = story.type("start", requests.Start("a"))
    assert "--from-store" in answer.error if resumed else answer.ok, answer.error
