"""Carries out a request with tags in all sites where a listing finds these tags.

1. Each of these sites gets the request, and selects its VEs itself. So an outdated listing harms no other VE.
2. A VE whose site fails or does not answer gets a failed row. The other sites continue.
3. A site acts only if the user has confirmed its VEs as `SITE/VE`, or the request confirms nothing.
4. A deletion leaves out each other site of which it confirms no VE. Scripts of 0.4.0 rely on that.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from lucos.access import dispatch
from lucos.api import requests as r
from lucos.api.answers import GuestRan, VeRow
from lucos.common.errors import LucError, Refused, UnknownObject
from lucos.common.plain import listed
from lucos.common.site_commands import at_site
from lucos.common.tasks import try_all
from lucos.control.context import Context
from lucos.model import Outcome
from lucos.model.site_selector import selector_of
from lucos.sites.shared.tags import site_tags
from lucos.sites.spans.coordinator import ask
from lucos.sites.spans.spread import Spread, tagged_spreads, with_group

_Switch = r.Stop | r.Start | r.Pause | r.Suspend | r.Resume | r.Reboot | r.Kill
ByTag = _Switch | r.Delete | r.Checkpoint | r.RunBackup | r.Exec
Row = Outcome | GuestRan

SITES_AT_ONCE = 64


async def in_tagged_sites(context: Context, request: ByTag) -> list[Row]:
    spreads = await tagged_spreads(context, request)
    listing = await dispatch.answer(context, r.SiteVes(request.tags))
    listing.sort(key=lambda row: row.age_s)  # silent sites take their turns last
    return await _Selection(context, request, spreads, listing).run()


class _Selection:
    def __init__(
        self, context: Context, request: ByTag, spreads: list[Spread], listing: Iterable[VeRow]
    ) -> None:
        self._context, self._here = context, context.agent.sites.name
        self._request: r.Request[Any] = request
        self._tags = request.tags
        self._for_parts: r.Request[Any] = (
            with_group(request) if isinstance(request, r.Checkpoint) else request
        )
        self._parts = {(site, it.ve) for it in spreads for site in (*it.parts, *it.silent)}
        self._empty = self._parts - {(site, it.ve) for it in spreads for site in it.sites}
        self._ves: dict[str, list[str]] = {}
        for spread in spreads:
            for site in self._other_parts(spread):
                self._ves.setdefault(site, []).append(spread.ve)
        for row in listing:
            site, _, ve = row.name.partition("/")
            if (site, ve) in self._parts:
                continue
            if not row.vms:
                self._empty.add((site, ve))
            elif self._is_meant(row):
                self._ves.setdefault(site, []).append(ve)

    def _other_parts(self, spread: Spread) -> list[str]:
        if isinstance(self._request, r.Delete):  # this site's handler deletes a spanning VE whole
            return []
        stopped = [
            site for site, it in spread.parts.items() if it.stopped and isinstance(self._request, r.Exec)
        ]
        return [site for site in spread.sites if site not in (self._here, *stopped)]

    def _is_meant(self, row: VeRow) -> bool:
        return bool(row.running if isinstance(self._request, r.Exec) else row.vms)

    async def run(self) -> list[Row]:
        if isinstance(self._request, r.Delete):
            await self._spare_unconfirmed(self._request)
        if not self._ves:
            return await self._in_site(self._here)
        ves, rows = self._ves, []
        if own := await self._own_ves():
            if isinstance(self._request, r.Delete):  # first, as it also deletes parts in other sites
                rows = await self._in_site(self._here)
            else:
                ves = {self._here: own} | ves
        at_once = 1 if getattr(self._request, "parallel", 0) else SITES_AT_ONCE
        self._context.begin_step()
        for site, result in (await try_all(ves, self._in_site, at_once)).items():
            if isinstance(result, LucError):
                rows += [self._failed(site, ve, result) for ve in ves[site]]
            else:
                rows += result
        return rows

    async def _spare_unconfirmed(self, request: r.Delete) -> None:
        confirmed = {name.rpartition("/")[0] for name in request.confirmed}
        if not (spared := sorted(self._ves.keys() - confirmed)):
            return
        names = [f"{site}/{ve}" for site in spared for ve in self._ves.pop(site)]
        sites = selector_of(spared, await site_tags(self._context.whole_agent))
        options = [f"--tag {tag}" for tag in self._tags] + (["--keep-disks"] if request.keep_disks else [])
        how = f"to delete in other sites: luc --site {sites} rm {' '.join(options)}"
        await self._context.warn(self._tags[0], f"this leaves out {listed(names, 5)}; {how}")

    async def _own_ves(self) -> list[str]:
        try:
            rows = await dispatch.answer(self._context, r.Ves(self._tags))
        except UnknownObject:
            return []
        return [row.name for row in rows if self._is_meant(row) or isinstance(self._request, r.Delete)]

    async def _in_site(self, site: str) -> list[Row]:
        has_part = any(site == member for member, _ in self._parts)
        request = self._for_parts if has_part else self._request
        if site == self._here:
            rows = await dispatch.answer(self._context, request)
        else:
            rows = await ask(self._context, site, self._confirmed(site, request))
        kept = (row for row in rows if isinstance(request, r.Delete) or (site, row.vm) not in self._empty)
        return [row if site == self._here else self._named(site, row) for row in kept]

    def _confirmed(self, site: str, request: r.Request[Any]) -> r.Request[Any]:
        if not isinstance(request, r.Delete | r.Kill | r.Reboot):
            return request
        for ve in self._ves[site] if request.confirmed else ():
            if (ve if (site, ve) in self._parts else f"{site}/{ve}") not in request.confirmed:
                hint = "repeat the command to see the current selection"
                raise Refused(f"the tags now also select {site}/{ve}", hint=hint)
        empty = (ve for member, ve in sorted(self._empty) if member == site)
        return replace(request, confirmed=(*self._ves[site], *empty))

    def _named(self, site: str, row: Row) -> Row:
        """The VMs of a spanning VE need no site in their names."""
        ve, _, vm = row.vm.partition(".")
        if not (vm and (site, ve) in self._parts):
            row = replace(row, vm=f"{site}/{row.vm}")
        if isinstance(row, Outcome):
            row = replace(row, node=row.node and f"{site}/{row.node}", note=at_site(row.note, site))
        return replace(row, error=at_site(row.error, site))

    def _failed(self, site: str, ve: str, error: LucError) -> Row:
        name, why = f"{site}/{ve}", at_site(error.in_full, site)
        return (
            GuestRan(name, error=why)
            if isinstance(self._request, r.Exec)
            else Outcome(name, False, error=why)
        )
