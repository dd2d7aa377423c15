"""The registry's record of key rotations."""

from __future__ import annotations

from typing import NamedTuple

from lucos.actors.ports import Record
from lucos.cluster.authorities import Authorities, read_authorities
from lucos.cluster.etcd import known
from lucos.cluster.etcd.identity import created_s
from lucos.cluster.join.removal_notice import Notice, decode, signer_of
from lucos.cluster.renewal import plan
from lucos.cluster.renewal.plan import Renewal
from lucos.common.clock import unix_s
from lucos.control.agent import AgentContext
from lucos.control.maintenance import ROTATION_KEY, Work, blocker_of
from lucos.control.roster import Removal, Roster
from lucos.registry.table import Table

RENEWAL = Table(ROTATION_KEY, Renewal)


class Read(NamedTuple):
    renewal: Renewal
    record: Record | None
    roster: Roster

    async def write(self, new: Renewal) -> bool:
        """Compare and swap. Returns False if the record has changed since it was read."""
        return await self.roster.put(RENEWAL.prefix, new, self.record)


async def read_renewal(agent: AgentContext) -> Read:
    """Read the rotation record. Raises `Unreachable`.

    If there is none yet, host removals made by earlier releases count as already handled.
    """
    roster = agent.roster
    if record := await roster.record(RENEWAL.prefix):
        return Read(RENEWAL.value(record), record, roster)
    removals = await roster.removals() if agent.config.registry.managed else {}
    earlier = {host: removal.time_s for host, removal in removals.items() if not removal.notice}
    return Read(Renewal(removals=earlier, membership_s=unix_s()), None, roster)


async def with_due(agent: AgentContext, read: Read) -> Renewal:
    """The record with all due rotations queued. Without a managed registry, rotation is manual."""
    if not agent.config.registry.managed:
        return read.renewal
    authorities, began_s = read_authorities(agent.config.security.ca), created_s(known(agent.config).id)
    removals = {
        host: removal.time_s
        for host, removal in (await agent.roster.removals()).items()
        # A host that leaves deletes its keys.
        if removal.by != host and not is_settled(removal, authorities, began_s)
    }
    ends_s = max(one.not_valid_after_utc.timestamp() for one in authorities.certificates.values())
    due = plan.ask_what_is_due(read.renewal, removals, ends_s, unix_s())
    # The rotation that shuts out a removed host waits for nothing.
    is_scheduled = due != read.renewal and due.removals == read.renewal.removals
    return read.renewal if is_scheduled and await blocker_of(agent, Work.ROTATION) else due


def is_settled(removal: Removal, authorities: Authorities, registry_began_s: float) -> bool:
    """Whether a removal was restored from a cluster backup, and so predates the current CA."""
    notice = decode(removal.notice)
    trusted = isinstance(notice, Notice) and signer_of(notice, authorities)
    return removal.time_s < registry_began_s and not trusted
