"""Moves copy disks: plans count that, and say it."""

from __future__ import annotations

from msgspec.structs import replace
from ve_stories import Story, environment

from lucos.environments.messages import ENVIRONMENTS, PlanVe
from lucos.model import Constraint, Migrate
from lucos.volumes.keeper import QUIET_S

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
    assert {vm: round(time_s) for vm, time_s in took_s.items()} == {"shop.a": 305, "shop.b": 5}
    assert proposal.disk_mib == {"shop.a": 30_000}
