"""Which faults each site of a cell survives. Sans-IO."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from lucos.api.answers import NodeRow, SiteRow, Verdict
from lucos.cluster.member_plan import majority
from lucos.common.plain import listed
from lucos.model.vm.exposure import Exposure

UNCHECKED = Verdict(None, "the cluster does not manage its registry, and cannot locate its voters")


def site_rows(
    hosts: Sequence[NodeRow], exposure: Exposure, voting: Collection[str], *, external_store: bool = False
) -> list[SiteRow]:
    """`voting` has the voters that answer."""
    sites: dict[str, list[NodeRow]] = {}
    for host in hosts:
        sites.setdefault(host.site, []).append(host)
    sites = {site: own for site, own in sites.items() if not all(host.witness for host in own)}
    judge = _Judge(hosts, exposure, {*voting})
    return [
        SiteRow(
            site,
            hosts=sum(not host.witness for host in own),
            hosts_up=sum(host.status == "alive" and not host.witness for host in own),
            vms=sum(host.vms for host in own),
            voters=sum(host.name in exposure.keepers for host in own),
            host_loss=judge.host_loss(names := {host.name for host in own}),
            uplink_loss=judge.uplink_loss(names, external_store=external_store),
            site_loss=judge.site_loss(names),
        )
        for site, own in sorted(sites.items())
    ]


class _Judge:
    def __init__(self, hosts: Sequence[NodeRow], exposure: Exposure, voting: set[str]) -> None:
        self._hosts = {host.name for host in hosts if not host.witness}
        self._exposure, self._voting = exposure, voting
        self._stranded: dict[str, dict[frozenset[str], Verdict]] = {}

    def host_loss(self, site: set[str]) -> Verdict:
        if len(self._hosts) == 1:
            return Verdict(False, "it has one host")
        for host in sorted(site):
            if self._lacks_quorum({host}):
                return Verdict(False, f"the registry has no quorum without {host}")
        return self._failover("1", site)

    def uplink_loss(self, site: set[str], *, external_store: bool) -> Verdict:
        if not self._exposure.keepers:
            return UNCHECKED
        if self._lacks_quorum(self._voting - site):
            share = f"{len(self._voting & site)} of the registry's {len(self._exposure.keepers)} voters"
            return Verdict(False, f"it has {share}, which is no quorum")
        if self._hosts - site or external_store:
            return Verdict(None, "it keeps the quorum, but its image data may be outside the site")
        return Verdict(True)

    def site_loss(self, site: set[str]) -> Verdict:
        if not self._hosts - site:
            return Verdict(False, "no other site can restart its VMs")
        if self._lacks_quorum(site):
            return Verdict(False, "the registry has no quorum without it")
        return self._failover("site", site)

    def _lacks_quorum(self, lost: set[str]) -> bool:
        voters = self._exposure.keepers
        return bool(voters) and len(self._voting - lost) < majority(len(voters))

    def _failover(self, cases: str, site: set[str]) -> Verdict:
        if cases not in self._stranded:
            self._stranded[cases] = self._analyse(cases) if self._exposure.cluster else {}
        for lost, verdict in self._stranded[cases].items():
            if lost <= site:
                return verdict
        if absent := sorted(site.intersection(self._exposure.absent)):
            return Verdict(None, f"no answer from {listed(absent, 3)}")
        return Verdict(True) if self._exposure.keepers else UNCHECKED

    def _analyse(self, cases: str) -> dict[frozenset[str], Verdict]:
        from lucos.placement.losses.live import live_losses

        found = {}
        for loss in live_losses(self._exposure, cases, all_vms=False, advised=0):
            for vm, why in [*loss.stranded.items()][:1]:
                text = f"without {loss.name}, {vm} cannot restart: {why}"
                found[frozenset(loss.nodes)] = Verdict(False if loss.proved else None, text)
        return found
