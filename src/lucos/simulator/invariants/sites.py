"""Invariants of sites, checked against the true state of hosts and links."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from lucos.actors.simulated.quorum import Quorum
from lucos.hypervisors.simulated.host import Domain
from lucos.model import VmState
from lucos.simulator.cells import quorum_of
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.invariants.ves import Fail

POLL_S = 1.0
RECOVERY_S = 30.0
"""How long after its end a fault inside the site still explains a stop."""


class SiteInvariants:
    """Checks whenever a VM starts or stops running.

    12. A VM whose site has its quorum never stops for a fault outside that site. No VM of `sites` may freeze,
    and no VM in `steady` may stop except to migrate, while its agent runs and reaches that quorum.
    13. No two running VMs share an address in a VE network, and no two VEs share a network.

    An ordinary site is judged by the voters that it would have as an autonomous site.
    """

    def __init__(self, cluster: SimulatedCluster, sites: Iterable[str], fail: Fail) -> None:
        self.steady: set[str] = set()
        self._cluster = cluster
        self._simulation = cluster.simulation
        self._fail = fail
        self._quorums: dict[str, Quorum] = {}  # by host
        for site in sites:
            if hosts := [host for host in cluster.platform.hosts if host.site == site]:
                self._quorums |= dict.fromkeys((host.name for host in hosts), quorum_of(hosts, cluster.fleet))
        self._troubled_s: dict[str, float] = {}
        self._networks: dict[int, dict[str, Domain]] = {}  # by number, then by address
        cluster.fleet.on_run.append(self._run_changed)
        self._poll()

    def _poll(self) -> None:
        self._simulation.schedule(POLL_S, self._poll)
        for host in filter(self._is_troubled, self._quorums):
            self._troubled_s[host] = self._simulation.now_s

    def _is_troubled(self, host: str) -> bool:
        agent = self._simulation.nodes[host]
        works = agent.up and agent.stalled_until_s <= self._simulation.now_s
        return not works or self._quorums[host].round_trip_s(host) is None

    def _run_changed(self, domain: Domain) -> None:
        self._check_addresses(domain)
        if domain.state is not VmState.RUNNING and domain.host.up and domain.host.name in self._quorums:
            self._check_stop(domain)

    def _check_stop(self, domain: Domain) -> None:
        vm, host = domain.spec.id, domain.host.name
        if self._is_troubled(host) or self._simulation.now_s < self._troubled_s.get(host, -inf) + RECOVERY_S:
            return
        migrating = (migration[0] for migration in self._cluster.fleet.migrations())
        if domain.frozen or (vm in self.steady and vm not in migrating and not domain.crossing):
            verb = "froze" if domain.frozen else "stopped"
            self._fail(12, f"{vm} {verb} on {host}, although the site {domain.host.site} has its quorum")

    def _check_addresses(self, domain: Domain) -> None:
        spec, interface = domain.spec, domain.spec.interface
        if interface is None:
            return
        holders = self._networks.setdefault(interface.network, {})
        for address in (interface.mac, *interface.addresses):
            if domain.state is not VmState.RUNNING:
                holders.pop(address, None)
            elif (other := holders.setdefault(address, domain).spec).id != spec.id:
                self._fail(13, f"{other.id} and {spec.id} have the address {address}")
        if not holders:
            del self._networks[interface.network]
        elif (other := next(iter(holders.values())).spec).ve != spec.ve:
            self._fail(13, f"{other.ve} and {spec.ve} have the network {interface.network}")
