"""A change that needs a reboot waits on record, through all that happens to its VM meanwhile."""

from __future__ import annotations

from functools import partial

import pytest
from ve_stories import Story

from lucos.control.queries.listings import vm_rows
from lucos.environments.exposure import exposure_of
from lucos.environments.messages import (
    ENVIRONMENTS,
    ApplyVe,
    CheckpointVe,
    ForUser,
    ManageVms,
    MoveVm,
    PlanVe,
    RebootVms,
    RestoreVe,
)
from lucos.environments.vefile.reader import parse_ve

VM = "shop.a"
RESTARTS = '[reliability]\nrestart = "on-failure"\n'
GROWTH = [("memory_mib", "256", "512")]
slow = pytest.mark.slow


def shop(memory_mib=256, more=""):
    return parse_ve(
        f'[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "a"\nmemory_mib = {memory_mib}\n{more}'
    )


def tell(story, kind, *fields, at="h1", **named):
    return story.client.tell(at, ENVIRONMENTS, lambda call: kind(call, *fields, **named))


def ask(story, *order, **named):
    return story.client.wait(tell(story, *order, **named), 700.0)


def does(story, *order, **named):
    answer = ask(story, *order, **named)
    assert not answer.error
    assert all(each.ok for each in answer.outcomes), answer.outcomes


def edit(story, ve, **how):
    planned = ask(story, PlanVe, ve, **how)
    assert not planned.error
    does(story, ApplyVe, ve, planned.proposal.plan, **how)
    return planned.proposal


def spec(story):
    return story.luc.fleet.host(story.where(VM)).domains[VM].spec


def other_host(story, vm=VM):
    return next(host for host in story.luc.names if host != story.where(vm))


def pending(story):
    row = next(row for row in vm_rows(story.survey(story.where(VM))) if row.id == VM)
    return [(each.field, each.old, each.new) for each in row.pending or ()]


def grow(story, more=""):
    edit(story, shop(256, more))
    edit(story, shop(512, more))
    assert (spec(story).memory_mib, pending(story)) == (256, GROWTH)


def test_a_change_is_pending_until_the_reboot(story):
    grow(story)
    assert "cancels the pending change" in edit(story, shop()).settings[0]
    assert not pending(story)
    edit(story, shop(512))
    does(story, MoveVm, VM, host := other_host(story))
    assert pending(story) == GROWTH
    volume = story.volume(VM).id
    does(story, RebootVms, "shop", (VM,))
    story.pass_time(15.0)
    assert (spec(story).memory_mib, pending(story)) == (512, [])
    assert (story.where(VM), story.volume(VM).id) == (host, volume)
    record = story.records["ve/shop"]
    assert (record.settled, record.off, bool(record.rebooting)) == (True, (), False)


@slow
@pytest.mark.parametrize("others_mib", [100, 600])
def test_a_failover_applies_the_change_if_it_fits(story, others_mib):
    grow(story, RESTARTS)
    story.started("old", "a", "b", "c", memory_mib=others_mib)
    story.pass_time(10.0)
    assert "512" in str(exposure_of(story.survey(), {}, ()))
    story.luc.crash_host(lost := story.where(VM))
    story.until(lambda: story.where(VM) not in ("", lost))
    story.pass_time(10.0)
    found = spec(story).memory_mib, pending(story), bool(story.records["ve/shop"].booted_mib)
    assert found == ((512, [], False) if others_mib == 100 else (256, GROWTH, True))


@slow
def test_a_vm_without_capacity_runs_on_or_reboots_on_another_host(story):
    grow(story)
    story.started("old", "a", "b", "c", memory_mib=600)
    assert "was not rebooted" in ask(story, RebootVms, "shop", (VM,)).error
    assert pending(story) == GROWTH
    free = other_host(story)
    does(story, ManageVms, "remove", next(f"old.{vm}" for vm in "abc" if story.where(f"old.{vm}") == free))
    does(story, RebootVms, "shop", (VM,))
    assert (story.where(VM), spec(story).memory_mib) == (free, 512)
    assert "the largest host has" in ask(story, PlanVe, shop(2048)).error


def begin_reboot(story, at):
    story.luc.fleet.long.shutdowns_s[VM] = 40.0
    call = tell(story, RebootVms, "shop", (VM,), at=at)
    domain = story.luc.fleet.host(story.where(VM)).domains[VM]
    story.until(lambda: domain.busy == "shutdown")
    return call


@slow
@pytest.mark.parametrize("more", ["", RESTARTS])
def test_a_vm_whose_capacity_is_taken_meanwhile_boots_as_before(story, more):
    grow(story, more)
    call = begin_reboot(story, "h1")
    story.started("old", "a", "b", "c", memory_mib=600)
    (outcome,) = story.wait(call).outcomes
    assert outcome.error.endswith("it runs without its pending changes")
    story.pass_time(20.0)
    assert pending(story) == GROWTH


@slow
@pytest.mark.parametrize("more", ["", RESTARTS])
def test_an_interrupted_reboot_is_finished(story, more):
    grow(story, more)
    begin_reboot(story, at := other_host(story))
    story.luc.simulation.nodes[at].crash()
    story.mend()
    story.until(lambda: story.where(VM) and spec(story).memory_mib == 512, 200.0)
    story.until(lambda: not story.records["ve/shop"].rebooting)


@slow
def test_a_reboot_cuts_no_power(story):
    grow(story, "shutdown_timeout_s = 5")
    assert "has not shut down" in story.wait(begin_reboot(story, "h1")).outcomes[0].error
    story.until(lambda: not story.records["ve/shop"].rebooting)
    assert pending(story) == GROWTH


@slow
def test_a_vm_that_is_killed_during_its_reboot_stays_off(story):
    grow(story)
    begin_reboot(story, "h1")
    does(story, ManageVms, "kill", VM)
    story.pass_time(30.0)
    assert story.is_stopped()


@slow
@pytest.mark.parametrize("suspended_first", [False, True])
def test_saved_memory_resumes_on_another_host_with_its_hardware(story, suspended_first):
    edit(story, shop(256, RESTARTS))
    lost, at = story.where(VM), other_host(story)
    larger = shop(512, f'cpu_model = "EPYC"\n{RESTARTS}')
    steps = [partial(edit, story, larger), partial(story.switch, "suspend", "shop")]
    for step in reversed(steps) if suspended_first else steps:
        step()
    assert ask(story, PlanVe, shop(512)).hint == "luc resume shop first"
    story.luc.crash_host(lost)
    story.pass_time(30.0)
    (outcome,) = story.switch("resume", "shop", at).outcomes
    assert outcome.image
    assert pending(story) == [*GROWTH, ("cpu_model", "", "EPYC")]


@slow
@pytest.mark.parametrize("memory", [False, True])
def test_a_checkpoint_with_memory_restores_the_pending_state(story, memory):
    grow(story)
    does(story, CheckpointVe, "shop", memory=memory)
    does(story, RebootVms, "shop", (VM,))
    does(story, RestoreVe, "shop")
    assert (spec(story).memory_mib, pending(story)) == ((256, GROWTH) if memory else (512, []))


@slow
def test_a_sata_disk_is_attached_at_the_reboot_and_never_freed_early(story):
    sata = 'disk_bus = "sata"\n'
    edit(story, shop(256, sata))
    edit(story, shop(256, f'{sata}[[disk]]\nname = "data"\nvm = "a"\nsize_gib = 2'))
    assert pending(story) == [("disk data", "", "2 GiB")]
    does(story, RebootVms, "shop", (VM,))
    assert [disk.name for disk in spec(story).disks] == ["data"]
    assert "cannot release the disk data" in ask(story, PlanVe, shop(256, sata)).error


@slow
def test_the_plan_of_a_stopped_vm_hides_nothing_and_cites_no_fence(story):
    edit(story, shop(256, "disk_gib = 10"))
    does(story, ManageVms, "shutdown", "shop")
    proposal = edit(story, shop(512, "disk_gib = 20"))
    assert [*map(str, proposal.diff)] == [
        "state of shop.a: stopped -> running",
        "memory_mib of shop.a: 256 -> 512",
        "disk_gib of shop.a: 10 -> 20 (cannot be undone)",
    ]
    assert "fence" not in proposal.plan.actions[0].reason


@slow
@pytest.mark.parametrize("vm", ["shop.a", "shop.b"])
@pytest.mark.parametrize("lead_s", [0.0, 0.002, 0.5, 30.0])
def test_an_apply_without_moves_survives_a_migration(story: Story, vm, lead_s):
    edit(story, shop(256, '[[vm]]\nname = "b"'))
    wanted = shop(256, "limits = { disk_iops = 50 }")
    proposal = ask(story, PlanVe, wanted).proposal
    tell(story, MoveVm, vm, other_host(story, vm))
    story.pass_time(lead_s)
    does(story, lambda call: ForUser("root", ApplyVe(call, wanted, proposal.plan, proposal.revision)))
    story.pass_time(10.0)
    assert (spec(story).limits.disk_iops, story.where("shop.b")) == (50, "")
