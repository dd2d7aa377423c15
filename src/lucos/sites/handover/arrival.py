"""The target's check of all VMs of one `luc migrate`, before any site changes."""

from __future__ import annotations

from collections import Counter
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.owners.admission import admitted
from lucos.access.owners.stock import images_in, sizes_of
from lucos.access.quotas.amounts import of_vms
from lucos.api.requests import CheckPart
from lucos.common.errors import Refused
from lucos.control.calls import call
from lucos.control.context import Context, Permission
from lucos.control.queries.trackers import survey_of
from lucos.environments.accounts import ACCOUNTS
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.handover import CheckPorts
from lucos.environments.messages import ENVIRONMENTS, PlanVe, Surveyed
from lucos.environments.name_lookup import find_ve
from lucos.environments.records.spans import check_disk_names, part_of
from lucos.model import Boot, Instance, VirtualEnvironment
from lucos.sites.handover.admission import candidates, check_takers, free_of, objection, overload
from lucos.sites.spans.images import missing_images


async def check_part(context: Context, request: CheckPart) -> dict[str, str]:
    """Returns the hosts of the VMs that cannot be placed one by one."""
    agent, whole = context.agent, request.ve
    part, survey = part_of(whole, [vm.spec.id for vm in request.vms]), await survey_of(agent)
    for spec in part.vms:
        await check_disk_names(agent, spec)
    _check_rules(survey, part)
    hosts = _placed(survey, agent.sites.name, request)
    if not brings_quota(context):
        await _check_quota(context, part)
    for name in (name for name in whole.after or () if not find_ve(survey, name)):
        await context.warn(whole.name, f"it will not start after {name}, which is not in {request.site}")
    if part.published:
        await call(agent, ENVIRONMENTS, partial(CheckPorts, ve=part, force=request.force), ACTION_TIMEOUT_S)
    if len(hosts) > 1 and part.constraints and not (request.host or find_ve(survey, whole.name)):
        return await _planned(context, part_of(whole, hosts))
    return {}


def _check_rules(survey: Surveyed, part: VirtualEnvironment) -> None:
    hint = "change the rule in the VE file, then run luc apply"
    for rule in part.constraints:
        for host in (*rule.nodes, *(host for group in rule.groups for host in group)):
            if host not in (*survey.snapshots, *survey.silent, *survey.off, *survey.asleep):
                raise Refused(f"the rule {rule} names {host}, which is not a host of the target", hint=hint)


def _placed(survey: Surveyed, here: str, request: CheckPart) -> dict[str, str]:
    """A host for each VM that runs, largest VM first. Raises if the VMs do not fit together."""
    hosts, placed = candidates(survey, here, request.site.lower(), request.host), {}
    copied_mib = Counter[str]()

    def objection_to(vm: Instance, name: str) -> str:
        why = objection(hosts[name], vm.spec, copied_mib[name] + vm.disk_mib, stopped=not vm.node)
        return why or ("" if request.host or not vm.node else overload(hosts[name], vm.demand.cpu_pct))

    for vm in sorted(request.vms, key=lambda vm: -vm.demand.memory_mib):
        objections = {name: objection_to(vm, name) for name in hosts}
        takers = check_takers(here, request.site, vm.spec.id, objections)
        name = max(takers, key=lambda name: free_of(hosts[name]).memory_mib)
        copied_mib[name] += vm.disk_mib
        if vm.node:
            hosts[name] = replace(hosts[name], reserved=hosts[name].reserved + vm.demand)
            placed[vm.spec.id] = name
    return placed


async def _planned(context: Context, part: VirtualEnvironment) -> dict[str, str]:
    """Where the VMs would boot under their rules."""
    question = partial(PlanVe, ve=replace(part, after=UNSET))
    proposal = (await call(context.agent, ENVIRONMENTS, question, ACTION_TIMEOUT_S)).proposal
    assert proposal
    return {
        step.action.vm: step.action.node for step in proposal.plan.actions if isinstance(step.action, Boot)
    }


def brings_quota(context: Context) -> bool:
    """A move adds nothing to its owner's total. But only an admin can divide the quota anew."""
    return Permission.GOVERN in context.caller.permissions


async def _check_quota(context: Context, part: VirtualEnvironment) -> None:
    agent = context.whole_agent
    if part.owner and await ACCOUNTS.record(agent, part.owner):
        sizes = await sizes_of(agent, images_in(part.vms) - {*await missing_images(context, part)})
        amounts = of_vms(part.vms, lambda image: sizes.get(image, 0))
        async with admitted(agent, part.owner, (), amounts, dry_run=True):
            pass
