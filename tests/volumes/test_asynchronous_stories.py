"""Unreplicated VMs get their second copy from pool to pool."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from lucos.api import requests
from lucos.common.errors import OperationFailed, Refused, Unreachable
from lucos.hosts.replica_handover import hand_replicas_over
from lucos.simulator.agent import SimulatedAgent
from lucos.volumes import manager
from lucos.volumes.repairs import RETRY_S
from lucos.volumes.settings import QUIET_S, REREAD_S, REST_S
from support.storage.volume_story import VM, Story


class Stopped(Story):
    def __init__(self) -> None:
        super().__init__()
        self.do(requests.Stop(VM))
        self.at_stop = self.invariants.latest[VM].writes

    def rest(self) -> str:
        """Returns the host of the replica."""
        self.pass_time(REST_S + 3 * QUIET_S)
        assert not self.is_stored
        return self.store.replicas[VM].host.name

    def run_again(self) -> str:
        replica = self.rest()
        self.do(requests.Start(VM))
        self.write()
        self.pass_time(QUIET_S)
        return replica

    @property
    def is_stored(self) -> bool:
        return VM in self.store.images and self.at_stop <= self.store.get(VM).data.writes

    def remove(self, host: str) -> None:
        self.luc.crash_host(host)
        self.out.add(host)
        self.pass_time(QUIET_S)
        self.do(requests.Remove(host))
        self.take_out(host)


def test_a_stopped_vm_survives_the_loss_of_two_hosts_in_turn() -> None:
    story = Stopped()
    replica = story.rest()
    story.remove(story.home)
    story.pass_time(4 * QUIET_S)
    story.luc.crash_host(replica)
    story.pass_time(QUIET_S)
    story.do(requests.Start(VM))
    assert story.invariants.began[VM] == story.at_stop
    assert not story.is_stored


@pytest.mark.parametrize("event", ["", "migration", "lost replica", "checkpoint"])
def test_a_running_vm_loses_no_more_than_the_writes_since_its_last_stop(event: str) -> None:
    story = Stopped()
    replica, kept = story.rest(), story.at_stop
    story.do(requests.Start(VM))
    story.write()
    if event == "migration":
        story.do(requests.Migrate(VM, replica))
        story.pass_time(4 * QUIET_S)
    elif event == "lost replica":
        story.luc.crash_host(replica)
        story.pass_time(REREAD_S + 4 * QUIET_S)
    elif event == "checkpoint":
        kept = story.invariants.latest[VM].writes
        story.do(requests.Checkpoint("a"))
    story.write()
    story.remove(story.fleet.where(VM))
    assert "--from-store" in story.type("start", requests.Start(VM)).error
    story.do(requests.Start(VM, from_store=True), VM)
    assert kept <= story.invariants.began[VM]
    assert any("goes back in time" in line for line in story.lines)


def test_the_older_copy_is_named_and_the_vm_starts_beside_it() -> None:
    story = Stopped()
    replica = story.run_again()
    named = f"{replica} has an older copy"
    assert named in story.do(requests.Disks(volumes=True))[0].safety
    story.remove(story.home)
    assert named in story.do(requests.Disks(volumes=True))[0].at_risk
    assert named in story.type("start", requests.Start(VM)).error
    story.do(requests.Start(VM, from_store=True), VM)
    assert story.fleet.where(VM) == replica


def test_a_start_awaits_the_verification_and_names_its_result(monkeypatch: pytest.MonkeyPatch) -> None:
    story = Stopped()
    replica, promote = story.run_again(), story.store._promote
    story.remove(story.home)
    monkeypatch.setattr(story.store, "_promote", Mock(side_effect=Unreachable("h9 does not answer")))
    assert "h9 does not answer" in story.type("start", requests.Start(VM, from_store=True), (VM,)).error
    assert story.store.replicas[VM].host.name == replica
    monkeypatch.setattr(story.store, "_promote", lambda *args: (*promote(*args), "a.x@7 is damaged"))
    story.do(requests.Start(VM, from_store=True), VM)
    assert any("it lacks its newest writes, because a.x@7 is damaged" in line for line in story.lines)


def test_a_restore_keeps_the_replica_until_its_promotion_is_decided(monkeypatch: pytest.MonkeyPatch) -> None:
    story = Stopped()
    replica = story.run_again()
    kept = story.invariants.latest[VM].writes
    story.do(requests.Checkpoint("a"))
    story.write()
    story.remove(story.home)
    with monkeypatch.context() as outage:
        outage.setattr(story.store, "_promote", Mock(side_effect=Unreachable("h9 does not answer")))
        assert "h9 does not answer" in story.type("restore", requests.Restore("a"), (VM,)).error
    assert story.store.replicas[VM].host.name == replica
    story.do(requests.Restore("a"), VM)
    assert kept <= story.invariants.began[VM]


def test_a_start_gives_up_a_failing_replica_only_without_checkpoints(monkeypatch: pytest.MonkeyPatch) -> None:
    story = Stopped()
    replica = story.run_again()
    story.do(requests.Checkpoint("a"))
    story.remove(story.home)
    monkeypatch.setattr(story.store, "_promote", Mock(side_effect=OperationFailed("its drive is full")))
    error = story.type("start", requests.Start(VM, from_store=True), (VM,)).error
    assert "its drive is full" in error
    assert "it may have checkpoints" in error
    assert story.store.replicas[VM].host.name == replica
    story.do(requests.Forget("a", 1))
    story.do(requests.Start(VM, from_store=True), VM)


@pytest.mark.parametrize("cause", ["old host", "no taker"])
def test_only_an_old_host_causes_an_upload(cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    story = Stopped()
    if cause == "old host":
        monkeypatch.setattr(manager, "all_upgraded", AsyncMock(return_value=False))
    else:
        story.fleet.disks.leaving.update(story.others)
        story.pass_time(RETRY_S)
    story.pass_time(REST_S + 4 * QUIET_S)
    assert story.is_stored == (cause == "old host")
    assert bool(story.do(requests.Disks(volumes=True))[0].at_risk) == (cause == "no taker")


def test_a_single_host_copies_nothing() -> None:
    story = Stopped()
    del story.fleet.disks.hosts[:]
    story.pass_time(REST_S + RETRY_S + 4 * QUIET_S)
    assert not story.is_stored
    assert f"only on {story.home}" in story.do(requests.Disks(volumes=True))[0].safety


def test_a_running_vm_gets_a_replica_after_its_restore_from_a_backup() -> None:
    story = Story()
    restored, report = story.invariants.latest[VM].writes, story.fleet.disks.report
    story.fleet.disks.report = lambda host: tuple(replace(it, restored=True) for it in report(host))
    story.pass_time(4 * QUIET_S)
    assert restored <= story.store.replicas[VM].data.writes


@pytest.mark.parametrize("lost", [True, False])
def test_the_trash_gets_the_replica_only_if_the_host_is_lost(lost: bool) -> None:
    story = Stopped()
    story.run_again()
    if lost:
        story.remove(story.home)
    story.type("rm", requests.Delete("a"), (VM,))
    assert any(story.at_stop <= it.latest.data.writes for it in story.store.images.values()) == lost


@pytest.mark.parametrize("case", ["running", "stopped", "no taker"])
def test_a_host_leaves_only_when_the_last_stop_has_another_copy(case: str) -> None:
    story = Stopped()
    replica = story.run_again()
    if case == "stopped":
        story.do(requests.Stop(VM))
    agent = SimulatedAgent(story.luc, replica)
    if case == "no taker":
        story.fleet.disks.leaving.update(story.others)
        with pytest.raises(Refused, match="no other host takes it"):
            agent.run(hand_replicas_over(agent, AsyncMock()))
        story.do(requests.Stop(VM, store=True))
    agent.run(hand_replicas_over(agent, AsyncMock()))
    assert story.is_stored == (case == "no taker")
    assert story.is_stored or story.store.replicas[VM].host.name != replica


def test_the_replica_of_an_unreachable_disk_keeps_its_host_in_the_cluster() -> None:
    story = Stopped()
    replica = story.run_again()
    story.luc.crash_host(story.home)
    story.pass_time(QUIET_S)
    assert f"{replica} has its replica" in story.do(requests.Losses(replica))[0]
    agent = SimulatedAgent(story.luc, replica)
    with pytest.raises(Refused, match="the only replica"):
        agent.run(hand_replicas_over(agent, AsyncMock()))


@pytest.mark.parametrize("cure", ["new replica", "checkpoint"])
def test_a_vm_is_degraded_after_the_removal_of_its_replicas_host(cure: str) -> None:
    story = Stopped()
    replica = story.run_again()
    assert not story.do(requests.Ps())[0].at_risk
    story.fleet.disks.leaving.update(story.others)
    story.remove(replica)
    story.pass_time(2 * QUIET_S)
    assert "replica is missing" in story.do(requests.Ps())[0].at_risk
    if cure == "checkpoint":
        story.do(requests.Checkpoint(VM))
        story.write()
    else:
        story.fleet.disks.leaving.clear()
    story.pass_time(3 * QUIET_S)
    assert not story.do(requests.Ps())[0].at_risk
    assert (VM in story.store.replicas) == (cure == "new replica")


@pytest.mark.parametrize("command", [requests.Store(VM), requests.Checkpoint(VM)])
def test_the_image_of_a_running_vm_gets_its_last_stop_and_replaces_the_replica(command) -> None:
    story = Stopped()
    story.run_again()
    story.do(command)
    assert story.is_stored
    version = story.store.get(VM)
    story.write()
    story.do(requests.Store(VM))
    story.pass_time(REREAD_S)
    assert story.store.get(VM) is version
    assert VM not in story.store.replicas


def test_an_image_that_lacks_the_last_stop_is_refused() -> None:
    story = Stopped()
    story.run_again()
    story.luc.crash_host(story.home)
    story.pass_time(QUIET_S)
    assert "last stop" in story.type("store", requests.Store(VM)).error
