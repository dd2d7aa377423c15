"""Hosts that fail half-way: what they say, which VMs they take, and which leave them."""

from __future__ import annotations

from collections.abc import Callable
from itertools import cycle

import pytest
from ve_stories import Story, environment

from lucos.actors import address
from lucos.cli.output.columns import NODE_COLUMNS
from lucos.control.queries.listings import node_rows
from lucos.model import Constraint, Restart
from lucos.monitoring.doctor.checks.conditions import judge_conditions
from lucos.resources.host.symptoms import PROBE_S, Flush, Memory, Probed, Space, Unwritable, judge_drives
from lucos.resources.messages import HOST, VOLUME_MANAGER, VolumesChanged
from lucos.volumes.settings import QUIET_S

MIB, GIB, TIB = 1 << 20, 1 << 30, 1 << 40
SIZE = 1000 * GIB  # a warning below 50 GiB, no new VMs below 10 GiB, and VMs leave below 5 GiB
WELL = Probed(ahead_s={"h2": 0.4, "h3": 0.9}, memory=Memory(GIB, 8 * GIB), flush=Flush("/etcd", 0.05))


def drive(free_gib: float) -> Probed:
    return Probed((Space("/guests", int(free_gib * GIB), SIZE, guests=True),))


def probe(story: Story, seconds: float, **hosts: Probed | Callable[[], Probed]) -> None:
    for _ in range(round(seconds / PROBE_S)):
        for host, found in hosts.items():
            story.luc.simulation.transmit(
                host, "t", address(host, HOST), found() if callable(found) else found
            )
        story.pass_time(PROBE_S)


def told(story: Story, prefix: str = "condition.") -> list[str]:
    return [f"{e.kind} {e.text}" for e in story.luc.simulation.events if e.kind.startswith(prefix)]


def on_h1(story: Story, rules: tuple[Constraint, ...] = (), **disks_gib: int) -> None:
    """VMs with so much on their disks run on h1, and all drives have room."""
    story.started("shop", *disks_gib, rules=rules, workload="idle")
    for name, gib in disks_gib.items():
        if story.where(f"shop.{name}") != "h1":
            assert story.move(f"shop.{name}", "h1").outcomes[0].ok
        story.disk(f"shop.{name}").written += gib << 10
    give_drives(story, h1=1000, h2=1000, h3=1000)
    story.pass_time(QUIET_S)
    story.luc.simulation.events.clear()


def give_drives(story: Story, **room_gib: int) -> None:
    for node, gib in room_gib.items():
        story.luc.fleet.disks.drive_mib[node] = gib << 10
        story.luc.simulation.transmit(node, "test", address(node, VOLUME_MANAGER), VolumesChanged())
    story.pass_time(1.0)


@pytest.mark.parametrize(
    ("size", "marks_gib"),
    [(20 * GIB, (2, 1, 0.5)), (SIZE, (50, 10, 5)), (20 * TIB, (500, 100, 50))],
    ids=["20 GiB", "1000 GiB", "20 TiB"],
)
def test_the_marks_of_a_drive_suit_its_size(size: int, marks_gib: tuple[float, ...]) -> None:
    def steps(free_bytes: float) -> int:
        found = judge_drives([Space("/d", int(free_bytes), size, guests=True)])
        return 1 + found.closes + found.evicts if found else 0

    assert [(steps(gib * GIB), steps(gib * GIB - 1)) for gib in marks_gib] == [(0, 1), (1, 2), (2, 3)]
    assert steps(size / 10) == 0


def test_only_the_drive_of_the_disks_sends_vms_away_and_files_count_too() -> None:
    state = judge_drives([Space("/guests", SIZE, SIZE, guests=True), Space("/state", 0, SIZE)])
    assert state
    assert (state.closes, state.evicts, "/state" in state.text) == (True, False, True)
    assert "only 3 more files" in str(judge_drives([Space("/d", SIZE, SIZE, free_inodes=3, inodes=10**6)]))


BAD = {
    "disk": (drive(20), "only 20.0 GiB of 1000.0 GiB are free in /guests"),
    "read-only": (
        Probed(unwritable=(Unwritable("/state", "read-only file system", vital=True),)),
        "/state takes no writes (read-only file system): it takes no new VMs",
    ),
    "slow-drive": (
        Probed(flush=Flush("/etcd", 1.5)),
        "the registry's drive needs 1.5 s for a write, so leases may end",
    ),
    "clock": (Probed(ahead_s={"h2": -600.0, "h3": -601.0}), "its clock is 10 min behind 2 other hosts"),
    "memory": (
        Probed(memory=Memory(60 * MIB, 8 * GIB)),
        "only 60.0 MiB of 8.0 GiB of memory are free: it takes no new VMs",
    ),
}


@pytest.mark.parametrize("kind", BAD)
def test_a_condition_begins_once_shows_everywhere_and_ends_once(kind: str) -> None:
    story, (bad, text) = Story(nodes=1), BAD[kind]
    probe(story, 60.0, h1=cycle([bad, WELL, WELL]).__next__)
    assert told(story) == []
    probe(story, 30.0, h1=bad)
    probe(story, 60.0, h1=cycle([WELL, WELL, bad]).__next__)
    assert told(story) == [f"condition.start {text}"]
    survey = story.survey()
    assert [NODE_COLUMNS[-1].cell(row) for row in node_rows(survey, ())] == [text]
    (finding,) = judge_conditions(survey.snapshots["h1"].node)
    assert (finding.check, finding.text, bool(finding.fix)) == (kind, text, True)
    assert "got better" not in finding.fix
    probe(story, 10.0, h1=WELL)
    assert "got better" in judge_conditions(story.survey().snapshots["h1"].node)[0].fix
    probe(story, 20.0, h1=WELL)
    assert [each.split()[0] for each in told(story)] == ["condition.start", "condition.end"]
    assert not story.survey().snapshots["h1"].node.conditions


def test_a_drive_that_stays_near_its_mark_and_a_neighbour_with_a_wrong_clock_say_nothing_more() -> None:
    story = Story(nodes=1)
    probe(story, 30.0, h1=Probed(ahead_s={"h2": 600.0, "h3": 0.5}))
    for free_gib in (49, 55, 49, 55):
        probe(story, 40.0, h1=drive(free_gib))
    assert len(told(story)) == 1


def test_a_link_flaps_from_its_third_loss_until_it_has_held_for_five_minutes() -> None:
    story = Story(nodes=1)
    for losses in (40, 41, 42):  # those before the agent's start do not count
        probe(story, 10.0, h1=Probed(link_losses={"eth0": losses}))
    assert told(story) == []
    probe(story, 290.0, h1=Probed(link_losses={"eth0": 43}))
    assert told(story) == ["condition.start eth0 has lost its link 3 times in 5 min"]
    probe(story, 45.0, h1=Probed(link_losses={"eth0": 43}))
    assert told(story)[1].startswith("condition.end")


def test_a_closed_host_takes_no_new_vm_and_keeps_its_own(story: Story) -> None:
    on_h1(story, db=1)
    probe(story, 60.0, h1=drive(8))
    story.started("blog", "a", "b", "c", "d")
    assert "h1" not in {story.where(f"blog.{name}") for name in "abcd"}
    assert "h1 takes no new VMs: only 8.0 GiB" in story.move("blog.a", "h1").error
    story.luc.drain("h2")
    story.until(lambda: {story.where(f"blog.{name}") for name in "abcd"} == {"h3"})
    assert story.where("shop.db") == "h1"
    assert not told(story, "migration.failed")


def test_where_all_hosts_are_closed_a_new_ve_is_refused_and_an_old_one_starts_again() -> None:
    story = Story(nodes=1)
    story.started("shop", "db", restart=Restart.ALWAYS)
    probe(story, 20.0, h1=BAD["memory"][0])
    assert "h1 takes no new VMs: only 60.0 MiB" in story.run(environment("blog", "a")).error
    assert not story.manage("shutdown", "shop").error
    assert story.where("shop.db") == ""
    assert not story.switch("start", "shop").error
    assert story.where("shop.db") == "h1"


def test_the_smallest_vm_that_makes_enough_room_leaves(story: Story) -> None:
    on_h1(story, tiny=1, db=9, huge=60)
    probe(story, 150.0, h1=lambda: drive(4 if story.where("shop.db") == "h1" else 24))
    assert [story.where(f"shop.{name}") == "h1" for name in ("tiny", "db", "huge")] == [True, False, True]
    assert told(story) == [
        "condition.start only 4.0 GiB of 1000.0 GiB are free in /guests: "
        "it takes no new VMs, and its VMs move away",
        "condition.changed only 24.0 GiB of 1000.0 GiB are free in /guests",
    ]


def test_hosts_that_are_all_nearly_full_pass_nothing_around(story: Story) -> None:
    on_h1(story, db=2)
    give_drives(story, h2=30, h3=2)  # h2 has a warning itself, and h3 too little room
    probe(story, 110.0, h1=drive(1), h2=drive(40))
    assert not told(story, "migration.")
    assert len(told(story, "condition.unresolved")) == 1
    give_drives(story, h3=100)
    probe(story, 100.0, h1=drive(1), h2=drive(40))
    assert story.where("shop.db") == "h3"


def test_rules_hold_when_a_drive_is_full(story: Story) -> None:
    on_h1(story, (Constraint("fence", ("shop.db",), ("h1",)),), db=10, web=1)
    probe(story, 120.0, h1=drive(1))
    assert (story.where("shop.db"), story.where("shop.web") == "h1") == ("h1", False)
    assert "shop.db" in told(story, "condition.unresolved")[0]


def test_the_end_of_a_condition_leaves_a_drain_alone(story: Story) -> None:
    probe(story, 60.0, h1=drive(1))
    story.luc.drain("h1")
    probe(story, 60.0, h1=WELL)
    node = story.survey().snapshots["h1"].node
    assert (node.draining, bool(node.conditions)) == (True, False)
