"""What a node began and could not finish, for it died, another brings to its end."""

from __future__ import annotations

import pytest
from test_change_ve import proposed
from ve_stories import Story, environment

from lucos.environments.messages import ENVIRONMENTS, ApplyVe, ManageVms
from lucos.model import Constraint, Restart, VeState, VirtualEnvironment


def record(story: Story) -> VirtualEnvironment:
    return story.records["ve/shop"]


def idle(story: Story) -> str:
    """A host without VMs: it can die alone."""
    busy = {host for hosts in story.luc.fleet.running().values() for host in hosts}
    return next(name for name in reversed(story.luc.names) if name not in busy)


def until(story: Story, said: str, subject: str) -> None:
    simulation = story.luc.simulation
    assert simulation.run(simulation.now_s + 10.0, stop=lambda: said in story.kinds(subject))


def settled(story: Story) -> None:
    simulation = story.luc.simulation

    def done() -> bool:
        if "ve/shop" not in story.records:
            return True
        ve = record(story)
        return ve.state in (VeState.RUNNING, VeState.STOPPED) and ve.settled and not ve.leaving

    assert simulation.run(simulation.now_s + 120.0, stop=done)


@pytest.mark.parametrize("back", [False, True])
def test_a_change_of_a_ve_is_finished(back: bool) -> None:
    """One VM of the VE shall leave and two come; the node that does it dies when the first of it is done."""
    story = Story(nodes=4)
    story.started("shop", "old", "stays")
    ve = environment("shop", "stays", "new1", "new2")
    plan = proposed(story, ve).plan
    leader = idle(story)
    story.client.tell(leader, ENVIRONMENTS, lambda c: ApplyVe(c, ve, plan))
    until(story, "ve.submitted", "shop")
    story.pass_time(0.1)
    story.luc.simulation.nodes[leader].crash()
    if back:
        story.pass_time(5.0)
        story.luc.simulation.nodes[leader].start()
        settled(story)
        assert sorted(story.luc.fleet.running()) == ["shop.new1", "shop.new2", "shop.stays"]
        assert [vm.id for vm in record(story).vms] == ["shop.stays", "shop.new1", "shop.new2"]
    else:
        # A VM that is never started again might run on the lost host: nobody else begins it.
        story.pass_time(120.0)
        assert "shop.old" not in story.luc.fleet.running()
    story.check()


def test_the_end_of_a_ve_is_finished() -> None:
    story = Story(nodes=4)
    story.started("shop", "a", "b", "c")
    leader = idle(story)
    story.client.tell(leader, ENVIRONMENTS, lambda c: ManageVms(c, "shutdown", "shop"))
    until(story, "vm.shutdown", "shop.a")
    story.luc.simulation.nodes[leader].crash()
    settled(story)
    assert story.is_stopped()


def test_a_ve_that_was_being_started_runs_in_the_end() -> None:
    story = Story(nodes=4)
    call = story.ask_run(environment("shop", "a", "b", "c"), at="h4")
    assert call
    until(story, "ve.submitted", "shop")
    story.pass_time(0.05)
    story.luc.simulation.nodes["h4"].crash()
    story.pass_time(3.0)
    story.luc.simulation.nodes["h4"].start()
    settled(story)
    assert record(story).state is VeState.RUNNING
    assert len(story.luc.fleet.running()) == 3
    story.check()


def test_a_vm_without_a_place_keeps_no_other_one_off() -> None:
    """Three VMs that keep apart need three hosts; the fourth, lost with one of them, needs any."""
    story = Story()
    apart = Constraint("spread", ("shop.web1", "shop.web2", "shop.web3"))
    story.started("shop", "web1", "web2", "web3", "db", rules=(apart,), restart=Restart.ON_FAILURE)
    home = story.where("shop.db")
    story.luc.crash_host(home)
    story.until(lambda: story.where("shop.db") not in ("", home))
    story.pass_time(120.0)
    assert len(story.luc.fleet.running()) == 3
    said = [event.text for event in story.luc.simulation.events if event.kind == "ve.waits"]
    assert len(said) == len(set(said))
    assert "spread" in said[-1]
