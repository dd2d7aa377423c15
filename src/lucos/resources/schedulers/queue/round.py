"""One round of the queue's leader: settle (`settlement`), decide, plan, record the switch, execute it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial

from msgspec.structs import replace

from lucos.actors import Calls, World
from lucos.actors.conversation import Reply
from lucos.actors.ports import SOLVER, Solve
from lucos.common.errors import RegistryFailed
from lucos.common.plain import counted
from lucos.model import Boot, Migrate, Plan, PlannedAction, VeState, VmState
from lucos.model.events import EventKind
from lucos.model.vm.counted import count_text, total
from lucos.placement.problem import Budget, Problem
from lucos.policies.verdict import Verdict
from lucos.resources.plan_execution import Execution, beyond_hosts
from lucos.resources.repair_problem import (
    ANSWER_MARGIN_S,
    disk_causes,
    plan_of,
    report_unresolved,
    solve_deadline_s,
    why_not,
)
from lucos.resources.schedulers.own_policy import Adviser
from lucos.resources.schedulers.queue.packing import Need, Packing
from lucos.resources.schedulers.queue.policy import Candidate, Decision, decide
from lucos.resources.schedulers.queue.policy_state import instances_of, state_of
from lucos.resources.schedulers.queue.records import VJOBS, Conflict, QueueRecords, read
from lucos.resources.schedulers.queue.settings import QueueSettings
from lucos.resources.schedulers.queue.settlement import LeaderMemory, Settlement
from lucos.resources.schedulers.queue.survey import Survey, VjobView, candidate, never_fits
from lucos.resources.schedulers.queue.switch import (
    ContextSwitch,
    Target,
    begun_switch,
    counts_of,
    ended_switch,
    eviction_problem,
    goal_of,
    overfull,
    relief_problems,
    switch_problem,
    with_unpauses,
)
from lucos.resources.schedulers.queue.vjob import VjobRecord

# The pause before the next round after a failure, and after actions that worked.
SOON_S, AT_ONCE_S = 5.0, 1.0
# After this many rounds in a row without a plan, a running vjob is suspended.
STUCK_MAX = 3
# At most this many rounds in a row may end before a decision.
POSTPONED_MAX = 4
# How long plans avoid moving a VM whose migration failed.
UNMOVED_S = 300.0
_RUNS_ON = "it runs on until it ends, or until other hosts can take it"
_SLOWED = "it runs slowly, as a drain has left too little CPU"


class Round:
    """Starts at once. At its end it calls `ended(again_s)` with the delay until the next round."""

    def __init__(
        self,
        world: World,
        calls: Calls,
        settings: QueueSettings,
        alive: Iterable[str],
        kept: LeaderMemory,
        ended: Callable[[float], None],
        adviser: Adviser | None = None,
    ) -> None:
        self._adviser = adviser
        self._verdict: Verdict | None = None
        self._world = world
        self._calls = calls
        self._settings = settings
        self._kept = kept
        self._ended = ended
        self._queue: QueueRecords
        self._survey: Survey
        self._candidates: dict[str, Candidate] = {}
        self._why: dict[str, str] = {}
        self._staying: dict[str, str] = {}  # why, by draining host
        self._evicted: dict[str, str] = {}  # VM -> its vjob, which lacks capacity off its draining host
        self._execution: Execution | None = None
        self.over = False
        self._steps = self._run(tuple(alive))
        self._go_on(None)

    def members_changed(self, alive: Collection[str]) -> None:
        if self._execution is not None:
            self._execution.nodes_died(self._execution.nodes - set(alive))

    def abandon(self) -> None:
        """Start nothing more after losing the lead. Actions in flight continue, and are on record."""
        self.over = True
        if self._execution is not None:
            self._execution.abandon()

    def _go_on(self, answer: object) -> None:
        """As `perform`, but no step follows `abandon`."""
        if self.over:
            return
        try:
            reply = self._steps.send(answer)
        except StopIteration as stop:
            again_s = stop.value
        except Conflict:
            again_s = AT_ONCE_S
        except RegistryFailed as error:
            self._world.emit(EventKind.QUEUE_BLIND, self._world.node, error.message)
            again_s = SOON_S
        else:
            reply.begin(self._go_on)
            return
        self.over = True
        self._ended(again_s)

    async def _run(self, alive: Iterable[str]) -> float:
        self._queue = await read(self._calls)
        settling = Settlement(self._world, self._calls, self._settings, self._kept, self._queue)
        await settling.poll(alive)
        self._survey = survey = settling.survey
        if survey.busy and any(job.record.switching for job in survey.jobs):
            # Hosts are still executing the previous leader's orders, so the survey will be outdated.
            return SOON_S
        await settling.settle()
        if settling.actions or settling.stale:
            await settling.write_head()
            steps = [
                PlannedAction(*each, reason="settled by the queue") for each in enumerate(settling.actions)
            ]
            failures = await self._execute(Plan(tuple(steps)))
            # Limit the postponements, so that a series of ending VMs cannot starve waiting vjobs.
            self._kept.postponed += 1
            if self._kept.postponed <= POSTPONED_MAX:
                return SOON_S if failures else AT_ONCE_S if steps else settling.again_s
            survey.hold({step.action.vm.partition(".")[0] for step in steps}, "it is changing its state")
            settling.again_s = AT_ONCE_S
        self._kept.postponed = 0
        if await self._relieve():
            return SOON_S
        planned = await self._plan()
        await settling.write_head(self._why | self._kept.failures)
        self._kept.failures = {}
        if not self._leaving() and (eviction := await self._eviction()):
            survey.hold({job.record.vjob.name for job in survey.jobs}, "other jobs leave a draining host")
            return min(await self._switch(eviction, self._evicted.values(), {}), SOON_S)
        for node, why in self._staying.items() if not self._leaving() else ():
            self._world.emit(EventKind.VIOLATION_UNRESOLVED, node, why, nowhere=True)
        return min(settling.again_s, await self._switch(*planned)) if planned else settling.again_s

    async def _relieve(self) -> bool:
        """First repair violations by moving VMs that belong to no vjob. Returns whether a plan ran."""
        why: str | None = None
        causes: list[str] = []
        for problem in relief_problems(self._survey):
            causes = disk_causes(problem.constraints)
            plan, why = await self._solve(problem)
            if plan.actions and not why:
                timeout_s, overbook = self._settings.action_timeout_s, bool(problem.nominal)
                await self._carry_out(partial(Execution, plan, "", self._calls, timeout_s, overbook=overbook))
                return True
        if why:
            report_unresolved(self._world, self._survey.snapshots, why)
        elif why is not None:
            why = "; ".join(("no other host can take it", *causes))
            for node in sorted({vm.node or "" for vm in self._survey.others()}):
                if self._survey.snapshots[node].node.draining:
                    self._world.emit(EventKind.VIOLATION_UNRESOLVED, node, why, nowhere=True)
        return False

    async def _eviction(self) -> Plan | None:
        """Plan migrations off draining hosts for running vjobs, although the other hosts lack CPU."""
        if not (vms := self._evicted.keys() - self._kept.unmoved_s.keys()):
            return None
        plan, why = await self._solve(eviction_problem(self._survey, vms))
        return plan if plan.actions and not why else None

    async def _solve(self, problem: Problem) -> tuple[Plan, str]:
        """A plan, or why there is none."""
        limit_s = solve_deadline_s(self._survey.snapshots, self._settings.solve_timeout_s)
        budget = Budget(work=self._settings.solve_work)
        ask = partial(Solve, problem=problem, budget=budget, deadline_s=limit_s)
        answer = await self._calls.reply(SOLVER, ask, limit_s + ANSWER_MARGIN_S)
        plan = plan_of(answer)
        return plan, why_not(answer) or beyond_hosts(plan)

    def _execute(self, plan: Plan) -> Reply[dict[str, str]]:
        # A vjob's disks are not kept after it ends.
        specs = {
            s.id: replace(s, fresh=True) for record in self._queue.vjobs.values() for s in record.vjob.vms
        }
        timeout_s = self._settings.action_timeout_s
        # Hosts measure a little more than vjobs have declared, and would refuse what just fits.
        switch = partial(
            ContextSwitch, plan, "", self._calls, timeout_s, specs=specs, rest=True, overbook=True
        )
        return self._carry_out(switch)

    def _carry_out(self, execution: Callable[..., Execution]) -> Reply[dict[str, str]]:
        """Start an execution. The result of `await` is the failures, by VM."""

        def begin(then: Callable[[dict[str, str]], None]) -> None:
            self._execution = execution(then)
            self._execution.start()

        return Reply(begin)

    # --- deciding ---------------------------------------------------------------------------------------

    def _gather(self) -> None:
        survey, kept, available = self._survey, self._kept, self._survey.available()
        self._candidates, self._why = {}, {}
        for job in survey.jobs:
            vjob = job.record.vjob
            if job.held:
                self._why[vjob.name] = job.held
            elif job.record.state is VeState.WAITING and never_fits(vjob, survey.nodes.values()):
                self._why[vjob.name] = "it does not fit on these hosts even when they are empty"
            else:
                found = candidate(job, kept.now_s, available, self._settings.assumptions)
                self._candidates[vjob.name] = replace(found, served_s=kept.served_s.get(vjob.user, 0.0))

    def _leaving(self) -> dict[str, VjobView]:
        return {s.record.vjob.name: s for s in self._survey.jobs if not s.held and self._survey.draining(s)}

    def _let_stay(self, names: Iterable[str]) -> None:
        """Leave these vjobs to `_eviction`. Suspended on their draining hosts, they could not resume."""
        leaving = self._leaving()
        for name in names:
            nodes = self._survey.draining(leaving[name])
            asleep = f"it is suspended there, and can resume after luc host undrain {nodes[0]}"
            why = asleep if leaving[name].asleep else _RUNS_ON
            if name in self._candidates and self._candidates[name].pinned:
                why = "it has host devices, and runs on until it ends"
            self._survey.hold([name], f"{nodes[0]} is draining; {why}")
            self._staying |= dict.fromkeys(nodes, f"vjob {name} cannot leave: {why}")
            if leaving[name].record.state is VeState.RUNNING and not leaving[name].asleep:
                drained = {node for node in nodes if self._survey.snapshots[node].node.draining}
                self._evicted |= {vm: name for vm, i in leaving[name].present.items() if i.node in drained}
        self._gather()

    def _slowed(self) -> list[str]:
        """The running vjobs that a drain has left short of CPU, and that the policy must leave alone.

        Consolidation would suspend and resume for ever a vjob that does not even fit alone. The other
        policies would find no plan while a host has more than it can reserve.
        """
        survey, leaving = self._survey, self._leaving()
        if not any(snapshot.node.draining for snapshot in survey.snapshots.values()):
            return []
        running = [v for v in self._candidates.values() if v.state is VeState.RUNNING]
        running = [v for v in running if v.name not in leaving]
        if self._settings.policy.consolidates:
            empty = Packing(survey.available())
            return [v.name for v in running if empty.trial().put(v.needs, v.rules) is None]
        full = overfull(survey, (need for v in running for need in v.declared))
        return [v.name for v in running if any(need.node in full for need in v.declared)]

    def _immovable(self) -> list[str]:
        """The vjobs on draining hosts that do not fit in the free capacity of the others."""
        leaving, packing = self._leaving(), Packing(self._survey.available())
        reserving = not self._settings.policy.consolidates
        stuck = [name for name, job in leaving.items() if job.asleep]
        running = [v for v in self._candidates.values() if v.state is VeState.RUNNING and v.name not in stuck]
        for vjob in sorted(running, key=lambda v: (v.name in leaving, -v.priority)):
            needs, moves = vjob.declared if reserving else vjob.needs, vjob.name in leaving
            if packing.put(needs, vjob.rules, crowded=not moves) is None and moves:
                stuck.append(vjob.name)
        return stuck

    def _decide(self) -> Decision:
        kept = self._kept
        since_s = kept.now_s if kept.crowded_since_s is None else kept.crowded_since_s
        vjobs = list(self._candidates.values())
        chosen = self._verdict.run if self._verdict else None
        decision = decide(
            vjobs, self._survey.available(), self._settings.policy, kept.now_s - since_s, chosen
        )
        if stay := [name for name in self._leaving() if name not in decision.run]:
            self._let_stay(stay)
            return self._decide()
        kept.crowded_since_s = since_s if decision.crowded else None
        self._why |= decision.why_not
        if waiting := [vjob for vjob in vjobs if vjob.devices and vjob.name in decision.why_not]:
            free = total(host.node.free_counted(host.instances) for host in self._survey.snapshots.values())
            for vjob in waiting:
                for resource, count in total(dict(need.counted) for need in vjob.needs).items():
                    if count > free[resource]:
                        self._why[vjob.name] = f"it waits for {count_text(count, resource)}"
        return decision

    def _turning(self, run: Collection[str]) -> list[VjobView]:
        """The vjobs whose state has to change."""
        return [
            job
            for job in self._survey.jobs
            if not job.held and (goal_of(job, run) is not job.record.state or not job.whole)
        ]

    # --- planning ---------------------------------------------------------------------------------------

    async def _plan(self) -> tuple[Plan, list[str], dict[str, Need]] | None:
        """Plan the context switch. Also returns the vjobs that run afterwards, and their VMs' demand."""
        self._gather()
        if slowed := self._slowed():
            self._survey.hold(slowed, _SLOWED)
            self._gather()
        if self._leaving():
            self._let_stay(self._immovable())
        if self._adviser and self._candidates:
            self._verdict = await self._adviser.ask(state_of(self._survey, self._candidates))
        decision, kept = self._decide(), self._kept
        run, static = list(decision.run), decision.static
        needs = {n.vm: n for v in self._candidates.values() for n in (v.declared if static else v.needs)}
        places = {vm: node for vm, node in decision.places.items() if static and vm in needs}
        kept.unmoved_s = {vm: at_s for vm, at_s in kept.unmoved_s.items() if kept.now_s < at_s + UNMOVED_S}
        while True:
            fed = [needs[need.vm] for name in run for need in self._candidates[name].needs]
            misplaced = not decision.crowded and not static and overfull(self._survey, fed)
            needed = bool(self._turning(run) or self._leaving() or misplaced)
            target = Target(frozenset(run), needs, places, static, frozenset(kept.unmoved_s))
            wished = await self._wished(target, needed)
            if wished is None and not needed:
                return await self._make_space(target)
            plan, why = (wished, "") if wished else await self._solve(switch_problem(self._survey, target))
            if not why:
                kept.stuck = 0
                return with_unpauses(plan, self._survey.jobs), run, needs
            # Retry with one start fewer or, after repeated failures, with one running vjob fewer.
            begins = [s.record.vjob.name for s in self._turning(run)]
            victims = [name for name in run if name in begins]
            if not victims and self._leaving():
                self._let_stay(self._leaving())
                return await self._plan()
            if not victims:
                kept.stuck += 1
                self._world.emit(EventKind.SWITCH_FAILED, self._world.node, why)
                if not run or kept.stuck < STUCK_MAX:
                    return None
            victim = (victims or run)[-1]
            self._why[victim] = f"no plan lets it run: {why}"
            if self._candidates[victim].pinned:
                self._survey.hold([victim], self._why[victim])
                return await self._plan()
            run.remove(victim)

    async def _make_space(self, target: Target) -> tuple[Plan, list[str], dict[str, Need]] | None:
        """Plan to start one vjob whose devices are free, by migrating VMs of no vjob off their hosts."""
        survey, vjobs = self._survey, self._candidates
        waiting = {name for name, vjob in vjobs.items() if vjob.devices and name not in target.run}
        if not waiting or survey.busy:
            return None
        stay = {*target.stay, *(vm for job in survey.jobs for vm in job.present)}
        wanted = {resource for name in waiting for need in vjobs[name].needs for resource, _ in need.counted}
        hosts = {name for name in survey.available() if wanted.intersection(survey.nodes[name].counted or ())}
        others = (vm.spec for vm in survey.others() if vm.node in hosts and vm.state is VmState.RUNNING)
        if not (movable := tuple(spec.id for spec in others if spec.id not in stay and not spec.devices)):
            return None
        chosen = self._verdict.run if self._verdict else None
        rivals = [v for v in vjobs.values() if target.reserved or v.devices or v.name in target.run]
        fitting = decide(rivals, survey.available({*movable}), self._settings.policy, 0.0, chosen).run
        if not (first := next((name for name in fitting if name in waiting), "")):
            return None
        target = replace(target, run=target.run | {first}, places={}, movable=movable)
        plan, why = await self._solve(switch_problem(survey, target))
        if why or not all(isinstance(step.action, Boot | Migrate) for step in plan.actions):
            return None
        self._why.pop(first, None)
        return plan, sorted(target.run), target.needs

    async def _wished(self, target: Target, needed: bool) -> Plan | None:
        """Plan a context switch that also follows the custom policy's placement; None if there is none."""
        if not (self._adviser and self._verdict and self._verdict.places):
            return None
        vms = instances_of(self._survey, {name: self._candidates[name] for name in target.run})
        wishes = self._adviser.wishes(vms, self._verdict.places)
        if not (wishes.due or needed):
            return None
        plan, why = await self._solve(wishes.added_to(switch_problem(self._survey, target)))
        return plan if self._adviser.accepts(wishes, vms, plan, why) and plan.actions else None

    # --- switching --------------------------------------------------------------------------------------

    async def _switch(self, plan: Plan, run: Collection[str], needs: Mapping[str, Need]) -> float:
        """Record and execute the switch. Returns the delay until the next round."""
        kept, turning = self._kept, self._turning(run)
        acting = {step.action.vm for step in plan.actions}
        jobs = {s.record.vjob.name: s for s in self._survey.jobs if s in turning or acting & s.present.keys()}
        changed = {n: begun_switch(s, goal_of(s, run), plan, needs, kept.now_s) for n, s in jobs.items()}
        for name, record in changed.items():
            await self._queue.write({name: record})
            if record.state is not jobs[name].record.state:
                self._tell_turn(record, jobs[name].record.state)
        if not plan.actions:
            return self._settings.period_s
        counts = counts_of(plan)
        text = ", ".join(counted(count, kind[:-1]) for kind, count in counts.items() if count)
        self._world.emit(EventKind.SWITCH_START, self._world.node, text, **counts)
        failures = await self._execute(plan)
        text = "; ".join(f"{vm}: {why}" for vm, why in failures.items()) or "done"
        took_s = self._world.now_s() - kept.read_s
        self._world.emit(
            EventKind.SWITCH_END, self._world.node, text, duration_s=took_s, failed=len(failures)
        )
        kept.failures = {vm.partition(".")[0]: f"{vm}: {why}" for vm, why in failures.items()}
        moved = (step.action.vm for step in plan.actions if isinstance(step.action, Migrate))
        kept.unmoved_s |= {vm: kept.now_s + took_s for vm in moved if vm in failures}
        outcomes = self._execution.outcomes if self._execution else {}

        def ended(record: VjobRecord | None) -> VjobRecord | None:
            if record is None:
                return None
            clean = not (failures or jobs[record.vjob.name].record.switching)
            return ended_switch(record, plan, outcomes, clean)

        for name in changed:
            await VJOBS.update(self._calls, name, ended)
        watched = any(record.vjob.command or record.vjob.duration_hard for record in changed.values())
        return SOON_S if failures else AT_ONCE_S if watched else self._settings.period_s

    def _tell_turn(self, record: VjobRecord, before: VeState) -> None:
        name = record.vjob.name
        if record.state is VeState.RUNNING:
            kind = EventKind.VJOB_RESUMED if before is VeState.SLEEPING else EventKind.VJOB_STARTED
            self._world.emit(kind, name, f"after {record.waited_s:.0f} s of waiting")
        elif record.state is VeState.SLEEPING:
            self._world.emit(EventKind.VJOB_SUSPENDED, name, self._why.get(name, "nothing else was possible"))
