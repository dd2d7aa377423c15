"""Answers the web UI's requests from the latest survey."""

from __future__ import annotations

import time
from functools import partial
from statistics import fmean

from msgspec.structs import replace

from lucos.api import requests
from lucos.api.answers import NodeRow, SiteVeRow
from lucos.api.overview import CONCERNS_SHOWN, SITES_SHOWN, HostRows, LoadSeries, LucOverview, VmRows
from lucos.common.clock import now_s
from lucos.common.errors import Forbidden, InputError, UnknownObject, Unreachable
from lucos.control.calls import call_each
from lucos.monitoring.overview.census import Owner
from lucos.monitoring.overview.history import OF_HOST, SPANS, series_of
from lucos.monitoring.overview.messages import LOADS, AskLoads
from lucos.monitoring.overview.other_sites import SiteReader
from lucos.monitoring.overview.recorder import SAMPLE_S
from lucos.monitoring.overview.selection import select_hosts, select_vms
from lucos.monitoring.overview.summary import Summary
from lucos.monitoring.overview.watcher import WAIT_S, Picture, Watcher

POLLS_MAX = 30
HISTORIES_MAX = 128
"""How many hosts one request asks for their histories."""


class Answers:
    """Answers for one caller. With an `owner`, they cover only that owner's VMs."""

    def __init__(self, watcher: Watcher, sites: SiteReader, owner: Owner | None, *, simulated: bool) -> None:
        self._watcher, self._sites, self._owner, self._simulated = watcher, sites, owner, simulated

    async def _poll(self, *, fresh: bool, all_sites: bool = False) -> tuple[Picture, Summary]:
        stored = await self._sites.poll(fresh=fresh) if all_sites else None
        picture, owner = await self._watcher.poll(fresh=fresh), self._owner
        if owner is None and stored is None:
            return picture, picture.summary
        summarise = partial(Summary, picture.census, owner, stored)
        return picture, await self._watcher.derived(picture, (owner, stored), summarise)

    async def overview(self, request: requests.Overview) -> LucOverview:
        picture, summary = await self._poll(fresh=request.fresh, all_sites=request.all_sites)
        hosts = summary.shown.get(request.site, [])
        return LucOverview(
            node=self._watcher.agent.node,
            time_s=time.time(),
            age_s=0.0 if picture.began_s is None else round(now_s() - picture.began_s, 1),
            complete=_is_complete(picture, summary),
            simulated=self._simulated,
            totals=summary.totals,
            ves=summary.ves,
            states=summary.states,
            tags=summary.tags,
            sites=summary.sites[:SITES_SHOWN],
            sites_total=len(summary.sites),
            hosts=hosts,
            vms={host.name: summary.marks(host.name) for host in hosts},
            concerns=summary.concerns[:CONCERNS_SHOWN],
            concerns_total=len(summary.concerns),
            moves=self._watcher.moves.shown(picture.census, self._owner),
            other_sites=summary.other_sites,
            site_tags=summary.stored.sites_by_tag(),
        )

    async def other_ves(self, only: tuple[str, ...]) -> list[SiteVeRow]:
        stored = await self._sites.poll(fresh=False)
        sites = stored.sites(self._owner) if stored else []
        return [row for site in sites if not only or site.name in only for row in site.ves()]

    async def vms(self, request: requests.VmWindow) -> VmRows:
        picture, summary = await self._poll(fresh=request.fresh, all_sites=request.all_sites)
        hosts, sites = picture.census.hosts.values(), summary.selected(request.site)
        select = partial(select_vms, summary.vms, summary.texts, hosts, request, sites)
        key, first = (summary, replace(request, offset=0, count=0, fresh=False)), request.offset
        rows = await self._watcher.derived(picture, key, select)
        return VmRows(len(rows), first, rows[first : first + request.count], _is_complete(picture, summary))

    async def hosts(self, request: requests.HostWindow) -> HostRows:
        picture, summary = await self._poll(fresh=request.fresh, all_sites=request.all_sites)
        key, first = (summary, replace(request, offset=0, count=0, fresh=False)), request.offset
        select = partial(select_hosts, summary.hosts, request, summary.selected(request.site))
        rows = await self._watcher.derived(picture, key, select)
        return HostRows(len(rows), first, rows[first : first + request.count], _is_complete(picture, summary))

    async def all_hosts(self) -> list[NodeRow]:
        """Waits for the first survey."""
        for _ in range(POLLS_MAX):
            picture, summary = await self._poll(fresh=True)
            if picture.began_s is not None:
                return summary.hosts
        raise Unreachable("the hosts have not answered yet", hint="try again")

    async def loads(self, request: requests.LoadHistory) -> tuple[LoadSeries, list[str]]:
        """The load history, and the hosts whose data is missing from it."""
        if request.vm and request.node:
            raise InputError("a history is that of a VM or of a host", hint="give either vm or node")
        if self._owner is not None and not request.vm:
            raise Forbidden(f"{self._owner.name} sees only the loads of own VMs", hint="give vm")
        watcher, picture = self._watcher, await self._watcher.poll()
        # End early enough that every host has a sample in the last step. Otherwise a sum would dip there.
        span, until_s = SPANS[request.span], time.time() - SAMPLE_S - 1.0
        hosts = self._holders(picture, request)
        if len(hosts) > HISTORIES_MAX:
            return series_of([watcher.history.read(OF_HOST, request.span, until_s)], span, until_s, sum), []
        subject = picture.census.subjects.get(request.vm, request.vm)
        question = partial(AskLoads, vm=subject, span=request.span, until_s=until_s)
        answer = await call_each(
            watcher.agent, filter(picture.census.answers, hosts), LOADS, question, WAIT_S
        )
        parts = (each.steps for each in answer.values())
        if request.vm:
            return series_of(parts, span, until_s, fmean), []
        return series_of(parts, span, until_s, sum), [host for host in hosts if not answer.get(host)]

    def _holders(self, picture: Picture, request: requests.LoadHistory) -> list[str]:
        """The hosts to ask for a history. Each stores a VM's history for the time that the VM ran there."""
        census = picture.census
        if picture.began_s is None or not (request.vm or request.node):
            return list(census.hosts)
        if request.node:
            if request.node not in census.hosts:
                raise UnknownObject(f"there is no host {request.node}", hint="luc host ls lists them")
            return [request.node]
        row = census.vms.get(request.vm)
        if row is None or (self._owner and not self._owner.has(row)):
            raise UnknownObject(f"there is no VM {request.vm}", hint="luc ps lists them")
        if len(census.hosts) <= HISTORIES_MAX:
            return list(census.hosts)
        earlier = (move.source for move in self._watcher.moves.ended if move.vm == row.id and move.source)
        return [row.node, *earlier][:HISTORIES_MAX]


def _is_complete(picture: Picture, summary: Summary) -> bool:
    return picture.began_s is not None and summary.stored.complete
