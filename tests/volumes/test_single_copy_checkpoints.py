"""Checkpoints that no other host takes, and other cases that must stay out of the image store."""

from functools import partial

import pytest

from lucos.api import requests
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.records.checkpoints import FOR_BACKUP
from lucos.environments.workflows.checkpoint import SnapshotVms
from lucos.environments.workflows.disks import sealing
from lucos.model.vm.volume import seal_of
from support.history.draws import RESTART
from support.storage.volume_story import VM, Story, fill_store


@pytest.fixture
def _full_store(monkeypatch):
    fill_store(monkeypatch)


class Lonely(Story):
    def isolate(self):
        """The replica's host fails, and the others take no replica."""
        self.fleet.disks.leaving.update(self.others)
        self.down = {it.host.name for it in self.store.replicas.values()}
        for host in self.down:
            self.luc.crash_host(host)
        self.out |= self.down
        self.pass_time(60.0)

    def holders(self, at=-1):
        return {*self.invariants.copies_of(self.checkpoints()[at].disks[VM])}

    @property
    def risk(self):
        return self.do(requests.Ps(stopped=True))[0].at_risk

    @property
    def uncopied(self):
        return [name for name, it in self.invariants.lineages.items() if it.current and it.current.uncopied]


@pytest.mark.parametrize("reliability", ["", RESTART])
@pytest.mark.parametrize("how", ["running", "stopped", "memory", "suspended"])
@pytest.mark.usefixtures("_full_store")
def test_a_checkpoint_is_degraded_until_a_host_takes_it(reliability, how):
    story = Lonely("", reliability)
    story.isolate()
    story.do(
        requests.Suspend("a") if how == "suspended" else requests.Checkpoint("a", memory=how == "memory")
    )
    assert any("has one copy" in line for line in story.lines)
    story.pass_time(1.0)
    assert story.risk
    if how == "stopped":
        story.do(requests.Stop("a"))
    story.pass_time(700.0)
    assert story.holders() == {story.home}
    assert story.risk
    assert len(story.uncopied) == 1 + (how in ("memory", "suspended"))
    assert "a checkpoint of" in str(story.do(requests.Losses(story.home)))
    story.fleet.disks.leaving.clear()
    story.fleet.disks.poll()
    story.pass_time(800.0)
    assert len(story.holders() - {""}) == 2
    assert not story.risk
    assert not story.uncopied


@pytest.mark.usefixtures("_full_store")
def test_single_copies_displace_only_each_other():
    story = Lonely("", RESTART)
    kept = story.ves()["a"].reliability.checkpoints_kept
    story.do(requests.Checkpoint("a"))
    story.isolate()
    for _ in range(kept + 1):
        story.do(requests.Checkpoint("a"))
    assert [it.number for it in story.checkpoints()] == [1, *range(3, kept + 3)]
    story.fleet.disks.leaving.clear()
    story.fleet.disks.poll()
    story.do(requests.Checkpoint("a"))
    assert len(story.checkpoints()) == kept


@pytest.mark.usefixtures("_full_store")
def test_a_failover_resumes_the_memory_that_has_two_copies():
    story = Lonely("", RESTART)
    (suspended,) = story.do(requests.Suspend("a"))
    story.fleet.disks.leaving.update(story.others)
    story.do(requests.Checkpoint("a"))
    assert story.uncopied
    story.luc.crash_host(story.home)
    story.out.add(story.home)
    story.fleet.disks.leaving.clear()
    story.pass_time(60.0)
    (resumed,) = story.do(requests.Resume("a"))
    assert resumed.image in (suspended.image, story.checkpoints()[0].disks[VM])


@pytest.mark.parametrize("memory", [False, True])
def test_the_store_keeps_a_checkpoint_that_no_other_pool_takes(memory):
    story = Lonely()
    story.isolate()
    story.do(requests.Checkpoint("a", memory=memory))
    assert "" in story.holders()
    assert not story.uncopied


def test_only_a_checkpoint_past_the_limit_is_uploaded(monkeypatch):
    monkeypatch.setattr(sealing, "CHECKPOINTS_MAX", 2)
    story = Lonely("", RESTART)
    for _ in range(3):
        story.do(requests.Checkpoint("a", note="kept"))
    story.do(requests.Restore("a", 1), VM)
    assert ["" in story.holders(at) for at in range(3)] == [False, False, True]


@pytest.mark.parametrize("reliability", ["", RESTART])
def test_snapshots_and_backups_of_a_suspended_vm_upload_nothing(reliability, monkeypatch):
    story = Story("", reliability, disk="d")
    story.do(requests.Suspend("a"))
    monkeypatch.setattr(story.fleet.disks, "commit", lambda *_: pytest.fail("an upload"))
    story.do(requests.SnapshotDisk("d"))
    take = partial(SnapshotVms, ve="a", vms=(), note=FOR_BACKUP, time_s=1.0, temporary=True)
    (outcome,) = story.type(
        "backup", lambda agent: agent.runtime.ask(ENVIRONMENTS, take, 60.0)
    ).result.outcomes
    assert seal_of(outcome.image)
    assert not story.store.memories
    story.do(requests.Resume("a"))
