"""The registry's record of renewals."""

from __future__ import annotations

import time
from typing import NamedTuple

from lucos.actors.ports import Record
from lucos.agent.cluster.authorities import read_authorities
from lucos.agent.cluster.join.roster import Roster
from lucos.agent.cluster.renewal import plan
from lucos.agent.cluster.renewal.plan import Renewal
from lucos.agent.context import AgentContext
from lucos.resources.records import value_of

KEY = "renewal"


class Read(NamedTuple):
    renewal: Renewal
    record: Record | None
    roster: Roster

    async def write(self, new: Renewal) -> bool:
        """Returns False if the record has changed since it was read."""
        return await self.roster.put(KEY, new, self.record)


async def read_renewal(agent: AgentContext) -> Read:
    """Raises `Unreachable`. Without a record, removals by earlier releases call for no change."""
    roster = agent.roster
    if record := await roster.record(KEY):
        return Read(value_of(record, Renewal), record, roster)
    removals = await roster.removals() if agent.config.registry.managed else {}
    earlier = {host: removal.time_s for host, removal in removals.items() if not removal.notice}
    return Read(Renewal(removals=earlier, membership_s=time.time()), None, roster)


async def with_due(agent: AgentContext, read: Read) -> Renewal:
    """The record with the changes that are due. None is where the administrator hands out the keys."""
    if not agent.config.registry.managed:
        return read.renewal
    # A host that leaves deletes its keys.
    removals = {host: one.time_s for host, one in (await agent.roster.removals()).items() if one.by != host}
    ends_s = max(
        authority.not_valid_after_utc.timestamp()
        for authority in read_authorities(agent.config.security.ca).certificates.values()
    )
    return plan.ask_what_is_due(read.renewal, removals, ends_s, time.time())
