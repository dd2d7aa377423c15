"""Jobs with commands, arrays, dependencies, shares and the history, in the simulated world."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace
from queue_stories import QUICK, QueueLuc

from lucos.actors import Actor, Message, World
from lucos.actors.jobs import JOBS, KeepJobFiles, RunTasks, Task, TaskState, TaskStates
from lucos.actors.ports import REGISTRY, RegistryPut
from lucos.hypervisors.simulated.guest_program import Phase, Program
from lucos.model import Vjob, VjobRow, VmSpec
from lucos.model.ve.vjob import Command, Exit
from lucos.resources.schedulers.queue import ListVjobs, SubmitVjob
from lucos.resources.schedulers.queue.vjob import PrioritizeVjob

SHORT, LONG = ((100.0, 10.0),), ((100.0, 500.0),)


class Commands(Actor):
    """The Jobs port. A command ends with its guest's work; its text is its exit code."""

    def __init__(self, world: World, story: JobLuc) -> None:
        super().__init__(world)
        self._story = story

    def receive(self, message: Message, sender: str) -> None:
        if isinstance(message, RunTasks):
            self.world.send(
                sender, TaskStates(message.call_id, {t.vm: self._state(t) for t in message.tasks})
            )
        elif isinstance(message, KeepJobFiles):
            self._story.kept = set(message.keys) - {""}

    def _state(self, task: Task) -> TaskState:
        guest = self._story.luc.fleet.host(self.world.node).domains.get(task.vm)
        if guest and guest.run and not guest.run.phase.cpu_pct:
            self._story.completed.add((task.vm, task.attempt))
            return TaskState(exit=Exit(int(task.command.run), results=task.variables["LUC_INDEX"]))
        return TaskState(started=True, exit=Exit(error="it was stopped", log="so far") if task.stop else None)


class JobLuc(QueueLuc):
    def __init__(self, nodes: int, **policy: Any) -> None:
        super().__init__(
            nodes, replace(QUICK, policy=replace(QUICK.policy, **policy), lost_s=40.0, solve_work=0.02)
        )
        self.completed: set[tuple[str, int]] = set()
        self.kept: set[str] = set()
        for name in self.luc.names:
            self.revive(name)

    def revive(self, name: str) -> None:
        if self.luc.host(name) is None:
            self.luc.repair_host(name)
        self.simulation.nodes[name].spawn(JOBS, partial(Commands, story=self))

    def job(self, name: str, work_s: float, code: int = 0, **fields: Any) -> Vjob:
        self.luc.fleet.set_program(f"{name}.w", Program((Phase(100.0, work_s), Phase(0.0, duration_s=1e6))))
        vm = VmSpec(f"{name}.w", name, "mini", memory_mib=2048, leased=True)
        return Vjob(name, (vm,), command=Command(str(code)), key=name, **fields)

    def hand_in(self, *vjobs: Vjob) -> str:
        return self.ask("h1", partial(SubmitVjob, vjob=vjobs[0], more=vjobs[1:])).error

    def history(self, asker: str = "h1") -> dict[str, VjobRow]:
        rows = self.ask(asker, partial(ListVjobs, ended=True)).vjobs
        assert len({row.name for row in rows}) == len(rows)
        return {row.name: row for row in rows}


@pytest.mark.parametrize("agent_away_s", [20.0, 100.0])
def test_an_array_of_50_leaves_each_result_once_whatever_fails(agent_away_s: float) -> None:
    story = JobLuc(4, run_s_min=1.0)
    array = {"array": "sweep", "array_size": 50}
    assert not story.hand_in(
        *(story.job(f"sweep-{n}", 15.0, 3 * (n == 13), index=n, **array) for n in range(1, 51))
    )
    story.until_running("sweep-8.w")
    story.hand_in(story.job("urgent", 5.0, priority=9))
    story.until_event("vjob.resumed")
    story.until_running("sweep-24.w")
    (leader,) = story.leaders()
    story.luc.crash_host("h4")
    story.simulation.nodes[leader].crash()
    story.pass_time(agent_away_s)
    story.revive(leader)
    story.pass_time(220.0 - agent_away_s / 2)
    rows = [row for row in story.history().values() if row.array]
    assert [[each.results for each in row.exits.values()] for row in rows] == [[str(n)] for n in range(1, 51)]
    assert {r.name: r.why for r in rows if r.state != "finished"} == {"sweep-13": "sweep-13.w: exit code 3"}
    assert len(story.completed) == 51
    assert any(row.slept_s and not row.restarts for row in rows)
    assert any(row.restarts for row in rows)
    assert not any(host.domains for host in story.luc.fleet.hosts if host.up)
    story.check()


def test_a_job_runs_after_others_and_fails_with_them() -> None:
    story = JobLuc(2)
    parts = [story.job(f"part-{n}", 10.0 * n, array="part", index=n, array_size=2) for n in (1, 2)]
    story.hand_in(*parts, story.job("bad", 1.0, 1), story.job("sum", 1.0, after=("Part",)))
    story.hand_in(story.job("next", 1.0, after=("bad",)), story.job("last", 1.0, after=("next", "sum")))
    story.until_event("vjob.finished", "part-1")
    assert story.rows()["sum"].why == "it runs after Part"
    story.until_event("vjob.failed", "last")
    assert {name: row.why for name, row in story.history().items() if row.state != "finished"} == {
        "bad": "bad.w: exit code 1",
        "next": "it runs after bad, which failed",
        "last": "it runs after next, which failed",
    }
    for before, words in (("bad", "which failed"), ("typo", "neither in the queue"), ("new", "after itself")):
        assert words in story.hand_in(story.job("fine", 1.0), story.job("new", 1.0, after=(before,)))
    assert story.rows() == {}


def test_only_a_hard_duration_ends_a_job() -> None:
    story = JobLuc(2)
    story.submit("plain", LONG, duration_s=15.0, duration_hard=True)
    story.hand_in(
        story.job("hard", 99.0, duration_s=15.0, duration_hard=True), story.job("soft", 30.0, duration_s=15.0)
    )
    story.until_event("vjob.finished", "soft")
    plain, hard, _ = story.history().values()
    assert {(r.state, r.why, 15.0 <= r.ran_s < 18.0) for r in (plain, hard)} == {
        ("failed", "its duration of 15 s is over", True)
    }
    assert hard.exits["hard.w"].log == "so far"


@pytest.mark.parametrize("policy", ["consolidation", "fcfs"])
def test_users_get_their_shares(policy: str) -> None:
    story = JobLuc(2, policy=policy, shares={"bob": 3.0})
    story.hand_in(*(story.job(f"{user}{n}", 99.0, user=user) for user in ("ann", "bob") for n in range(6)))
    story.pass_time(10.0)
    assert Counter(vm[:3] for vm in story.luc.fleet.running()) == {"ann": 1, "bob": 3}


def test_users_take_turns_when_only_one_job_fits() -> None:
    story = JobLuc(1)
    for name in ("ann1", "ann2", "bob1", "bob2"):
        story.submit(name, SHORT, SHORT, user=name[:3])
    story.pass_time(70.0)
    assert [e.subject for e in story.events() if e.kind == "vjob.started"] == ["ann1", "bob1", "ann2", "bob2"]


def test_the_history_accounts_for_a_job_until_its_time_is_over() -> None:
    story = JobLuc(1)
    story.hand_in(story.job("first", 60.0, keep_s=60.0), story.job("stays", 1.0, after=("first",)))
    story.submit("second", SHORT, SHORT)
    story.pass_time(30.0)
    story.ask("h1", partial(PrioritizeVjob, name="second", priority=1))
    story.until_event("vjob.finished", "stays")
    row = story.history()["first"]
    assert [state for state, _ in row.turns] == ["running", "sleeping", "running"]
    assert row.waited_s == pytest.approx(row.turns[0][1], abs=0.1)
    assert row.slept_s == pytest.approx(row.turns[2][1] - row.turns[1][1], abs=0.2)
    assert row.cpu_s == pytest.approx(60.0, abs=QUICK.period_s)
    assert story.kept == {"first", "stays"}
    story.pass_time(300.0)
    assert (set(story.history()), story.kept) == ({"second", "stays"}, {"stays"})


def test_records_of_the_first_release_open() -> None:
    story = JobLuc(1)
    stored = {
        "queue/head": b'{"now_s":900.0,"submitted":7,"why_not":{"old":"it does not fit yet"}}',
        "queue/vjob/old": b'{"vjob":{"name":"old","vms":[{"id":"old.w","ve":"old","image":"mini",'
        b'"workload":"work:5"}],"cpu_pct":100.0,"priority":2,"duration_s":0.0,"deadline_s":0.0},"rank":7,'
        b'"submitted_s":800.0,"state":"waiting","changed_s":800.0,"ran_s":0.0,"waited_s":0.0,"places":{},'
        b'"begun":[],"in_doubt":[],"wanted_pct":{},"switching":false,"crashed":false,"cancelled":false,'
        b'"restarts":0}',
    }
    for version, (key, value) in zip((1, 0), stored.items(), strict=True):
        assert story.client.ask(
            "h1", REGISTRY, partial(RegistryPut, key=key, value=value, expected_version=version)
        ).ok
    story.until_event("vjob.finished", "old")
    row = story.history()["old"]
    assert (row.number, row.priority, round(row.waited_s)) == (7, 2, 100)


def test_a_job_starts_again_after_a_power_cut_that_no_leader_saw_but_not_after_a_shutdown() -> None:
    story = JobLuc(1)
    story.hand_in(story.job("job", 99.0))
    story.pass_time(20.0)
    story.luc.crash_host("h1")
    story.revive("h1")
    story.until_event("vjob.restarted", "job", 60.0)
    story.luc.fleet.set_program("job.w", Program((Phase(100.0, 5.0),)))
    story.until_event("vjob.failed", "job", 60.0)
    assert story.history()["job"].why == "job.w: it shut down before its command ended"
