"""Which hosts have VMs of which network, in a cluster whose views hold all hosts.

A host with VMs periodically sends `Compare` to all hosts. So each host knows whom to ask, even before it
joins a network as an ingress host.
"""

from __future__ import annotations

from collections.abc import Iterable


class VmHosts:
    def __init__(self) -> None:
        self._heard_s: dict[int, dict[str, float]] = {}  # by network and host
        self._met_s: dict[str, float] = {}
        self._pruned_s = 0.0

    def met(self, node: str, now_s: float) -> None:
        """A host has appeared. It may have VMs of any network, until it has had time to report them."""
        self._met_s[node] = now_s

    def heard(self, node: str, networks: Iterable[int], now_s: float) -> None:
        for network in networks:
            self._heard_s.setdefault(network, {})[node] = now_s

    def of(self, network: int, since_s: float) -> set[str]:
        """The hosts that may have VMs of the network, by the reports after `since_s`."""
        return {*_after(self._met_s, since_s), *_after(self._heard_s.get(network, {}), since_s)}

    def prune(self, since_s: float, now_s: float) -> None:
        if self._pruned_s < since_s:
            self._pruned_s, self._met_s = now_s, _after(self._met_s, since_s)
            left = ((network, _after(hosts, since_s)) for network, hosts in self._heard_s.items())
            self._heard_s = {network: hosts for network, hosts in left if hosts}


def _after(times_s: dict[str, float], since_s: float) -> dict[str, float]:
    return {node: at_s for node, at_s in times_s.items() if at_s > since_s}
