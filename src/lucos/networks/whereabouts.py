"""Which VM of a network is on which host, as the hosts say."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from operator import attrgetter

from lucos.model import Interface

_more = attrgetter("of_host", "own_mac")


class Whereabouts:
    """What each host said last. While a VM moves two claim it: who began to do so later is right."""

    def __init__(self) -> None:
        # Network -> MAC address -> host, the latest claim last.
        self._claims: dict[int, dict[str, dict[str, Interface]]] = {}
        self._silent: dict[tuple[int, str], tuple[str, ...]] = {}
        # Each change makes a new dict: meetings keep a checksum for as long as they see the same one.
        self._by_host: dict[int, dict[str, tuple[str, ...]]] = {}

    def said(
        self, node: str, network: int, interfaces: Iterable[Interface], silent: tuple[str, ...] = ()
    ) -> bool:
        """`node` has these VMs of `network`, and no others; `silent` ones as in `Attached`.

        Returns whether that is news.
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
        """Those that `node` claims, in order."""
        claims = self._claims.get(network, {})
        return tuple(sorted(mac for mac, nodes in claims.items() if node in nodes))

    def silent(self, node: str, network: int) -> tuple[str, ...]:
        """What `node` says of VMs that do not answer."""
        return self._silent.get((network, node), ())

    def by_host(self, network: int) -> dict[str, tuple[str, ...]]:
        """What each host says in short: its VMs, in order, and those that do not answer."""
        return self._by_host.get(network, {})

    def hosts(self, network: int, mac: str) -> tuple[str, ...]:
        """Who claims to have it, the latest last."""
        return tuple(self._claims.get(network, {}).get(mac, ()))

    def disputes(self, network: int) -> list[tuple[str, str]]:
        """Pairs of hosts that claim one VM: an earlier one, and the latest."""
        several = ([*nodes] for nodes in self._claims.get(network, {}).values() if len(nodes) > 1)
        return sorted({(earlier, nodes[-1]) for nodes in several for earlier in nodes[:-1]})

    def prefer(self, node: str, network: int, over: str) -> None:
        """`node` is right about the VMs for which `over` was."""
        for nodes in self._claims.get(network, {}).values():
            if node in nodes and next(reversed(nodes)) == over:
                nodes[node] = nodes.pop(node)

    def places(self, network: int) -> Iterator[tuple[str, Interface]]:
        """The host of each VM of `network`, by MAC address."""
        for _, nodes in sorted(self._claims.get(network, {}).items()):
            if nodes:
                yield next(reversed(nodes.items()))

    def forget(self, nodes: set[str]) -> None:
        """These hosts are gone, and with them their VMs."""
        for network in self._claims:
            for node in nodes:
                self.said(node, network, ())

    def keep(self, networks: set[int]) -> None:
        """Nothing need be known of other networks."""
        for network in (self._claims.keys() | self._by_host.keys()) - networks:
            self._claims.pop(network, None)
            self._by_host.pop(network, None)
        self._silent = {key: silent for key, silent in self._silent.items() if key[0] in networks}
