"""Recompiles a VE's rules when the cluster variables that its script uses change."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from lucos.actors.ports import SetSpec
from lucos.common.errors import InputError, LucError, Refused, Unreachable
from lucos.environments.cluster_rules.messages import CatchUp, FollowRules
from lucos.environments.cluster_rules.record import CLUSTER_RULES, compiled, read_rules
from lucos.environments.context import TrackerContext, check_answers
from lucos.environments.name_lookup import find_ve, instances_of, locations
from lucos.environments.own_rules import own_rules
from lucos.environments.placement import with_rules
from lucos.environments.records import ves
from lucos.environments.vefile.reader import rules_in
from lucos.environments.waiting.obstacles import check_still
from lucos.environments.workflows.change import ORDER_TIMEOUT_S
from lucos.model import Outcome, VirtualEnvironment
from lucos.model.events import EventKind
from lucos.model.rules.script import ClusterRules, HostFacts, uses_names
from lucos.model.rules.terms import word_of


def names_of(rules: ClusterRules) -> dict[str, Any]:
    """The variables that the scripts of VEs may use."""
    return rules.host_sets() | rules.names if rules.revision else {}


def follows(ve: VirtualEnvironment) -> bool:
    return bool(ve.source) and any(map(uses_names, ve.constraints))


def rebound(ve: VirtualEnvironment, names: dict[str, Any]) -> VirtualEnvironment:
    """Recompile the VE's rules with the cluster variables `names`. Raises `InputError`."""
    if not follows(ve):
        return ve
    ids = [vm.id for vm in ve.vms if vm.id not in ve.leaving]
    ids = [*dict.fromkeys([*ids, *(vm for rule in ve.constraints for vm in rule.members)])]
    file = next(filter(uses_names, ve.constraints)).label.rpartition(":")[0]
    rules = rules_in(ve.source, file, [vm.partition(".")[2] for vm in ids], names)
    if all(own_rules([rule], rule.vms or ids, []) == [rule] for rule in ve.constraints):  # not for all VEs
        rules = own_rules(rules, ids, [])
    return ve if tuple(rules) == ve.constraints else with_rules(replace(ve, constraints=tuple(rules)))


async def renewed(ctx: TrackerContext, ve: VirtualEnvironment) -> VirtualEnvironment:
    """Recompile an old VE record with the current cluster variables. Keep its rules if one is undefined."""
    with suppress(InputError):
        return rebound(ve, names_of(await read_rules(ctx.calls))) if follows(ve) else ve
    return ve


async def follow(ctx: TrackerContext, request: FollowRules) -> tuple[Outcome, ...]:
    """Add this host to the host sets if it is new, and finish the recorded rule change."""
    here = ctx.world.node

    def with_me(rules: ClusterRules | None) -> ClusterRules | None:
        if rules is None or rules.knows(here, request.site):
            return rules
        facts = replace(rules.hosts.get(here, HostFacts()), site=request.site)
        joining = tuple(dict.fromkeys((*rules.joining, here)))
        more = replace(rules, hosts={**rules.hosts, here: facts}, joining=joining, behind=(), settled=False)
        try:
            return compiled(replace(more, revision=rules.revision + 1))[0]
        except InputError as error:
            text = f"{here} takes no VM until luc rules apply has fixed this: {error.message}"
            raise Refused(text) from None

    if not (await read_rules(ctx.calls)).knows(here, request.site):
        await CLUSTER_RULES.update(ctx.calls, "", with_me)
    await settle(ctx)
    return ()


async def catch_up(ctx: TrackerContext, _request: CatchUp) -> tuple[Outcome, ...]:
    """Update the rules of this host's VMs. `settle` skips a host presumed dead, whose VMs may still run."""
    here = ctx.world.node
    if (snapshot := (await ctx.surveyor.some_hosts([here])).get(here)) is None:
        raise Unreachable(f"{here} does not say which VMs it has")
    specs = (vm.spec for vm in snapshot.instances if any(map(uses_names, vm.spec.constraints)))
    mine = {spec.id: spec for spec in specs}
    failures = []
    for name in sorted({spec.ve for spec in mine.values()}):
        try:
            ve = await ves.VES.get(ctx.calls, name)
            vms = ve.vms if ve else ()
            if any(mine.get(vm.id, vm).constraints != vm.constraints for vm in vms):
                with suppress(ves.Gone, InputError):
                    await _rebind(ctx, name)
        except LucError as error:
            failures.append(_not_yet(name, error))
    if failures:
        raise failures[0]
    return ()


def _not_yet(ve: str, error: LucError) -> Refused:
    return Refused(f"{ve} does not follow the cluster's names yet: {error.message}")


async def settle(ctx: TrackerContext) -> None:
    """Update all VEs to the recorded cluster rules. Tries every VE, then raises the first failure."""
    rules = await read_rules(ctx.calls)
    names, failures = names_of(rules), dict[str, LucError]()
    for record in await ves.VES.records(ctx.calls):
        ve = ves.VES.value(record)
        if not follows(ve):
            continue
        await ctx.calls.pause(0.0)
        try:
            if rebound(ve, names) is not ve:
                with suppress(ves.Gone):
                    await ctx.in_turn(partial(_rebind, ctx, ve.name))
        except InputError as error:  # to try again would not help
            ctx.world.emit(EventKind.RULES_UNFINISHED, ve.name, f"it keeps its rules: {error.message}")
        except LucError as error:
            failures[ve.name] = _not_yet(ve.name, error)
    behind = tuple(map(word_of, failures)) if rules.joining else ()

    def settled(now: ClusterRules | None) -> ClusterRules | None:
        if now is None or now.settled or now.revision != rules.revision:
            return now
        return replace(now, settled=not failures, joining=now.joining if failures else (), behind=behind)

    if not rules.settled and (not failures or behind != rules.behind):
        await CLUSTER_RULES.update(ctx.calls, "", settled)
    if failures:
        raise next(iter(failures.values()))


async def _rebind(ctx: TrackerContext, name: str) -> None:
    """Update a VE's rules: first its VMs, then its record, because an outdated record triggers a retry."""
    async with ctx.lock(name):
        names = names_of(await read_rules(ctx.calls))
        survey = await ctx.survey(name)
        if (before := find_ve(survey, name)) is None:
            return
        ve, running, where = rebound(before, names), instances_of(survey, name), locations(survey)
        for vm in ve.on:
            if vm.id not in running and (survey.silent or vm.id in survey.away):
                raise Unreachable(f"the host of {vm.id} does not answer")
        orders = {
            vm.id: partial(SetSpec, spec=replace(running[vm.id].spec, constraints=vm.constraints))
            for vm in ve.vms
            if vm.id in running and running[vm.id].spec.constraints != vm.constraints
        }
        check_still(survey, name, orders)
        answers = await ctx.ask_hosts(orders, where, ORDER_TIMEOUT_S)
        check_answers(answers, where, "{vm} was not given its rules: {why}", "")
        await ves.amend(ctx.calls, name, partial(rebound, names=names))
