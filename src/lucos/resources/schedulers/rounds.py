"""One round of a scheduler that decides for many hosts: monitor, decide, plan, execute.

The round asks all hosts for a snapshot. It plans for those that obey its partition and have nothing in
flight. Every step has a timeout, so a round always ends. Where the scheduler's own decision leaves VMs on
draining hosts, the round moves them although CPU is short: all of them, or else as many as can leave.
In the same way it resumes VMs that an earlier plan left suspended.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from enum import StrEnum
from functools import partial

import msgspec

from lucos.actors import Calls, Message, Reminder, Reply, World, address, perform
from lucos.actors.ports import SOLVER, Solve, Solved, Warm
from lucos.model import Plan
from lucos.model.events import EventKind
from lucos.placement.problem import Budget, Problem
from lucos.resources.messages import HOST, Granted, Snapshot, TakeSnapshot
from lucos.resources.plan_execution import Execution, beyond_hosts
from lucos.resources.repair_problem import (
    ANSWER_MARGIN_S,
    RepairPolicy,
    drain_problem,
    may_overload,
    plan_of,
    report_unresolved,
    short_of,
    solve_deadline_s,
    why_not,
)

SOLVE_S_MIN = 0.5

Decide = Callable[[dict[str, Snapshot]], Problem | Plan | None]
"""Decides for these online hosts: a problem to solve, a plan to carry out, or nothing."""
Solving = Callable[[Problem], Reply[Solved | None]]
Propose = Callable[[dict[str, Snapshot], Solving], Awaitable[Plan]]
"""An asynchronous step before `Decide`. If its plan has actions, `Decide` is skipped."""


class RoundSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Settings shared by the schedulers that plan for many hosts at once.

    `snapshot_timeout_s`: timeout for the hosts' load reports.
    `solve_s_max`: solver timeout; at least two minutes in a drain.
    `nodes_per_solve_s`: number of hosts for which the solver gets one second of one core.
    `action_timeout_s`: timeout for a host's progress reports; the action itself has no time limit.
    `repair`: how much CPU stays free.
    """

    snapshot_timeout_s: float = 3.0
    solve_s_max: float = 30.0
    nodes_per_solve_s: float = 8.0
    action_timeout_s: float = 240.0
    repair: RepairPolicy = RepairPolicy()


class Outcome(StrEnum):
    NOTHING = "nothing to do"
    DONE = "done"
    FAILED = "some actions failed"
    UNSOLVED = "no plan"


class Result(msgspec.Struct, frozen=True):
    """How a round ended. `silent` are the hosts that gave no snapshot, `text` says why it failed."""

    outcome: Outcome
    snapshots: dict[str, Snapshot]
    silent: frozenset[str]
    text: str = ""


class _Late(Reminder, frozen=True):
    """Timer: stop waiting for this round's snapshots."""

    question: int


class Round:
    """Starts at once, and calls `ended(result)` at its end. Its owner forwards messages to `receive`.

    `beside` is an earlier round that still carries out a proposal. It gives way if this one has a plan.
    """

    def __init__(
        self,
        world: World,
        calls: Calls,
        settings: RoundSettings,
        partition: str,
        nodes: Iterable[str],
        decide: Decide,
        ended: Callable[[Result], None],
        propose: Propose | None = None,
        beside: Round | None = None,
    ) -> None:
        self._propose = propose
        self._beside = beside
        self.follows_proposal = False
        self._world = world
        self._calls = calls
        self._settings = settings
        self._partition = partition
        self._decide = decide
        self._ended = ended
        self._began_s = world.now_s()
        self._question = calls.number()
        self._awaited = dict.fromkeys(nodes)
        self._snapshots: dict[str, Snapshot] = {}
        self._silent: set[str] = set()
        self._monitoring = True
        self._over = False
        self._execution: Execution | None = None
        self._awake: dict[str, Snapshot] = {}
        self._drains = 0  # tries of `drain_problem`
        self._stuck = ""
        world.send(SOLVER, Warm())
        for node in self._awaited:
            world.send(address(node, HOST), TakeSnapshot(self._question))
        world.after(settings.snapshot_timeout_s, _Late(self._question))

    def receive(self, message: Message) -> bool:
        """True when the message was this round's."""
        match message:
            case Snapshot(call_id=question) if question == self._question:
                self._heard(message)
            case _Late(question=question) if question == self._question:
                self._monitored()
            case _:
                return False
        return True

    def nodes_died(self, nodes: set[str]) -> None:
        for node in sorted(nodes & self._awaited.keys()):
            del self._awaited[node]
            self._silent.add(node)
        if not self._awaited:
            self._monitored()
        if self._execution is not None:
            self._execution.nodes_died(nodes)

    def stop(self) -> None:
        """Start nothing more, because another host has taken over. `ended` is not called."""
        self._over = True
        if self._execution is not None:
            self._execution.abandon()

    # --- monitor ----------------------------------------------------------------------------------------

    def _heard(self, snapshot: Snapshot) -> None:
        if self._monitoring and snapshot.node.name in self._awaited:
            del self._awaited[snapshot.node.name]
            self._snapshots[snapshot.node.name] = snapshot
            if not self._awaited:
                self._monitored()

    def _monitored(self) -> None:
        if self._over or not self._monitoring:
            return
        self._monitoring = False
        self._silent.update(self._awaited)
        self._awaited = {}
        # Skip hosts that obey another partition, or have actions in flight.
        ours = {
            name: snapshot
            for name, snapshot in sorted(self._snapshots.items())
            if snapshot.partition == self._partition and not snapshot.busy
        }
        self._snapshots = ours
        self._awake = {name: snapshot for name, snapshot in ours.items() if snapshot.node.online}
        if self._awake and self._propose:
            perform(self._proposed(self._propose))
        else:
            self._decided()

    async def _proposed(self, propose: Propose) -> None:
        # A small budget: infeasible soft rules would exhaust any budget while violations wait.
        plan = await propose(self._awake, lambda problem: Reply(partial(self._ask, problem, SOLVE_S_MIN)))
        if self._over:
            return
        if plan.actions:
            self.follows_proposal = True
            self._carry_out(plan)
        else:
            self._decided()

    def _decided(self) -> None:
        awake = self._awake
        decision = self._decide(awake) if awake else None
        if decision is None:
            self._end(Outcome.NOTHING)
        elif isinstance(decision, Plan):
            self._carry_out(decision)
        elif why := short_of(awake):
            self._without_plan(why)
        else:
            self._solve(decision)

    # --- plan and execute -------------------------------------------------------------------------------

    def _solve(self, problem: Problem) -> None:
        self._ask(problem, len(self._snapshots) / self._settings.nodes_per_solve_s, self._solved)

    def _ask(self, problem: Problem, work: float, then: Callable[[Solved | None], None]) -> None:
        most_s = max(self._settings.solve_s_max, SOLVE_S_MIN)
        work = min(most_s, max(work, SOLVE_S_MIN))
        limit_s = solve_deadline_s(self._awake, most_s)
        question = partial(Solve, problem=problem, budget=Budget(work=work), deadline_s=limit_s)
        self._calls.ask(SOLVER, question, limit_s + ANSWER_MARGIN_S, then)

    def _solved(self, answer: Solved | None) -> None:
        if self._over:
            return
        if why := why_not(answer) or beyond_hosts(plan_of(answer)):
            self._without_plan(why)
        else:
            self._carry_out(plan_of(answer))

    def _without_plan(self, why: str) -> None:
        """Fall back to a drain, or end the round. `why` is empty if the plan had no actions."""
        if self._drains == 1:
            self._stuck = why
        if self._drains < 2 and may_overload(self._awake):
            self._drains += 1
            self._solve(drain_problem(self._awake, partly=self._drains == 2))
        else:
            why = self._stuck or why
            self._end(Outcome.UNSOLVED if why else Outcome.NOTHING, why)

    def _carry_out(self, plan: Plan) -> None:
        if not plan.actions:
            self._without_plan("")
            return
        if self._beside and self._beside._execution:
            self._beside._execution.halt()
        violations = [name for name, snapshot in self._snapshots.items() if snapshot.violation]
        self._world.emit(
            EventKind.ROUND_PLANNED,
            self._partition,
            f"{len(plan.actions)} actions for {len(violations)} violations on {len(self._snapshots)} hosts",
            actions=len(plan.actions),
            violations=len(violations),
            nodes=len(self._snapshots),
            took_s=round(self._world.now_s() - self._began_s, 6),
        )
        timeout_s = self._settings.action_timeout_s
        self._execution = Execution(
            plan, self._partition, self._calls, timeout_s, self._executed, overbook=bool(self._drains)
        )
        self._execution.start()

    def _executed(self, failures: dict[str, str]) -> None:
        text = "; ".join(f"{vm}: {why}" for vm, why in failures.items())
        self._end(Outcome.FAILED if failures else Outcome.DONE, text)

    def _end(self, outcome: Outcome, text: str = "") -> None:
        self._over = True
        if outcome is Outcome.UNSOLVED:
            report_unresolved(self._world, self._snapshots, text)
        if outcome is not Outcome.NOTHING:
            told = f"{outcome}: {text}" if text else str(outcome)
            lasted_s = round(self._world.now_s() - self._began_s, 6)
            self._world.emit(
                EventKind.ROUND_ENDED, self._partition, told, duration_s=lasted_s, outcome=str(outcome)
            )
        self._ended(Result(outcome, self._snapshots, frozenset(self._silent), text))


class Allegiance:
    """The partition that this host obeys. It changes only after that partition's migrations have ended."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._in_flight: dict[str, int] = {}
        self._wanted = ""
        self.partition = ""

    def pledge(self, partition: str) -> None:
        """Obey `partition` ("": nobody) as soon as the migrations of the one obeyed now have ended."""
        self._wanted = partition
        if self._wanted != self.partition and not self._in_flight.get(self.partition):
            self.partition = self._wanted
            self._world.send(HOST, Granted(self.partition))

    def in_flight(self, counts: dict[str, int]) -> None:
        """Update the number of moves in flight for each partition, as the host actor reports it."""
        self._in_flight = counts
        self.pledge(self._wanted)
