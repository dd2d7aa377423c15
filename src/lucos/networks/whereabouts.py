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
        self._by_host: dict[int, dict[str, tuple[str, ...]]] = {}  # as long as nothing changes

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
        for mac in [mac for mac, nodes in claims.items() if node in nodes and mac not in here]:
            del claims[mac][node]
        for mac, interface in here.items():
            claims.setdefault(mac, {})[node] = interface
        self._by_host.pop(network, None)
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
        if network not in self._by_host:
            found: dict[str, list[str]] = {}
            for mac, nodes in sorted(self._claims.get(network, {}).items()):
                for node in nodes:
                    found.setdefault(node, []).append(mac)
            said = {node: (*macs, *self.silent(node, network)) for node, macs in found.items()}
            self._by_host[network] = said
        return self._by_host[network]

    def hosts(self, network: int, mac: str) -> tuple[str, ...]:
        """Who claims to have it, the latest last."""
        return tuple(self._claims.get(network, {}).get(mac, ()))

    def places(self, network: int) -> Iterator[tuple[str, Interface]]:
        """The host of each VM of `network`, by MAC address."""
        for _, nodes in sorted(self._claims.get(network, {}).items()):
            if nodes:
                yield list(nodes.items())[-1]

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
