"""What must not surprise a batch user: who goes first, what a drain or a removed host does, late listings."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest
from msgspec.structs import replace
from queue_stories import QUICK, QueueLuc

from lucos.actors.ports import REGISTRY, Perform, Performed, RegistryPut
from lucos.common.errors import ErrorKind
from lucos.model import Kill, Migrate, Resume
from lucos.resources.messages import HOST, Execute

LONG = ((100.0, 500.0),)


def refuse(story: QueueLuc, unwanted: Callable[[Perform], bool]) -> list[Perform]:
    """Hypervisors fail these actions; the list gets each."""
    perform, refused = story.luc.fleet.perform, list[Perform]()

    def choosy(
        host: str, request: Perform, done: Callable[[Performed], None], tell: Callable[[str], None]
    ) -> None:
        if unwanted(request):
            refused.append(request)
            done(Performed(request.call_id, False, "not now", "OperationFailed"))
        else:
            perform(host, request, done, tell)

    story.luc.fleet.perform = choosy  # type: ignore[method-assign]
    return refused


def test_no_vm_goes_on_while_another_of_its_vjob_cannot() -> None:
    story = QueueLuc(2)
    story.submit("low", *[LONG] * 4)
    story.until_running("low.a")
    story.submit("high", *[((100.0, 10.0),)] * 4, priority=1)
    refused: list[Perform] = refuse(
        story, lambda p: isinstance(p.action, Resume) and p.action.vm == "low.d" and len(refused) < 3
    )
    story.until_event("vjob.resumed", "low")
    counts = []
    for _ in range(400):
        story.pass_time(0.1)
        counts.append(len(story.luc.fleet.running()))
    assert (len(refused), counts[-1]) == (3, 4)
    assert sum(0 < count < 4 for count in counts) <= 3
    story.check()


def test_a_host_takes_a_vm_that_fits_by_what_vjobs_declare() -> None:
    story = QueueLuc(2)
    story.submit("greedy", *[LONG] * 4, cpu_pct=50.0)
    story.pass_time(20.0)
    story.luc.drain("h2")
    story.pass_time(60.0)
    assert list(story.luc.fleet.running().values()) == [["h1"]] * 4


def test_a_migration_that_failed_is_not_tried_in_every_round() -> None:
    story = QueueLuc(2)
    story.submit("pair", LONG, LONG, memory_mib=1500)
    story.pass_time(20.0)
    refused = refuse(story, lambda request: isinstance(request.action, Migrate))
    story.submit("large", LONG, memory_mib=3000)
    story.pass_time(100.0)
    assert sorted(request.action.vm for request in refused) == ["pair.a", "pair.b"]
    assert story.rows()["large"].why.startswith("no plan lets it run")


@pytest.mark.parametrize("deadline_s", [240.0, 1.0])
def test_a_priority_goes_before_a_deadline(deadline_s: float) -> None:
    story = QueueLuc(1)
    story.submit("low", LONG, LONG, priority=1, deadline_s=deadline_s)
    story.until_running("low.a")
    story.submit("high", LONG, LONG, priority=100)
    story.pass_time(12.0)
    why = story.rows()["high"].why
    story.until_event("vjob.started", "high", 30.0)
    assert why == "low gives way when it has run for 20 s"


def test_small_vjobs_do_not_keep_taking_the_room_of_a_higher_priority() -> None:
    story = QueueLuc(1, replace(QUICK, policy=replace(QUICK.policy, run_s_min=60.0)))
    for number in range(12):
        story.submit(f"small{number}", ((100.0, 40.0 if number else 20.0),))
    story.until_running("small0.a")
    story.submit("high", LONG, LONG, priority=1)
    story.until_event("vjob.started", "high", 80.0)


@pytest.mark.parametrize("cancelled", [False, True])
def test_a_removed_host_holds_no_vjob(cancelled: bool) -> None:
    story = QueueLuc(3)
    story.submit("job", LONG)
    story.until_running("job.a")
    story.pass_time(5.0)
    host = story.luc.fleet.where("job.a")
    asker = next(name for name in story.luc.names if name != host)
    story.luc.crash_host(host)
    if cancelled:
        story.cancel("job", asker)
    story.pass_time(40.0)
    why = story.rows(asker)["job"].why
    story.client.ask(asker, REGISTRY, lambda call: RegistryPut(call, f"removed/{host}", b"{}", 0))
    story.pass_time(20.0)
    assert (len(story.rows(asker)), len(story.luc.fleet.running())) == ((0, 0) if cancelled else (1, 1))
    assert f"luc host rm {host}" in why
    story.check()


def test_a_revived_host_serves_the_highest_priority_first() -> None:
    story = QueueLuc(2)
    story.luc.boot("web.a", "h1", 1.0, memory_mib=4000)
    story.pass_time(5.0)
    story.submit("high", LONG, LONG, priority=5)
    story.submit("low", LONG, LONG)
    story.pass_time(20.0)
    story.luc.crash_host("h2")
    story.pass_time(40.0)
    story.luc.repair_host("h2")
    story.until_running("high.a")
    assert story.kinds("low") == ["vjob.submitted"]


@pytest.mark.parametrize("policy", ["consolidation", "fcfs"])
def test_a_drain_suspends_no_vjob_and_says_at_once_who_stays(policy: str) -> None:
    story = QueueLuc(2, replace(QUICK, policy=replace(QUICK.policy, policy=policy)))
    story.submit("urgent", *[((100.0, 90.0),)] * 4, priority=100, memory_mib=1900)
    story.until_running("urgent.a")
    story.luc.drain("h2")
    story.pass_time(15.0)
    told = [e for e in story.simulation.events if e.kind == "violation.unresolved" and e.data.get("nowhere")]
    story.until_event("vjob.finished", "urgent", 120.0)
    assert (told[0].subject, told[0].text[:24]) == ("h2", "vjob urgent cannot leave")


@pytest.mark.parametrize("policy", ["consolidation", "fcfs"])
def test_a_vjob_leaves_a_drained_host_although_cpu_is_short_and_runs_on(policy: str) -> None:
    story = QueueLuc(2, replace(QUICK, policy=replace(QUICK.policy, policy=policy)))
    story.submit("job", *[((100.0, 120.0),)] * 4)
    story.until_running("job.a", "job.d")
    story.luc.drain("h2")
    story.until(lambda: [*story.luc.fleet.running().values()] == [["h1"]] * 4, 60.0)
    story.until_event("vjob.finished", "job", 400.0)
    assert story.kinds("job") == ["vjob.submitted", "vjob.started", "vjob.finished"]
    assert not [event for event in story.simulation.events if event.data.get("nowhere")]
    story.check()


@pytest.mark.parametrize("policy", ["consolidation", "fcfs"])
def test_vjobs_that_a_drain_has_put_on_one_host_all_finish(policy: str) -> None:
    story = QueueLuc(2, replace(QUICK, policy=replace(QUICK.policy, policy=policy)))
    for name in ("one", "two"):
        story.submit(name, *[((100.0, 120.0),)] * 2)
    story.until_running("one.a", "two.b")
    story.luc.drain("h2")
    story.until(lambda: [*story.luc.fleet.running().values()] == [["h1"]] * 4, 60.0)
    story.until(lambda: not story.rows(), 600.0)
    assert [story.kinds(name)[-1] for name in ("one", "two")] == ["vjob.finished"] * 2
    story.check()


def test_a_vjob_whose_vm_was_killed_has_failed() -> None:
    story = QueueLuc(1)
    story.submit("job", LONG)
    story.pass_time(20.0)
    story.client.ask("h1", HOST, partial(Execute, action=Kill("job.a", "h1"), cause="asked to kill"))
    story.pass_time(30.0)
    assert (story.events()[-1].kind, story.events()[-1].text) == ("vjob.failed", "job.a was killed")


def test_a_guest_that_hangs_in_a_panic_starts_its_vjob_again() -> None:
    story = QueueLuc(1)
    story.submit("job", LONG)
    story.pass_time(20.0)
    (domain,) = story.luc.fleet.lives("job.a")
    domain.host.notify(domain, "stuck", "kernel panic: out of memory", ErrorKind.KERNEL_PANIC)
    story.until_event("vjob.restarted", "job", 30.0)
    assert "job.a crashed: kernel panic: out of memory" in story.told()


def test_the_listing_does_not_wait_for_the_next_period() -> None:
    story = QueueLuc(2, replace(QUICK, period_s=100.0))
    story.pass_time(20.0)
    story.submit("job", ((100.0, 10.0),), asker="h2")
    story.pass_time(7.0)
    row = story.rows("h2")["job"]
    assert (row.state, round(row.age_s), round(row.ran_s)) == ("running", 7, 6)
    story.pass_time(10.0)
    assert story.rows() == {}
    assert "job     1 VM\n" in story.told()
