"""The hosts that call a host's BMC. A host cannot reach its own BMC if the two share a NIC."""

from __future__ import annotations

from collections.abc import Container, Iterable

from lucos.control.components import AgentComponents
from lucos.control.queries.trackers import survey_of
from lucos.overlay import Member
from lucos.power.port import PowerControl

NEIGHBOURS_MAX = 3


async def neighbours(agent: AgentComponents, host: str, site: str) -> list[str]:
    """The same hosts for every caller, so that a check of a BMC holds for later wakes."""
    members = agent.members() if agent.whole else (await survey_of(agent)).members
    return nearest(members, host, site, await agent.services[PowerControl].machine.duties())


def nearest(members: Iterable[Member], host: str, site: str, never_asleep: Container[str]) -> list[str]:
    others = [member for member in members if member.present and member.node != host]
    others.sort(key=lambda member: (member.site != site, member.node not in never_asleep, member.node))
    return [member.node for member in others[:NEIGHBOURS_MAX]]
