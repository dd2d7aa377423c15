"""`luc migrate` to another autonomous site."""

from __future__ import annotations

from lucos.actors import address
from lucos.actors.crossing import Machine
from lucos.common.errors import Refused, UnknownObject
from lucos.common.plain import listed
from lucos.control.calls import call
from lucos.control.context import Context
from lucos.control.orders import with_progress
from lucos.control.queries.trackers import survey_of
from lucos.environments.messages import MigrateToSite, Surveyed
from lucos.environments.name_lookup import host_of, instances_of, resolve_ve, ve_of
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import check_movable
from lucos.model import Outcome, VmState
from lucos.resources.messages import HANDOVER
from lucos.sites.spans.coordinator import HandoverWait
from lucos.sites.spans.members import add_member

SILENCE_S = 30.0
_RUNNING_ONLY = "only a running VM migrates between sites"


async def destination_of(context: Context, survey: Surveyed, vm: str, name: str) -> tuple[str, str]:
    """Split HOST, SITE or SITE/HOST. The site is empty for the own cell. A host's name hides a site's."""
    sites, (site, slash, host) = context.agent.sites, name.partition("/")
    if not (sites.federated and name):
        return "", name
    try:
        cell = sites.cell_of(site)
    except UnknownObject:
        if slash:
            raise
        if name in context.agent.present() or await context.agent.roster.knows(name):
            return "", name
        hint = f"write SITE/HOST for a host of another site; the sites are {listed(sorted(sites.cells), 8)}"
        raise UnknownObject(f"{name} is neither a site nor a host of {sites.name}", hint=hint) from None
    if not slash and await context.agent.roster.knows(name):
        return "", name
    if cell.name != sites.name:
        return site, host
    if host:
        return "", host
    here = survey.snapshots[host_of(survey, vm)].node
    if (here.site or cell.name).lower() != site.lower():
        raise Refused(f"{site} shares its registry with {here.name}", hint="name one of its hosts")
    return "", here.name


async def migrate_to_site(context: Context, survey: Surveyed, vm: str, site: str, host: str) -> list[Outcome]:
    wait, waited = HandoverWait(context, ve_of(vm), goes_first=True), False
    while await wait.pause(vm, in_handover=bool(await MOVES.get(context.agent, vm))):
        waited = True
    if waited:
        survey = await survey_of(context.agent, ve_of(vm))
    if vm in resolve_ve(survey, ve_of(vm)).off:
        raise Refused(f"{vm} is stopped", hint=f"{_RUNNING_ONLY}: luc start {vm}")
    source, instance = host_of(survey, vm), instances_of(survey)[vm]
    if instance.state is not VmState.RUNNING:
        raise Refused(f"{vm} is {instance.state}", hint=_RUNNING_ONLY)
    # Refuse before the VE gets another site.
    Machine.of(instance.spec)
    check_movable(resolve_ve(survey, ve_of(vm)), vm)
    await add_member(context, ve_of(vm), site)
    context.begin_step()

    def request(call_id: int) -> MigrateToSite:
        return MigrateToSite(call_id, vm, site, "asked to migrate", host, bool(host), context.caller.name)

    migration = call(context.agent, address(source, HANDOVER), request, SILENCE_S)
    return [*(await with_progress(context, migration, {vm})).outcomes]
