"""Operations on the administrator's rules for the whole cluster: placement and networks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.access.forwarding.calls import call_site
from lucos.access.orders import placed
from lucos.agent.guests.uplinks import read_hosts, read_settings
from lucos.api import requests
from lucos.api.answers import Outcome
from lucos.api.networks import NetworkStatus
from lucos.common.errors import InputError, LucError, Stale
from lucos.common.texts import cleaned
from lucos.control.calls import call
from lucos.control.context import Context, Permission
from lucos.control.power_states import sleeping_hosts
from lucos.control.queries.trackers import documents_of, survey_of
from lucos.control.table import operation
from lucos.environments.addresses.ve_networks import LAST_NUMBER
from lucos.environments.cluster_rules.change import not_there
from lucos.environments.cluster_rules.conflicts import Standing
from lucos.environments.cluster_rules.followers import names_of, rebound
from lucos.environments.cluster_rules.messages import ApplyRules, PlanRules
from lucos.environments.cluster_rules.record import CLUSTER_RULES, compiled
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS, Surveyed
from lucos.model.rules.script import ClusterRules, RulesChange, RulesProposal, RulesReport
from lucos.networks.allotments import cell_of
from lucos.networks.settings import NETWORK_SETTINGS, NetworkSettings
from lucos.sites.networks.ranges import check_pool
from lucos.sites.shared.changes import is_shared, publish
from lucos.sites.shared.entries import RULES, Script, of_script, script_in
from lucos.sites.shared.store import read_copy


@operation(requests.ShowRules, needs=Permission.LOOK)
async def show_rules(context: Context, _: requests.ShowRules) -> RulesReport:
    found = await documents_of(context.agent, CLUSTER_RULES)
    report = RulesReport(0)
    if found:
        report = await asyncio.to_thread(_report, found[0], await survey_of(context.agent))
    if (copy := await read_copy(context.agent)) and script_in(copy.log.entries).text != report.text:
        why = copy.troubles.get(RULES, "this site has not applied the latest shared rules yet")
        report = replace(report, notes=(why, *report.notes))
    return report


def _report(rules: ClusterRules, survey: Surveyed) -> RulesReport:
    notes = (*not_there(*compiled(rules), survey), *_behind(rules, survey))
    against = Standing(survey, rules).against
    lines = tuple(map(str, rules.rules))
    return RulesReport(
        rules.revision, rules.file, rules.by, rules.text, lines, names_of(rules), against, notes
    )


def _behind(rules: ClusterRules, survey: Surveyed) -> Iterator[str]:
    yield from (f"no answer from {host}" for host in survey.silent)
    for name, snapshot in sorted(survey.snapshots.items()):
        terms = snapshot.node.kept_terms
        if terms.closed:
            whose = f" of {', '.join(terms.closed_to)}" if terms.closed_to else ""
            yield f"{name} {terms.closed}, and takes no VM{whose}; luc events says why"
        elif terms.revision != rules.revision:
            yield f"{name} has read only the revision {terms.revision}"
    names = names_of(rules)
    for ve in survey.ves:
        with suppress(InputError):
            if rebound(ve, names) is ve:
                continue
        yield f"the rules of {ve.name} have earlier values of these names: luc rules apply renews them"


@operation(requests.PlanRules, needs=Permission.GOVERN, reads=True)
async def plan_rules(context: Context, request: requests.PlanRules) -> RulesProposal:
    change, copy = await _read(request.change), await read_copy(context.agent)
    question = partial(PlanRules, change=change, removed=await _removed(context), shared=bool(copy))
    answer = await call(context.agent, ENVIRONMENTS, question, ACTION_TIMEOUT_S)
    assert answer.proposal
    if copy and change.text not in (None, script_in(copy.log.entries).text):
        note = "all sites get this script, and migrate their own VMs; this plan covers only this site"
        return replace(answer.proposal, changes=True, notes=(*answer.proposal.notes, note))
    return answer.proposal


async def share_script(context: Context, request: requests.ApplyRules, site: str = "") -> bool:
    """Returns whether the script is new to the shared settings. `site` has made the plan."""
    change, copy = await _read(request.change), await read_copy(context.agent)
    if not copy or change.text is None or change.text == script_in(copy.log.entries).text:
        return False
    plan = requests.PlanRules(change)
    proposal = await (call_site(context, site, plan) if site else plan_rules(context, plan))
    if proposal.revision != request.revision:
        raise Stale("the rules have changed since the plan was made", hint="plan again")
    script = of_script(Script(change.text, change.file, context.caller.name))
    await publish(context, f"rules apply {change.file}", lambda entries: entries | script)
    return True


@operation(requests.ApplyRules, needs=Permission.GOVERN)
async def apply_rules(context: Context, request: requests.ApplyRules) -> list[Outcome]:
    if not await share_script(context, request):
        return await _apply_here(context, request)
    try:
        return await _apply_here(context, request)
    except LucError as error:
        error.hint = "the script is shared with all sites nevertheless; luc rules show has this site's state"
        raise


async def enforce_script(context: Context, change: RulesChange) -> None:
    """Plan and apply a shared script in this cell."""
    proposal = await plan_rules(context, requests.PlanRules(change))
    await _apply_here(context, requests.ApplyRules(change, proposal.revision, proposal.plan))


async def _apply_here(context: Context, request: requests.ApplyRules) -> list[Outcome]:
    change, removed = await _read(request.change), await _removed(context)
    shared = await is_shared(context.agent)
    about = {"rules", *(step.action.vm for step in request.plan.actions)}
    return await placed(
        context, lambda c: ApplyRules(c, change, request.revision, request.plan, removed, shared), about
    )


async def _read(change: RulesChange) -> RulesChange:
    await asyncio.to_thread(compiled, ClusterRules())  # importing the parser would stall the loop
    return change if change.text is None else replace(change, text=cleaned(change.text))


async def _removed(context: Context) -> tuple[str, ...]:
    roster = context.agent.roster
    return tuple(sorted((await roster.removals()).keys() - (await roster.addresses()).keys()))


@operation(requests.ShowNetwork, needs=Permission.GOVERN, reads=True)
async def show_network(context: Context, _: requests.ShowNetwork) -> NetworkStatus:
    return await _network_status(context)


@operation(requests.DenyNetwork, needs=Permission.GOVERN)
async def deny_network(context: Context, request: requests.DenyNetwork) -> NetworkStatus:
    return await _change_network(context, lambda settings: settings.with_rule(request.target, deny=True))


@operation(requests.AllowNetwork, needs=Permission.GOVERN)
async def allow_network(context: Context, request: requests.AllowNetwork) -> NetworkStatus:
    return await _change_network(context, lambda settings: settings.with_rule(request.target, deny=False))


@operation(requests.SetSubnetPool, needs=Permission.GOVERN)
async def set_subnet_pool(context: Context, request: requests.SetSubnetPool) -> NetworkStatus:
    check_pool(context.agent.sites, request.pool)
    return await _change_network(context, lambda settings: settings.with_pool(request.pool))


async def _change_network(
    context: Context, change: Callable[[NetworkSettings], NetworkSettings]
) -> NetworkStatus:
    await NETWORK_SETTINGS.update(context.agent, "", lambda old: change(old or NetworkSettings()))
    return await _network_status(context)


async def _network_status(context: Context) -> NetworkStatus:
    agent = context.agent
    settings = await read_settings(agent)
    loaded = {name for name, host in (await read_hosts(agent)).items() if host.loaded == settings.digest}
    pending = {*agent.present(), *await agent.roster.addresses()} - loaded - await sleeping_hosts(agent)
    pools = settings.pools_of(cell_of(await LAST_NUMBER.get(agent) or 0))
    return NetworkStatus(pools, settings.denied, settings.allowed, tuple(sorted(pending)))
