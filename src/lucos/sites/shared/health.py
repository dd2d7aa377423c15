"""What `luc doctor` says about the shared settings."""

from __future__ import annotations

from lucos.access.quotas.shares import is_outdated
from lucos.api.answers import Finding, Status
from lucos.common.errors import Unreachable
from lucos.common.plain import listed
from lucos.control.agent import AgentContext
from lucos.control.federation.directory import DIRECTORY, Directory
from lucos.sites.divergence import divergences
from lucos.sites.shared.entries import accounts_in
from lucos.sites.shared.log import Log
from lucos.sites.shared.store import read_copy


def outdated_owners(log: Log, directory: Directory) -> list[str]:
    accounts = sorted(accounts_in(log.entries).items())
    return [owner for owner, it in accounts if is_outdated(it, log.head.promotion, directory.generation)]


async def examine_shared_settings(agent: AgentContext) -> list[Finding]:
    try:
        copy = await read_copy(agent)
        directory = await DIRECTORY.get(agent) if copy else None
        faults = await divergences(agent, copy)
    except Unreachable:  # another check reports the outage
        return []
    found = [Finding(agent.node, "sites", Status.WARNING, it.text, it.fix) for it in faults]
    if copy and directory and (owners := outdated_owners(copy.log, directory)):
        text = (
            f"the quota shares of {listed(owners, 5)} predate the last join, removal or promotion of a site"
        )
        found.append(
            Finding(agent.node, "sites", Status.WARNING, text, "luc quota divide, while all sites answer")
        )
    return found
