"""Operations for Prometheus."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from lucos.api import requests
from lucos.api.alerts import AlertKind
from lucos.api.metrics import ScrapeTarget
from lucos.backups.control.health import overview
from lucos.common.clock import unix_s
from lucos.common.errors import LucError
from lucos.control.agent import AgentContext
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.power_states import power_records
from lucos.control.queries.data_at_risk import ClusterRedundancy
from lucos.control.queries.trackers import documents_of, lineages_of, survey_of
from lucos.control.table import operation
from lucos.environments.records.ves import VES
from lucos.model.host_port import at_port
from lucos.model.vm.redundancy import Degradation
from lucos.monitoring.energy.report import read_accounts
from lucos.monitoring.metrics import Series, exposition, of_host, of_records, of_sites, of_sleep
from lucos.overlay.ring import Ring
from lucos.resources.host.snapshots import AskLastSample
from lucos.resources.messages import HOST
from lucos.sites.divergence import divergences, reported_faults
from lucos.sites.health import outages_of
from lucos.sites.shared.store import read_copy

# The sum stays below Prometheus's scrape timeout of 10 s.
SAMPLE_S, RECORDS_S = 3.0, 5.0


@operation(requests.Metrics, needs=Permission.LOOK)
async def metrics(context: Context, _: requests.Metrics) -> str:
    """This host's metrics. Only the first host on the ring adds cluster-wide series, to avoid duplicates."""
    agent = context.agent
    sample = await call(agent, HOST, AskLastSample, SAMPLE_S)
    if Ring(agent.present()).names[0] != agent.node:
        return exposition(of_host(sample))
    missing, records, sites = await asyncio.gather(
        _missing_copies(agent), _of_registry(agent), _of_sites(agent)
    )
    return exposition([*of_host(sample, missing), *records, *sites])


async def _missing_copies(agent: AgentContext) -> list[Degradation]:
    """A dead host exports no metrics, so the volume records show what was lost with it."""
    missing: list[Degradation] = []
    with suppress(LucError, TimeoutError):  # `registry_up` reports a silent registry
        async with asyncio.timeout(RECORDS_S):
            lineages = (await lineages_of(agent)).values()
            if missing := ClusterRedundancy({}, lineages, reachable={*agent.present()}).degradations():
                reachable = (await survey_of(agent)).snapshots  # a host may know only a part of the ring
                missing = ClusterRedundancy({}, lineages, reachable=reachable).degradations()
    return missing


async def _of_sites(agent: AgentComponents) -> list[Series]:
    if not agent.sites.federated:
        return []
    faults: list[tuple[str, str, str]] = []
    with suppress(LucError, TimeoutError):
        async with asyncio.timeout(RECORDS_S):
            faults += [(it.cell, AlertKind.SITE_LOST, it.cell) for it in await outages_of(agent)]
            faults += [(site, it.kind, it.subject) for site, it, _ in await reported_faults(agent)]
            own = await divergences(agent, await read_copy(agent))
            faults += [(agent.sites.name, it.kind, it.subject) for it in own]
    return [*of_sites(faults)]


async def _of_registry(agent: AgentContext) -> list[Series]:
    try:
        async with asyncio.timeout(RECORDS_S):
            ves = await documents_of(agent, VES)
            backups = await overview(agent, ves)
            power = await power_records(agent)
            accounts = await read_accounts(agent, power) if power else {}
    except (LucError, TimeoutError):
        return [Series("registry_up", {}, 0)]
    return [Series("registry_up", {}, 1), *of_records(ves, backups, unix_s()), *of_sleep(power, accounts)]


@operation(requests.ScrapeTargets, needs=Permission.LOOK)
async def scrape_targets(context: Context, request: requests.ScrapeTargets) -> list[ScrapeTarget]:
    """List all hosts for service discovery. Fails without the registry, so Prometheus keeps its list."""
    present = {member.node: member.address for member in context.agent.members() if member.present}
    hosts = await context.agent.roster.addresses() | present
    return [ScrapeTarget((at_port(hosts[name], request.port),), {"instance": name}) for name in sorted(hosts)]
