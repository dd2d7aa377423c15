"""Two hosts report the same VM. The later report wins, unless its host is silent and the other answers.

A host that dies cannot withdraw its reports. So when a VM restarts on a host that had it before, that host's
report is the earlier one.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from lucos.actors import Reminder, World, address
from lucos.networks.messages import NETWORKS, Compare
from lucos.networks.vm_locations import VmLocations

ANSWER_S = 2.0


class AnswerDue(Reminder, frozen=True):
    network: int
    earlier: str
    latest: str


class Disputes:
    """Part of the networks tracker, which calls `decide` on `AnswerDue`."""

    def __init__(self, world: World, locations: VmLocations) -> None:
        self._world = world
        self._locations = locations
        self._awaited: set[tuple[int, str]] = set()

    def ask_earlier(self, networks: Iterable[int], present: Container[str]) -> None:
        """Ask the hosts with the earlier, losing reports whether they still have those VMs."""
        for network in networks:
            for earlier, _ in self._locations.disputes(network):
                if earlier in present:
                    self._ask(earlier, network)

    def heard(self, node: str, network: int) -> None:
        """Handle a report of `node`. If it insists on a VM, ask the host with the later report."""
        if (network, node) in self._awaited:
            self._awaited.remove((network, node))
            return
        for earlier, latest in self._locations.disputes(network):
            if earlier == node:
                self._awaited.add((network, latest))
                self._ask(latest, network)
                self._world.after(ANSWER_S, AnswerDue(network, earlier, latest))

    def decide(self, due: AnswerDue) -> None:
        if (due.network, due.latest) in self._awaited:
            self._awaited.remove((due.network, due.latest))
            self._locations.prefer(due.earlier, due.network, due.latest)

    def _ask(self, node: str, network: int) -> None:
        # No VM has an empty MAC address, so the host always answers with a correction.
        self._world.send(address(node, NETWORKS), Compare({network: ("",)}))
