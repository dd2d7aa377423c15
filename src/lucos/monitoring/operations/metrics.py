"""Operations for Prometheus."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from lucos.actors import Answer, Ask, address
from lucos.api import requests
from lucos.api.alerts import AlertKind
from lucos.api.metrics import ScrapeTarget
from lucos.backups.control.health import overview
from lucos.common.clock import unix_s
from lucos.common.errors import Forbidden, LucError
from lucos.control.agent import AgentContext
from lucos.control.calls import call, sending_as, serve
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.federation.directory import record_name
from lucos.control.federation.link import unreachable
from lucos.control.federation.summary import OUTAGES, last_known
from lucos.control.power_states import power_records
from lucos.control.queries.data_at_risk import ClusterRedundancy
from lucos.control.queries.trackers import documents_of, lineages_of, survey_of
from lucos.control.table import operation
from lucos.environments.name_lookup import unknown
from lucos.environments.records.ves import VES
from lucos.model.host_port import at_port
from lucos.model.site_selector import SiteSelector
from lucos.model.vm.redundancy import Degradation
from lucos.monitoring.energy.report import read_accounts
from lucos.monitoring.metrics import Series, exposition, from_site, of_host, of_records, of_sites, of_sleep
from lucos.overlay.ring import Ring
from lucos.resources.host.snapshots import AskLastSample
from lucos.resources.messages import HOST
from lucos.sites.divergence import divergences, reported_faults
from lucos.sites.health import outages_of
from lucos.sites.rollouts.status import rollout_faults
from lucos.sites.shared.store import read_copy
from lucos.sites.shared.tags import site_tags

# The sum stays below Prometheus's scrape timeout of 10 s.
SAMPLE_S, RECORDS_S = 3.0, 5.0
SITE_S = 9.0
METRICS = "metrics"


class AskSeries(Ask["HostSeries"], frozen=True):
    """Asks a host of the same site for its metrics."""


class HostSeries(Answer, frozen=True):
    series: tuple[Series, ...] = ()


@operation(requests.Metrics, needs=Permission.LOOK)
async def metrics(context: Context, _: requests.Metrics) -> str:
    return exposition(await _series(context.agent))


async def _series(agent: AgentComponents) -> list[Series]:
    """This host's metrics. Only the first host on the ring adds cluster-wide series, to avoid duplicates."""
    sample = await call(agent, HOST, AskLastSample, SAMPLE_S)
    if Ring(agent.present()).names[0] != agent.node:
        return [*of_host(sample)]
    missing, records, sites = await asyncio.gather(
        _missing_copies(agent), _of_registry(agent), _of_sites(agent)
    )
    return [*of_host(sample, missing), *records, *sites]


@operation(requests.SiteMetrics, needs=Permission.LOOK)
async def site_metrics(context: Context, request: requests.SiteMetrics) -> str:
    agent, cell = context.agent, context.agent.sites.cell_of(request.site)
    if cell.name == agent.sites.name:
        return exposition(await _series_of(agent, request.host))
    if outage := await OUTAGES.get(agent, record_name(cell.number)):  # waiting would use up the connections
        raise unreachable(cell.name, outage.error)
    series = await agent.sites.call(cell.name, METRICS, request.host, list[Series], SITE_S)
    return exposition(from_site(cell.name, series))


async def _series_of(agent: AgentComponents, host: str) -> list[Series]:
    if host in ("", agent.node):
        return [each._replace(value=float(each.value)) for each in await _series(agent)]
    if host not in agent.present() and host not in await agent.roster.addresses():
        raise unknown("host", host, agent.present())
    return [*(await call(agent, address(host, METRICS), AskSeries, SAMPLE_S + RECORDS_S)).series]


def serve_metrics(agent: AgentComponents) -> None:
    async def for_host(request: AskSeries, _sender: str) -> HostSeries:
        return HostSeries(request.call_id, (*await _series_of(agent, agent.node),))

    async def for_site(peer: str, host: str) -> list[Series]:
        if peer != (primary := agent.sites.primary):
            raise Forbidden(
                "only the primary site gets other sites' metrics", hint=f"scrape a host of {primary}"
            )
        return await _series_of(agent, host)

    agent.runtime.register_port(METRICS, serve(sending_as(agent, METRICS), {AskSeries: for_host}))
    agent.sites.answer(METRICS, str, for_site)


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
            copy = await read_copy(agent)
            own = await divergences(agent, copy) + await rollout_faults(agent, copy)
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


@operation(requests.SiteScrapeTargets, needs=Permission.LOOK)
async def site_scrape_targets(context: Context, request: requests.SiteScrapeTargets) -> list[ScrapeTarget]:
    agent, here = context.agent, context.agent.sites.name
    own: list[ScrapeTarget] = await scrape_targets(context, requests.ScrapeTargets(request.port))
    if not agent.sites.federated:
        return own
    selected = SiteSelector.parse(request.sites).select(await site_tags(agent))
    targets = [ScrapeTarget(it.targets, {**it.labels, "site": here}) for it in own if here in selected]
    for site, state in (await last_known(agent, selected)).items():
        for host in [row.name for row in state.summary.hosts] if state.summary else [""]:
            labels = {"site": site, "instance": host or site, "__param_site": site, "__param_host": host}
            targets.append(ScrapeTarget((request.via,), labels))
    return targets
