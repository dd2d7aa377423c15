"""`luc rules apply` and `luc host tag`: plans and applies a change of the cluster rules.

The rules take effect when their record is written. VMs that violate them are then migrated.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from functools import partial
from typing import NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors import address
from lucos.common.errors import InputError, LucError, OperationFailed, Refused, Stale, Unreachable
from lucos.common.plain import counted, listed
from lucos.environments.cluster_rules.conflicts import Standing, hosts_under, never_holds
from lucos.environments.cluster_rules.followers import names_of, rebound, settle
from lucos.environments.cluster_rules.messages import ApplyRules, PlanRules
from lucos.environments.cluster_rules.record import CLUSTER_RULES, compiled, read_rules
from lucos.environments.context import TrackerContext
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import locations, unknown
from lucos.environments.placement import Posed, ask_solver, solution_of
from lucos.environments.sleepers import as_awake
from lucos.environments.workflows.change import CHANGED, copied_mib
from lucos.model import Outcome, Plan, VirtualEnvironment, VmState
from lucos.model.events import EventKind
from lucos.model.rules.script import ClusterRules, HostFacts, RulesChange, RulesProposal, written
from lucos.model.rules.terms import word_of
from lucos.model.tags import changed_tags
from lucos.placement.live import CPU
from lucos.placement.preparation.overload import overloads
from lucos.placement.problem import Problem
from lucos.placement.verification.checker import check
from lucos.registry.client import TIMEOUT_S
from lucos.resources.messages import RULES, ReadRules
from lucos.resources.plan_execution import beyond_hosts
from lucos.resources.repair_problem import solver_failed, why_not

# Maximum number of VEs whose conflicts with the rules are explained individually.
EXPLAINED_MAX = 10
PLANS_MAX = 5
POLL_S = 2.0
_CONFLICT_HINT = "change the script, or these VEs (luc apply, luc stop, luc rm); nothing has changed"
_IN_FORCE = "the rules are in force; luc rules show lists violations, luc rules apply continues"


class _Draft(NamedTuple):
    """The rules `before` and `after` a change, and the VEs whose own rules it changes."""

    survey: Surveyed
    before: ClusterRules
    after: ClusterRules
    followers: list[VirtualEnvironment]
    notes: tuple[str, ...]

    @property
    def differs(self) -> bool:
        return (self.before.text, self.before.hosts) != (self.after.text, self.after.hosts)


async def plan_rules(ctx: TrackerContext, request: PlanRules) -> RulesProposal:
    draft = await _draft(ctx, request)
    standing = Standing(draft.survey, draft.after, draft.followers)
    posed = await _solved(ctx, draft.survey, standing) if standing.against else None
    plan = _plan_of(posed) if posed else Plan()
    old, new = (
        {(rule.hosts, str(rule).rpartition(" (")[0]): str(rule) for rule in rules.rules}
        for rules in (draft.before, draft.after)
    )
    return RulesProposal(
        draft.before.revision,
        bool(draft.differs or plan.actions or draft.followers or not draft.before.settled),
        plan,
        tuple(new[key] for key in new if key not in old),
        tuple(old[key] for key in old if key not in new),
        tuple(_changed_names(draft.before, draft.after)),
        tuple(ve.name for ve in draft.followers),
        draft.notes,
        overloads(posed.problem, plan, CPU) if posed else (),
        copied_mib(draft.survey, plan),
    )


def _changed_names(before: ClusterRules, after: ClusterRules) -> Iterator[str]:
    old, new = names_of(before), names_of(after)
    for name, value in new.items():
        if old.get(name) != value:
            yield f"{name} = {written(value)}"
    yield from (f"{name} is dropped" for name in old if name not in new)


async def _draft(ctx: TrackerContext, request: PlanRules | ApplyRules) -> _Draft:
    """Compile the change. Raises `Refused` with the VEs for which no placement satisfies the new rules."""
    change, removed = request.change, request.removed
    before, survey = await read_rules(ctx.calls), await ctx.survey()
    if survey.silent:
        text = f"no answer from {listed(survey.silent, 5)}, whose VMs may be against the rules"
        raise Unreachable(text, hint="try again in a moment; luc host ls shows the hosts")
    after = replace(
        before, hosts=_hosts(before, survey, change, removed), joining=(), behind=(), settled=False
    )
    if change.text is not None:
        after = replace(after, text=change.text, file=change.file, by=ctx.user, shared=request.shared)
    after, ves, hosts = compiled(replace(after, revision=before.revision + 1))
    names, terms = names_of(after), hosts_under(after)
    followers, against = [], {}
    for ve in survey.ves:
        await ctx.calls.pause(0.0)
        try:
            changed = rebound(ve, names)
        except InputError as error:
            against[ve.name] = error.message.partition("\n")[0]
            continue
        if changed is not ve:
            followers.append(changed)
        if why := next(never_holds(changed, terms), ""):
            against[ve.name] = why
    if against:
        raise _refusal(against, _CONFLICT_HINT.replace("luc stop, ", ""))  # these bind stopped VEs, too
    _check_present(survey, followers)
    return _Draft(survey, before, after, followers, tuple(not_there(after, ves, hosts, survey)))


def _check_present(survey: Surveyed, followers: Collection[VirtualEnvironment]) -> None:
    """Raise `Unreachable` if an affected VM's agent is stopped: a VM's rules are stored on its host."""
    away = {vm.id: survey.away[vm.id][0] for ve in followers for vm in ve.on if vm.id in survey.away}
    if away:
        hosts = listed(sorted({*away.values()}), 5)
        text = f"this changes the rules of {listed(away, 5)}, but LUC OS is stopped on {hosts}"
        raise Unreachable(text, hint=f"start {hosts} and try again; nothing has changed")


def first_rules(survey: Surveyed) -> ClusterRules:
    """The initial rules of a cluster: an empty script, which defines only the site names."""
    return ClusterRules(hosts=_hosts(ClusterRules(), survey, RulesChange(), ()), revision=1)


def _hosts(
    before: ClusterRules, survey: Surveyed, change: RulesChange, removed: Collection[str]
) -> dict[str, HostFacts]:
    """The hosts after a change, including those that are down.

    New hosts come last, so that subsets such as `$ALL_NODES % 40` stay stable.
    """
    survey = as_awake(survey)
    hosts = {
        name: facts for name, facts in before.hosts.items() if name in survey.snapshots or name not in removed
    }
    for name in sorted(survey.snapshots, key=lambda name: re.sub(r"\d+", lambda n: n[0].zfill(12), name)):
        hosts[name] = replace(hosts.get(name, HostFacts()), site=survey.snapshots[name].node.site)
    if change.host or change.add or change.remove:
        if (facts := hosts.get(change.host)) is None:
            raise unknown("host", change.host, hosts)
        hosts[change.host] = replace(facts, tags=changed_tags(facts.tags, change.add, change.remove))
    return hosts


def not_there(
    rules: ClusterRules, ves: Collection[str], hosts: Collection[str], survey: Surveyed
) -> Iterator[str]:
    """Warnings about unknown `ves` and `hosts` in a script, which may be typing errors."""
    if absent := [host for host in hosts if host not in rules.hosts]:
        if rules.shared:
            yield f"no host of this site matches {listed(absent)}; check the spelling"
        else:
            yield f"the cluster has no host called {listed(absent)} yet"
    running = (vm.spec.ve for host in survey.snapshots.values() for vm in host.instances)
    known = {*map(word_of, (*(ve.name for ve in survey.ves), *running))}
    for ve in ves:
        if ve not in known:
            yield f"no line assigns ${ve}, so it means the VMs of a VE called {ve}; there is none yet"


def _refusal(against: dict[str, str], hint: str = _CONFLICT_HINT) -> Refused:
    lines = [f"  {ve}: {why}" for ve, why in against.items()][:EXPLAINED_MAX]
    return Refused("\n".join([f"these rules cannot hold for {listed(against, 50)}", *lines]), hint=hint)


async def _solve(ctx: TrackerContext, survey: Surveyed, standing: Standing, ves: Collection[str]) -> Posed:
    def pose(_survey: Surveyed, *, overload: bool = False) -> Problem:
        return standing.problem(ves, overload=overload)

    return await ask_solver(ctx.calls, survey, pose, None, overload=partial(pose, overload=True))


async def _solved(ctx: TrackerContext, survey: Surveyed, standing: Standing) -> Posed:
    """Solve for a plan that ends all violations. Raises `Refused` with the VEs that have no such plan."""
    ves = standing.ves
    posed = await _solve(ctx, survey, standing, ves)
    why = posed.failure
    if not why or solver_failed(posed.answer):
        return posed
    alone = {}
    for ve in ves if 1 < len(ves) <= EXPLAINED_MAX else ():
        if own := why_not((await _solve(ctx, survey, standing, [ve])).answer):
            alone[ve] = own
    if alone or len(ves) == 1:
        raise _refusal(alone or {ves[0]: why})
    raise Refused(f"these rules cannot hold for {listed(ves, 50)} together: {why}", hint=_CONFLICT_HINT)


def _plan_of(posed: Posed) -> Plan:
    plan = solution_of(*posed, "no plan keeps these rules").plan
    if beyond := beyond_hosts(plan):
        hint = "free capacity with luc migrate or luc stop, then try again"
        raise Refused(f"hosts cannot carry out the plan, in which {beyond}", hint=hint)
    return plan


async def apply_rules(ctx: TrackerContext, request: ApplyRules) -> tuple[Outcome, ...]:
    draft = await _draft(ctx, request)
    standing = Standing(draft.survey, draft.after, draft.followers)
    if standing.against or request.plan.actions:
        if faults := check(standing.problem(standing.ves, overload=True), request.plan):
            raise Refused(f"{CHANGED}: {faults[0]}", hint="plan again")
        if beyond := beyond_hosts(request.plan):
            raise Refused(f"hosts cannot carry out this plan, in which {beyond}", hint="plan again")

    def changed(now: ClusterRules | None) -> ClusterRules:
        revision = now.revision if now else 0
        if not revision == request.revision == draft.before.revision:
            text = f"the rules have the revision {revision}, not {request.revision}"
            raise Stale(f"{CHANGED}: {text}", hint="luc rules show says what they are now")
        return draft.after

    await CLUSTER_RULES.update(ctx.calls, "", changed)
    change = request.change
    what = f"tags of {change.host}" if change.text is None else change.file or "a script"
    text = f"revision {draft.after.revision} ({what}), with {counted(len(draft.after.rules), 'rule')}"
    ctx.world.emit(EventKind.RULES_CHANGED, "rules", text, revision=draft.after.revision)
    # A host that misses this reads the rules before it takes a VM.
    hosts = (name for name, host in draft.survey.snapshots.items() if host.node.terms is not UNSET)
    await ctx.calls.replies({name: (address(name, RULES), ReadRules) for name in hosts}, TIMEOUT_S)
    failures = []
    try:
        await settle(ctx)
    except LucError as error:  # still migrate the VMs of the other VEs
        failures.append(f"{error.message}; hosts try again by themselves")
    try:
        outcomes = await _move(ctx, request.plan)
    except LucError as error:
        failures.append(error.message)
    if failures:
        ctx.world.emit(EventKind.RULES_UNFINISHED, "rules", "; ".join(failures))
        raise OperationFailed("; ".join(failures), hint=_IN_FORCE)
    return outcomes


async def _move(ctx: TrackerContext, plan: Plan) -> tuple[Outcome, ...]:
    """Carry out the plan. Schedulers and owners act meanwhile, so what is left gets further plans."""
    moved: dict[str, None] = {}
    errors: dict[str, str] = {}
    for left in reversed(range(PLANS_MAX)):
        answers = await ctx.carry_out(plan, {})
        for step in plan.actions:
            moved[vm := step.action.vm] = None
            if (answer := answers.get(step.number)) and not answer.ok:
                errors[vm] = answer.error
        survey, standing = await _after_moves(ctx)
        if not (standing.against and left):
            break
        posed = await _solve(ctx, survey, standing, standing.ves)
        if why := posed.failure:
            errors = dict.fromkeys(standing.against, why) | errors
            break
        plan = _plan_of(posed)
    where = locations(survey)
    done = [Outcome(vm, True, VmState.RUNNING, where[vm]) for vm in moved if vm in where]
    stuck = {
        vm: Outcome(vm, False, "", where[vm], "; ".join(filter(None, (why, errors.get(vm), _IN_FORCE))))
        for vm, why in standing.against.items()
    }
    return (*(outcome for outcome in done if outcome.vm not in stuck), *stuck.values())


async def _after_moves(ctx: TrackerContext) -> tuple[Surveyed, Standing]:
    """Wait for migrations of violating VMs and migrations to banned hosts, then return the cluster state."""
    while True:
        rules, survey = await read_rules(ctx.calls), await ctx.survey()
        standing = Standing(survey, rules)
        moving = (view for host in survey.snapshots.values() for view in host.vms if view.migrating_to)
        if not any(
            view.instance.spec.id in standing.against
            or rules.terms_of(view.migrating_to, "").bar(view.instance.spec.ve)
            for view in moving
        ):
            return survey, standing
        await ctx.calls.pause(POLL_S)
