"""`luc cluster recover` loses the first start of a VM. The story's invariants check each flushed write."""

import pytest

from lucos.api import requests
from support.history.draws import RESTART
from support.storage.volume_story import VM, Story

ONLY_THE_VE = 1
"""A start writes the VE's record first."""


def crash(story: Story, vm: str) -> None:
    """The default store keeps its writers in the registry, so they are lost too."""
    story.fleet.crash_vm(vm)
    del story.store.writers[vm]


@pytest.mark.parametrize("reliability", ["", RESTART])
@pytest.mark.parametrize("store_too", [False, True])
def test_a_crashed_vm_boots_from_its_disk(reliability: str, store_too: bool) -> None:
    story = Story("", reliability)
    story.simulation.schedule(10.0, lambda: crash(story, VM) if store_too else story.fleet.crash_vm(VM))
    story.recover_registry(ONLY_THE_VE)
    story.pass_time(30.0)
    assert story.fleet.where(VM) == story.home
    assert not story.trash()


def test_the_replica_takes_over_from_a_lost_host() -> None:
    story = Story("", RESTART)
    story.simulation.schedule(10.0, lambda: story.fault(story.home, "off", 60.0))
    story.recover_registry(ONLY_THE_VE)
    story.pass_time(20.0)
    assert story.fleet.where(VM) in story.others
    story.write()
    story.pass_time(60.0)
    assert [volume.hosts for _, volume in story.trash()] == [(story.home,)]


@pytest.mark.parametrize("returns", [False, True])
def test_a_vm_without_a_replica_waits_for_its_removed_host(returns: bool) -> None:
    story = Story()
    story.luc.crash_host(story.home)
    story.take_out(story.home)
    story.recover_registry(ONLY_THE_VE)
    story.do(requests.Remove(story.home))
    story.pass_time(30.0)
    assert not story.fleet.running()
    if returns:
        story.join()
    else:
        story.do(requests.Start(VM, from_store=True), VM)
    story.pass_time(40.0)
    assert VM in story.fleet.running()
