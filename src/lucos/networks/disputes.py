"""Two hosts claim one VM. The later claim counts, unless its host is silent while the other one answers.

A host that dies cannot withdraw its claims. So when a VM restarts on a host that had it before, that host's
claim is the earlier one.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from lucos.actors import Reminder, World, address
from lucos.networks.messages import NETWORKS, Compare
from lucos.networks.whereabouts import Whereabouts

ANSWER_S = 2.0


class AnswerDue(Reminder, frozen=True):
    network: int
    earlier: str
    latest: str


class Disputes:
    """Part of the networks tracker, which passes `AnswerDue` on."""

    def __init__(self, world: World, whereabouts: Whereabouts) -> None:
        self._world = world
        self._whereabouts = whereabouts
        self._awaited: set[tuple[int, str]] = set()

    def ask_earlier(self, networks: Iterable[int], present: Container[str]) -> None:
        """Ask the hosts whose claims do not count whether they still make them."""
        for network in networks:
            for earlier, _ in self._whereabouts.disputes(network):
                if earlier in present:
                    self._ask(earlier, network)

    def heard(self, node: str, network: int) -> None:
        """`node` has just named its VMs."""
        if (network, node) in self._awaited:
            self._awaited.remove((network, node))
            return
        for earlier, latest in self._whereabouts.disputes(network):
            if earlier == node:
                self._awaited.add((network, latest))
                self._ask(latest, network)
                self._world.after(ANSWER_S, AnswerDue(network, earlier, latest))

    def decide(self, due: AnswerDue) -> None:
        if (due.network, due.latest) in self._awaited:
            self._awaited.remove((due.network, due.latest))
            self._whereabouts.prefer(due.earlier, due.network, due.latest)

    def _ask(self, node: str, network: int) -> None:
        # No host has this VM, so each corrects it.
        self._world.send(address(node, NETWORKS), Compare({network: ("",)}))
