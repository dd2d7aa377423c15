"""The leader's part of DVMS: visit, collect, solve, apply, or wait, merge and give up.

visiting --Joined by the newcomer--> (the newcomer leads)      visiting --Busy, timeout--> visiting
collecting --all States--> solving --plan--> agreeing --all Applying--> executing --done--> dissolved
solving --no plan--> visiting        nobody left: visiting --> blocked (others in the way) or dissolved
blocked --Freed--> visiting          blocked --HandOver from a higher ISP--> collecting
blocked --Blocked by a lower ISP--> (handed over)
executing --failure--> pausing --> collecting, to plan again
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from functools import partial
from typing import Protocol

from lucos.actors import Calls, Message, Reminder, World, address
from lucos.actors.ports import SOLVER, Solve, Solved
from lucos.actors.world import Timer
from lucos.common.plain import counted
from lucos.model import Detail, Migrate, Plan, PlannedAction
from lucos.model.events import EventKind
from lucos.model.migration_cost import favours_replica
from lucos.resources.messages import SCHEDULER, Snapshot
from lucos.resources.plan_execution import Execution, beyond_hosts, nodes_of
from lucos.resources.repair_problem import (
    ANSWER_MARGIN_S,
    overloaded,
    plan_of,
    short_of,
    solve_deadline_s,
    solver_failed,
    why_not,
)
from lucos.resources.schedulers.dvms.attempts import FEW, Attempts
from lucos.resources.schedulers.dvms.direct import direct_moves
from lucos.resources.schedulers.dvms.messages import (
    Apply,
    Applying,
    Blocked,
    Busy,
    Dissolve,
    Freed,
    HandOver,
    Isp,
    Joined,
    Purpose,
    Renew,
    State,
    Visit,
)
from lucos.resources.schedulers.dvms.neighbours import Neighbours, Route
from lucos.resources.schedulers.dvms.settings import DvmsSettings


class Tracker(Protocol):
    """What a host's own actor does for the partition that the host leads."""

    world: World
    settings: DvmsSettings
    calls: Calls
    neighbours: Neighbours

    @property
    def leading(self) -> Leader | None: ...
    def regrant(self, leading: Leader) -> None: ...
    def attend(self, members: tuple[str, ...]) -> None: ...
    def ask_snapshot(self, then: Callable[[Snapshot], None]) -> None: ...
    def warm_ahead(self, count: int) -> None: ...
    def enter_applying(self) -> None: ...
    def report(self, kind: EventKind, isp: Isp, text: str, **data: Detail) -> None: ...
    def ended(self, leading: Leader, how: Dissolve) -> None: ...


class Step(StrEnum):
    VISITING = "visiting"
    COLLECTING = "collecting"
    SOLVING = "solving"
    AGREEING = "agreeing"
    EXECUTING = "executing"
    BLOCKED = "blocked"
    PAUSING = "pausing"


class Deadline(Reminder, frozen=True):
    """Timer: step number `turn` of this ISP has timed out."""

    isp: Isp
    turn: int


def refuse(world: World, offered: HandOver, why: str) -> None:
    """Refuse a merge, and free the offered members before their leases expire."""
    for member in offered.members:
        world.send(address(member, SCHEDULER), Dissolve(offered.isp, 2**53, False, why))


def between_tries(members: int) -> bool:
    """Whether to skip solving. It is tried at every 4th member from 8 on, every 8th from 16 on, etc."""
    return members >= 8 and members % (1 << (members.bit_length() - 2)) != 0


def in_words(step: PlannedAction) -> str:
    kind = type(step.action).__name__.lower()
    verb = "" if isinstance(step.action, Migrate) else f"{kind} on "
    return f"{step.action.vm}: {verb}{' -> '.join(nodes_of(step))}"


class Leader:
    """One host's leadership of one ISP; dropped when a newcomer takes over or the partition ends."""

    def __init__(self, tracker: Tracker, visit: Visit) -> None:
        self._tracker = tracker
        self._world = tracker.world
        self._settings = tracker.settings
        self.isp = visit.isp
        self.version = visit.version + 1
        self.members = (*visit.members, tracker.world.node)
        self.gathered: tuple[str, ...] = ()  # the members before some were freed
        self.reason = visit.reason
        self.purpose = visit.purpose
        self.step = Step.VISITING
        self._route = Route(tracker.neighbours, visit)
        self._replans = visit.replans
        self._target = ""
        self._detour = False  # the target has a replica, and the members may well do without it
        self._turn = 0
        self._waits = 0
        self._tried = Attempts(self._settings)
        self._deadline: Timer | None = None
        self._agreed: set[str] = set()
        self._plan = Plan()
        self._rivals: dict[Isp, str] = {}
        self._reasons, self._solver_failed = "", False
        self._nowhere = False
        self._gone: dict[str, None] = {}
        self.execution: Execution | None = None

    @property
    def committed(self) -> bool:
        """Members have been or are being bound to this leader's plan."""
        return self.step in (Step.AGREEING, Step.EXECUTING, Step.PAUSING)

    @property
    def _asked(self) -> int:
        return len(self.members) + len(self._route.full)

    # --- growing ------------------------------------------------------------------------------------

    def advance(self) -> None:
        """Visit the next host. If none is left, wait for the blocking partitions or give up."""
        if self._detour:
            self._detour = False
            self.version += 1
            self.collect()
            return
        self.step = Step.VISITING
        relieving = self.purpose is Purpose.RELIEVE
        most = self._settings.members_max if relieving else self._settings.empty_members_max
        full = self._asked >= most
        target = None if full else self._route.next(self.members)
        if target is not None:
            self._visit(target)
        elif relieving and not self._tried.snapshots and len(self.members) > 1:
            # The previous leader has seen this version, and would not answer it again.
            self.version += 1
            self.collect()
        elif self._tried.for_others.actions:
            self._agree(self._tried.for_others)
        elif self._route.full and (self._asked <= FEW or self._route.spare_pct >= self._tried.lack_pct):
            # No direct migration helps. The solver may free capacity on hosts that have none.
            self._route.full, self._route.everyone = (), True
            self.advance()
        elif full:
            self._give_up(f"no solution among {most} hosts: {self._reasons}")
        else:
            self._nobody_left()

    def _visit(self, target: str) -> None:
        self._target = target
        visit = Visit(self.isp, self.version, self.members, (), (), self.reason, self._replans, self.purpose)
        self._world.send(address(target, SCHEDULER), self._route.written_into(visit))
        self._arm(self._settings.visit_timeout_s)

    def on_busy(self, message: Busy) -> None:
        if self.step is Step.VISITING and message.holder.node == self._target:
            if self.purpose is Purpose.EMPTY:
                self.dissolve(False, f"{self._target} is busy, and this can wait")
                return
            self._route.refused(message)
            self.advance()

    def on_freed(self, message: Freed) -> None:
        self._route.freed(message.node)
        if self.step is Step.BLOCKED:
            self.advance()

    def _nobody_left(self) -> None:
        reasons = self._reasons or "no other host can help"
        for member in self.members:
            # It was busy earlier, and has joined since.
            self._route.holders.pop(member, None)
        if not self._route.holders:
            self._nowhere = True
            verdict = "no solution found" if self._solver_failed else "no solution anywhere"
            self._give_up(f"{verdict}: {reasons}")
            return
        in_the_way = {h.isp: h.leader for h in self._route.holders.values() if h.isp is not None}
        if not in_the_way and self._tried.search():
            # Do not wait for hosts with actions of their own, which may take long. Partitions end or merge.
            self._ask_solver()
            return
        self._waits += 1
        if self._waits > self._settings.waits_max:
            self.dissolve(False, "others were in the way every time")
            return
        self.step = Step.BLOCKED
        others = sorted({str(h.isp) if h.isp else h.node for h in self._route.holders.values()})
        text = f"waits for {', '.join(others)}"
        self._tracker.report(EventKind.PARTITION_BLOCKED, self.isp, text, members=list(self.members))
        for isp, leader in (*in_the_way.items(), *self._rivals.items()):
            self._send_blocked(leader, isp)
        self._arm(self._settings.blocked_timeout_s * (1 + self._world.random.random()))

    def _send_blocked(self, leader: str, holder: Isp) -> None:
        self._world.send(address(leader, SCHEDULER), Blocked(self.isp, self._world.node, holder))

    # --- merging: the lower absorbs the higher, never both ways ------------------------------------------

    def on_blocked(self, message: Blocked) -> bool:
        """Handle another ISP that this one blocks. Returns True if this one hands its members over."""
        if self.step is not Step.BLOCKED:
            self._rivals[message.isp] = message.leader
            return False
        if self.isp < message.isp:
            self._send_blocked(message.leader, message.isp)
            return False
        self._world.send(address(message.leader, SCHEDULER), HandOver(message.isp, self.isp, self.members))
        return True

    def on_handover(self, message: HandOver) -> None:
        if self.step not in (Step.BLOCKED, Step.VISITING):
            refuse(self._world, message, "the merge came too late")
            return
        members = tuple(dict.fromkeys((*self.members, *message.members)))
        if len(members) > self._settings.members_max:
            refuse(self._world, message, f"{len(members)} hosts are too many for one partition")
            return
        self.members = members
        self.version += 1
        self._route.absorbed(message.isp, members)
        self._tracker.report(
            EventKind.PARTITION_MERGED, self.isp, f"absorbed {message.isp}", members=list(self.members)
        )
        self.collect(message.isp)

    # --- taking over -----------------------------------------------------------------------------------

    def take_over(self, before: str, *, full: bool) -> None:
        """Take the lead. Pass it on at once if this host is `full`, or the next try needs more members."""
        early = self.purpose is Purpose.RELIEVE and between_tries(len(self.members))
        if not (full if self._route.needed_pct else early):
            self.collect()
            return
        self._tracker.regrant(self)
        self._tell((before,), Joined(self.isp, self.version, self._world.node, self.members, passing=True))
        self.advance()

    # --- solving --------------------------------------------------------------------------------------

    def collect(self, absorbed: Isp | None = None) -> None:
        """Announce this leader to all members, and collect their snapshots."""
        self.step = Step.COLLECTING
        self._tried, self._route.needed_pct, self._detour = Attempts(self._settings), 0.0, False
        self._tracker.regrant(self)
        self._tracker.attend(self.members)
        self._tell(self.members, Joined(self.isp, self.version, self._world.node, self.members, absorbed))
        self._tracker.ask_snapshot(self.own_snapshot)
        self._arm(self._settings.state_timeout_s)

    def own_snapshot(self, snapshot: Snapshot) -> None:
        if self._tracker.leading is self:
            self.on_state(self._world.node, State(self.isp, self.version, snapshot))

    def on_state(self, node: str, message: State) -> None:
        if self.step is Step.COLLECTING and message.version == self.version:
            self._tried.snapshots[node] = message.snapshot
            if len(self._tried.snapshots) == len(self.members):
                self._solve()

    def _solve(self) -> None:
        snapshots, policy, initiator = self._tried.snapshots, self._settings.repair, self.isp.initiator
        if initiator not in snapshots or self._world.node not in snapshots:
            self.dissolve(False, "the initiator is silent")
            return
        silent = [m for m in self.members if m not in snapshots]
        if silent:
            # Left out: their VMs cannot move and they cannot receive. Their grants end with their lease.
            self.members = tuple(m for m in self.members if m in snapshots)
            self._route.visited.update(dict.fromkeys(silent))
        self.step = Step.SOLVING
        relieving = self.purpose is Purpose.RELIEVE
        # Where capacity is scarce, any move that helps is better than a longer search.
        scarce = self._asked >= FEW
        replicas = (
            vm.replica for vm in snapshots[initiator].instances if favours_replica(vm) and not vm.stays
        )
        if (
            relieving
            and self._asked < min(FEW, self._settings.members_max)
            and (host := self._route.first(replicas, self.members))
        ):
            # One more visit may save the copy of a large disk.
            self.step, self._detour = Step.VISITING, True
            self._visit(host)
            return
        direct = direct_moves(snapshots, policy, initiator, partly=scarce) if relieving else None
        self._tried.direct = direct is not None
        if direct is not None and direct.needed_pct and not (direct.plan.actions and scarce):
            self._tried.for_others, self._route.needed_pct = direct
            self._reasons = f"{self._asked} hosts lack the capacity for enough VMs of {initiator}"
            self._solver_failed = False
            self.advance()
        elif direct is not None and direct.plan.actions:
            self._agree(direct.plan)
        elif direct is not None:
            self.dissolve(True, "the violation is already over")
        elif why := short_of(self._tried.usable, policy):
            self._without_plan(why)
        elif relieving and between_tries(len(self.members)):
            self._reasons = f"{len(self.members)} hosts are too few"
            self._solver_failed = False
            self.advance()
        else:
            self._ask_solver()

    def _without_plan(self, why: str, *, failed: bool = False) -> None:
        """No plan with these hosts: wake those in standby if there are any, else grow."""
        self._reasons, self._solver_failed = why, failed
        if self.purpose is Purpose.RELIEVE and self._tried.wake():
            self._ask_solver()
        else:
            self.advance()

    def _give_up(self, why: str) -> None:
        if self.purpose is Purpose.RELIEVE and self._tried.try_harder(why):
            self._ask_solver()
        else:
            self.dissolve(False, self._tried.barely or why, full=self._route.needed_pct > 0.0)

    def _ask_solver(self) -> None:
        self.step = Step.SOLVING
        self.disarm()
        self._tracker.warm_ahead(1)
        problem, budget = self._tried.question(self.isp.initiator if self.purpose is Purpose.EMPTY else "")
        turn, limit_s = self._turn, solve_deadline_s(self._tried.snapshots, self._settings.solve_timeout_s)
        question = partial(Solve, problem=problem, budget=budget, deadline_s=limit_s)
        self._tracker.calls.ask(
            SOLVER, question, limit_s + ANSWER_MARGIN_S, lambda answer: self._solved(turn, answer)
        )

    def _solved(self, turn: int, answer: Solved | None) -> None:
        if self._tracker.leading is not self or self._turn != turn:
            return
        plan, tried = plan_of(answer), self._tried
        why = why_not(answer) or beyond_hosts(plan)
        if tried.concession and (why or not plan.actions):
            self._nowhere &= not solver_failed(answer)
            if tried.concede(why or "no VM can leave"):
                self._ask_solver()
            else:
                self.dissolve(False, f"no solution anywhere: {tried.stuck}" if self._nowhere else tried.stuck)
        elif why:
            self._without_plan(why, failed=solver_failed(answer))
        elif not plan.actions:
            worst = next((name for name, snapshot in tried.snapshots.items() if overloaded(snapshot)), "")
            why = f"{worst} is overloaded whichever VM migrates" if worst else tried.barely
            self.dissolve(not why, why or "the violation is already over")
        else:
            self._agree(plan)

    # --- applying -------------------------------------------------------------------------------------

    def _spare(self) -> None:
        """Free the members that the plan does not need."""
        needed = {self._world.node, self.isp.initiator}.union(*map(nodes_of, self._plan.actions))
        spared = tuple(m for m in self.members if m not in needed)
        if spared and not self._tried.intricate:
            message = Dissolve(self.isp, self.version, False, "not needed", spared=True, asked=self._asked)
            self.gathered += self.members
            self.members = tuple(m for m in self.members if m in needed)
            self._tracker.regrant(self)
            self._tell(spared, message)
            text = f"frees {', '.join(spared)}"
            self._tracker.report(EventKind.PARTITION_SHRUNK, self.isp, text, members=list(self.members))

    def _agree(self, plan: Plan) -> None:
        self._plan, self._nowhere = plan, False
        moves = ", ".join(map(in_words, plan.actions))
        self._tracker.report(EventKind.PARTITION_SOLVED, self.isp, moves, members=list(self.members))
        self._spare()
        self.step = Step.AGREEING
        self._agreed = set()
        self._arm(self._settings.state_timeout_s)
        self._tell(self.members, Apply(self.isp, self.version, self.members))
        self._tracker.enter_applying()
        self.on_applying(self._world.node, Applying(self.isp, self.version, True))

    def on_applying(self, node: str, message: Applying) -> None:
        if self.step is not Step.AGREEING or message.version != self.version:
            return
        if not message.ok:
            self.dissolve(False, f"{node} left the partition")
            return
        self._agreed.add(node)
        if len(self._agreed) == len(self.members):
            self.step = Step.EXECUTING
            self.disarm()
            calls, timeout_s = self._tracker.calls, self._settings.action_timeout_s
            self.execution = Execution(
                self._plan, str(self.isp), calls, timeout_s, self._executed, overbook=self._tried.overbook
            )
            self.execution.start()

    def _executed(self, failures: dict[str, str]) -> None:
        self.execution = None
        if not failures:
            moved = dict.fromkeys(step.action.vm for step in self._plan.actions)
            self.dissolve(True, f"{counted(len(moved), 'VM')} moved")
            return
        text = "; ".join(f"{vm}: {why}" for vm, why in failures.items())
        self._replans += 1
        if self._replans > self._settings.replans_max:
            self.dissolve(False, f"gave up after {self._replans} plans: {text}")
            return
        self._tracker.report(EventKind.PARTITION_REPLANNED, self.isp, text, members=list(self.members))
        # Give the cause of the refusal, such as a guest busy with a command, time to end.
        self.step = Step.PAUSING
        self._arm(self._settings.replan_s * self._replans)

    # --- ends and accidents ---------------------------------------------------------------------------

    def on_deadline(self, message: Deadline) -> None:
        if message.turn != self._turn:
            return
        match self.step:
            case Step.VISITING:
                # The visited host may have taken the lead unnoticed. Skip past its version to supersede it.
                self.version += 2
                self._tracker.regrant(self)
                self._route.visited[self._target] = None
                self.advance()
            case Step.COLLECTING:
                self._solve()
            case Step.AGREEING:
                silent = [m for m in self.members if m not in self._agreed]
                self.dissolve(False, f"{', '.join(silent)} did not agree in time")
            case Step.BLOCKED:
                self.dissolve(False, "blocked for too long")
            case Step.PAUSING:
                self.version += 1
                self.members = tuple(m for m in self.members if m not in self._gone)
                self.collect()
            case _:
                pass

    def on_members_gone(self, gone: set[str]) -> None:
        """Handle hosts that died, or that restarted and forgot this ISP."""
        self._gone.update(dict.fromkeys(gone))
        if self.execution is not None:
            self.execution.nodes_died(gone)
        elif self.isp.initiator in gone:
            self.dissolve(False, f"its initiator {self.isp.initiator} is gone")
        elif self.step is Step.VISITING and self._target in gone:
            self._route.visited[self._target] = None
            self.advance()

    @property
    def renew_s(self) -> float:
        """The interval of renewals; longer while all members have moves, which bind them anyway."""
        settings, moves = self._settings, self.execution.in_flight if self.execution else ()
        if moves and {self._world.node}.union(*map(nodes_of, moves)).issuperset(self.members):
            return max(settings.renew_s, settings.lease_s - settings.renew_s)
        return settings.renew_s

    def renew(self) -> None:
        self._tell(self.members, Renew(self.isp, self.version))

    def dissolve(self, solved: bool, outcome: str, *, full: bool = False) -> None:
        initiator = self._tried.snapshots.get(self.isp.initiator)
        message = Dissolve(
            *(self.isp, self.version, solved, outcome, self.purpose, self._nowhere, full),
            asked=self._asked,
            no_drain=self._nowhere and initiator is not None and not initiator.node.draining,
        )
        self._tell(self.members + (self._route.full if self._nowhere else ()), message)
        self._tracker.ended(self, message)

    def _tell(self, members: tuple[str, ...], message: Message) -> None:
        for member in members:
            if member != self._world.node:
                self._world.send(address(member, SCHEDULER), message)

    def disarm(self) -> None:
        self._turn += 1
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _arm(self, delay_s: float) -> None:
        self.disarm()
        self._deadline = self._world.after(delay_s, Deadline(self.isp, self._turn))
