"""Summarises a census, for the whole cluster or for one owner."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, islice, zip_longest

from lucos.api import overview
from lucos.api.answers import NodeRow, VmRow
from lucos.api.overview import Concern, SiteMark, Totals, VmMark
from lucos.common.plain import natural
from lucos.model.site_selector import SiteSelector
from lucos.model.vm.redundancy import Degradation
from lucos.monitoring.overview.census import UNREACHABLE, Census, Owner
from lucos.monitoring.overview.other_sites import OtherSite, Stored, outage_concerns, rollout_concerns
from lucos.monitoring.overview.selection import (
    VM_GROUPS,
    host_trouble,
    is_asleep,
    is_down,
    search_text,
    site_of,
    vm_risk,
    vm_trouble,
)


class Summary:
    """Totals and groups of a census and of `stored` sites. An `owner` gets only own VMs, and no hosts."""

    def __init__(self, census: Census, owner: Owner | None = None, stored: Stored | None = None) -> None:
        self.stored = stored = stored or Stored()
        others = stored.sites(owner)
        mine = (row for row in census.vms.values() if owner is None or owner.has(row))
        own_vms = sorted(mine, key=lambda row: natural(row.id))
        own_hosts = sorted(census.hosts.values() if owner is None else (), key=lambda row: natural(row.name))
        other_vms = sorted((row for site in others for row in site.vms), key=lambda row: natural(row.id))
        other_hosts = sorted((row for it in others for row in it.hosts), key=lambda row: natural(row.name))
        self.vms = vms = own_vms + other_vms
        self.hosts, self._own_hosts = own_hosts + other_hosts, own_hosts
        self.texts = [search_text(row) for row in vms]
        self.ves = len({row.ve for row in vms})
        self.groups = {name: list(filter(holds, vms)) for name, holds in VM_GROUPS.items()}
        self.states = dict(Counter(str(row.state) for row in vms))
        self.states |= {name: len(rows) for name, rows in self.groups.items()}
        self.tags = dict(Counter(tag for row in vms for tag in row.tags).most_common(overview.TAGS_SHOWN))
        self.concerns = [
            *rollout_concerns(stored.rollouts if owner is None else ()),
            *outage_concerns([site for site in others if owner is None or site.vms]),
            *self._own_concerns(census.error, census.degraded if owner is None else ()),
            *(concern for site in others for concern in site.concerns()),
        ]
        self.other_sites = [_mark(site) for site in others]
        self._by_host = defaultdict[str, list[VmRow]](list)
        for row in own_vms:
            self._by_host[row.node].append(row)
        by_site = defaultdict[str, list[NodeRow]](list)
        for host in own_hosts:
            by_site[host.site].append(host)
        self.sites = [_totals(site, by_site[site]) for site in sorted(by_site, key=natural)]
        self.totals = _totals("", self.hosts)
        self.totals.vms = len(vms)
        if owner is not None:
            self.totals.cpu_demand_pct = round(sum(row.cpu_demand_pct for row in vms), 1)
            self.totals.memory_used_mib = sum(row.memory_mib for row in vms if row.node)
        self.shown = {site: _chosen([hosts]) for site, hosts in by_site.items()}
        self.shown[""] = _chosen([by_site[site.name] for site in self.sites[: overview.SITES_SHOWN]])

    def selected(self, selector: str) -> set[str]:
        """The autonomous sites that match, as `site_of` names them."""
        here, tags = self.stored.here, self.stored.tags
        if not (here and selector):
            return set()
        return {"" if site == here else site for site in SiteSelector.parse(selector).matching(tags)}

    def marks(self, host: str) -> list[VmMark]:
        rows = self._by_host.get(host, [])
        if len(self._own_hosts) > overview.HOSTS_SHOWN:
            rows = [row for row in rows if row.migrating_to or row.trouble]
        if len(rows) > overview.VMS_SHOWN:
            rows = sorted(rows, key=lambda row: not (row.migrating_to or row.trouble))[: overview.VMS_SHOWN]
        return [VmMark(row.id, row.state, row.cpu_demand_pct, row.migrating_to) for row in rows]

    def _own_concerns(self, error: str, degraded: Sequence[Degradation]) -> Iterator[Concern]:
        if error:
            yield Concern(
                "registry", "registry", f"{error}: stopped VMs, owners and tags may be missing or old"
            )
        hosts = [
            (row, Concern("host", row.name, why)) for row in self._own_hosts if (why := host_trouble(row))
        ]
        yield from (concern for row, concern in hosts if is_down(row))
        yield from (Concern("degraded", each.subject, each.text) for each in degraded)
        yield from (concern for row, concern in hosts if row.conditions)
        yield from (Concern("vm", row.id, vm_trouble(row)) for row in self._own("trouble"))
        yield from (Concern("risk", row.id, vm_risk(row)) for row in self._own("at-risk"))
        yield from (concern for row, concern in hosts if not (is_down(row) or row.conditions))

    def _own(self, group: str) -> Iterator[VmRow]:
        return (row for row in self.groups[group] if not site_of(row.id))


def _mark(site: OtherSite) -> SiteMark:
    state = "unknown" if site.age_s is None else "trouble" if any(site.concerns()) else "up"
    running = sum(row.state == "running" for row in site.vms)
    state = UNREACHABLE if site.state.failed_s else state
    return SiteMark(site.name, state, site.age_s, len(site.hosts), len(site.vms), running)


def _chosen(sites: list[list[NodeRow]]) -> list[NodeRow]:
    """Choose the hosts to display: round robin over the sites, the least healthy hosts first."""
    ranked = (sorted(hosts, key=lambda row: (not is_down(row), not host_trouble(row))) for hosts in sites)
    many = sum(map(len, sites)) > overview.HOSTS_SHOWN
    chosen = islice(
        filter(None, chain.from_iterable(zip_longest(*ranked))), overview.HOSTS_SHOWN // (2 if many else 1)
    )
    return sorted(chosen, key=lambda row: (natural(row.site), natural(row.name)))


def _totals(name: str, hosts: Sequence[NodeRow]) -> Totals:
    up = [row for row in hosts if not is_down(row)]
    return Totals(
        name,
        len(hosts),
        len(hosts) - len(up),
        sum(bool(host_trouble(row)) for row in up),
        sum(row.vms for row in hosts),
        round(sum(row.cpu_capacity_pct for row in up), 1),
        round(sum(row.cpu_demand_pct for row in up), 1),
        round(sum(row.memory_capacity_mib for row in up), 1),
        round(sum(row.memory_used_mib for row in up), 1),
        sum(map(is_asleep, hosts)),
        round(sum(row.power.watts for row in up if row.power), 1),
        tuple(sorted({row.power.source for row in up if row.power})),
    )
