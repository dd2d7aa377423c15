"""Notices that speed up the networks of spanning VEs. A lost notice only delays the update."""

from __future__ import annotations

from lucos.actors import Message, address
from lucos.control.agent import AgentContext
from lucos.networks.spanning import SITE_NETWORKS


class ReadSpans(Message, frozen=True):
    """Tells a host of the same cell to read the span records now."""


def spans_changed(agent: AgentContext) -> None:
    for host in agent.present():
        agent.runtime.deliver(address(host, SITE_NETWORKS), ReadSpans(), SITE_NETWORKS)
