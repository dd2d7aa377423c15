"""Moves copy disks: plans count that, and the room on drives."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from ve_stories import Story, environment

from lucos.actors import address
from lucos.environments.messages import ENVIRONMENTS, PlanVe
from lucos.model import Constraint, Migrate, Restart
from lucos.resources.messages import VOLUME_MANAGER, VolumesChanged
from lucos.volumes.settings import QUIET_S

TIB = 1 << 20


def write(story: Story, vm: str, mib: int) -> None:
    """The guest writes so much, and its host notices."""
    story.disk(vm).written += mib
    story.pass_time(QUIET_S + 1.0)


def sizes(story: Story) -> dict[str, int]:
    return {i.spec.id: i.disk_mib for s in story.survey().snapshots.values() for i in s.instances}


def other_host(story: Story, vm: str) -> str:
    return next(node for node in story.luc.names if node != story.where(vm))


def test_a_vm_carries_what_its_move_copies_to_its_next_host(story: Story) -> None:
    story.started("shop", "db", "web")
    write(story, "shop.db", TIB)
    assert sizes(story) == {"shop.db": TIB, "shop.web": 0}
    assert story.move("shop.db", other_host(story, "shop.db")).outcomes[0].ok
    assert sizes(story)["shop.db"] == TIB
    (start,) = (event for event in story.luc.simulation.events if event.kind == "migration.start")
    assert start.text.endswith("; copies 1.0 TiB of disk")


def test_a_plan_moves_two_small_vms_rather_than_a_large_one_and_says_what_it_copies(story: Story) -> None:
    ve = environment("shop", "db", "a", "b", rules=(Constraint("gather", ("shop.db", "shop.a", "shop.b")),))
    assert not story.run(ve).error
    write(story, "shop.db", TIB)
    write(story, "shop.a", 30_000)
    rule = Constraint("split", sets=(("shop.db",), ("shop.a", "shop.b")), continuous=False)
    apart = replace(ve, constraints=(rule,))
    proposal = story.client.ask("h1", ENVIRONMENTS, lambda call: PlanVe(call, apart)).proposal
    took_s = {
        s.action.vm: s.end_s - s.start_s for s in proposal.plan.actions if isinstance(s.action, Migrate)
    }
    assert {vm: round(time_s) for vm, time_s in took_s.items()} == {"shop.a": 303, "shop.b": 3}
    assert proposal.disk_mib == {"shop.a": 30_000}


def give_drives(story: Story, drive_mib: dict[str, int]) -> None:
    story.luc.fleet.disks.drive_mib |= drive_mib
    for node in drive_mib:
        story.luc.simulation.transmit(node, "test", address(node, VOLUME_MANAGER), VolumesChanged())
    story.pass_time(1.0)


def test_a_host_counts_the_disks_that_are_still_on_their_way_to_it(
    story: Story, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow = replace(story.luc.fleet.settings, disk_copy_mibps=100.0)
    monkeypatch.setattr(story.luc.fleet.disks, "_settings", slow)
    story.luc.fleet.disks.late_share = 1.0
    story.started("more", "a", "b")
    there = next(n for n in ("h1", "h2", "h3") if n not in (story.where("more.a"), story.where("more.b")))
    write(story, "more.a", TIB)
    write(story, "more.b", TIB)
    give_drives(story, {there: 2 * TIB})
    assert story.move("more.a", there).outcomes[0].ok
    for wait_s in (0.0, 2 * QUIET_S):
        story.pass_time(wait_s)
        error = story.move("more.b", there).outcomes[0].error
        assert error == f"the drive of {there} has space for 1.0 TiB, and the disks of more.b need 1.1 TiB"


def test_new_vms_avoid_full_drives_and_are_refused_until_one_has_room(story: Story) -> None:
    give_drives(story, {"h1": 0, "h2": 0})
    story.started("shop", "a", "b", "c", disk_gib=4096)
    assert {story.where(f"shop.{vm}") for vm in "abc"} == {"h3"}
    give_drives(story, {"h3": 0})
    refusal = story.run(environment("more", "a"))
    assert "h2 lacks free space on its drive" in refusal.error
    story.luc.fleet.disks.drive_mib["h1"] = 100
    story.pass_time(QUIET_S)
    story.started("more", "a", disk_gib=4096)
    assert story.where("more.a") == "h1"


@pytest.mark.parametrize("room_mib", [0, 1])
def test_the_vms_of_a_lost_host_restart_where_there_is_room_or_else_anywhere(
    story: Story, room_mib: int
) -> None:
    story.started("shop", "db", restart=Restart.ON_FAILURE)
    lost = story.where("shop.db")
    full, other = (node for node in story.luc.names if node != lost)
    give_drives(story, {full: 0, other: room_mib})
    story.luc.crash_host(lost)
    story.until(lambda: story.where("shop.db") in (full, other))
    assert not room_mib or story.where("shop.db") == other
