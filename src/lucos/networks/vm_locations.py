"""Which VM of a network is on which host, according to the hosts' reports."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from operator import attrgetter

from lucos.model import Interface

_more = attrgetter("of_host", "own_mac", "addresses")


class VmLocations:
    """Each host's latest report. Two hosts report a migrating VM: the newer claim wins."""

    def __init__(self) -> None:
        # Network -> MAC address -> host -> interface, the latest report last.
        self._claims: dict[int, dict[str, dict[str, Interface]]] = {}
        self._silent: dict[tuple[int, str], tuple[str, ...]] = {}
        # Each change makes a new dict, as `Group.checksum` caches by the dict's identity.
        self._by_host: dict[int, dict[str, tuple[str, ...]]] = {}

    def note_report(
        self, node: str, network: int, interfaces: Iterable[Interface], silent: tuple[str, ...] = ()
    ) -> bool:
        """Record that `node` has exactly these VMs of `network`. `silent` is as in `Attached`.

        Returns whether anything changed.
        """
        here = {interface.mac: interface for interface in interfaces}
        known = self.by_host(network).get(node, ())
        claims = self._claims.setdefault(network, {})
        # A host that ran an older release did not say which link is its own.
        same = known == (*sorted(here), *silent) and silent == self.silent(node, network)
        if same and all(_more(claims[mac][node]) == _more(link) for mac, link in here.items()):
            return False
        self._silent.pop((network, node), None)
        if silent:
            self._silent[network, node] = silent
        for mac in (claims.keys() & known) - here.keys():
            claims[mac].pop(node, None)
        for mac, interface in here.items():
            claims.setdefault(mac, {})[node] = interface
        others = {host: macs for host, macs in self.by_host(network).items() if host != node}
        self._by_host[network] = {**others, node: (*sorted(here), *silent)} if here else others
        return True

    def macs(self, node: str, network: int) -> tuple[str, ...]:
        """The sorted MAC addresses that `node` reports."""
        report = self.by_host(network).get(node, ())
        return report[: len(report) - len(self.silent(node, network))] if self._silent else report

    def with_vms(self, network: int) -> set[str]:
        """The hosts that report more than their own interface."""
        claims = self._claims.get(network, {}).values()
        return {node for nodes in claims for node, link in nodes.items() if not link.of_host}

    def silent(self, node: str, network: int) -> tuple[str, ...]:
        """The VMs that `node` reports as failing their checks."""
        return self._silent.get((network, node), ())

    def by_host(self, network: int) -> dict[str, tuple[str, ...]]:
        """Each host's report in short: its sorted MAC addresses, then its `silent` entries."""
        return self._by_host.get(network, {})

    def hosts(self, network: int, mac: str) -> tuple[str, ...]:
        """The hosts that report this MAC address, the latest last."""
        return tuple(self._claims.get(network, {}).get(mac, ()))

    def disputes(self, network: int) -> list[tuple[str, str]]:
        """Pairs of hosts that report the same VM: an earlier one, and the latest."""
        several = ([*nodes] for nodes in self._claims.get(network, {}).values() if len(nodes) > 1)
        return sorted({(earlier, nodes[-1]) for nodes in several for earlier in nodes[:-1]})

    def prefer(self, node: str, network: int, over: str) -> None:
        """Let `node` win for the VMs that it reports and for which `over` has won so far."""
        for nodes in self._claims.get(network, {}).values():
            if node in nodes and next(reversed(nodes)) == over:
                nodes[node] = nodes.pop(node)

    def places(self, network: int) -> Iterator[tuple[str, Interface]]:
        """The host of each VM of `network`, by MAC address."""
        for _, nodes in sorted(self._claims.get(network, {}).items()):
            if nodes:
                yield next(reversed(nodes.items()))

    def withdraw(self, network: int, macs: set[str], nodes: Iterable[str]) -> None:
        """Remove these VMs from the reports of these hosts."""
        for node in nodes:
            if macs.intersection(reported := self.macs(node, network)):
                left = [self._claims[network][mac][node] for mac in reported if mac not in macs]
                self.note_report(node, network, left, self.silent(node, network))

    def forget(self, nodes: set[str]) -> None:
        """Forget these hosts and their VMs."""
        for network in self._claims:
            for node in nodes:
                self.note_report(node, network, ())

    def keep(self, networks: set[int]) -> None:
        """Forget all networks except these."""
        for network in (self._claims.keys() | self._by_host.keys()) - networks:
            self._claims.pop(network, None)
            self._by_host.pop(network, None)
        self._silent = {key: silent for key, silent in self._silent.items() if key[0] in networks}
