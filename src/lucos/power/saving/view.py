"""Gathers the input of the policy."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING

from msgspec.structs import replace

from lucos.api.power_saving import SavingSettings
from lucos.control.agent import AgentContext
from lucos.control.power_states import SAVER, HostPower, PowerState
from lucos.environments.cluster_rules.record import CLUSTER_RULES
from lucos.environments.messages import Surveyed
from lucos.environments.sleepers import Sleepers
from lucos.hosts.lans.records import LANS
from lucos.model import Node
from lucos.resources.schedulers.queue.records import VJOBS

if TYPE_CHECKING:
    from lucos.power.saving.policy import Policy


def sleepers_of(records: Mapping[str, HostPower], call_id: int = 0) -> Sleepers:
    """Omits the hosts that an administrator has switched off or drained."""
    waking = tuple(name for name, record in records.items() if record.state is PowerState.WAKING)
    hosts = {
        name: record.node
        for name, record in records.items()
        if name in waking or (record.by == SAVER and record.state in (PowerState.STOPPING, PowerState.ASLEEP))
        if not (record.node.draining or record.is_borrowed)
    }
    failed = {name: record.error for name, record in records.items() if record.state is PowerState.FAILED}
    off = tuple(name for name, record in records.items() if record.boot)
    return Sleepers(call_id, hosts, tuple(name for name in waking if name in hosts), failed, off)


async def refreshed(agent: AgentContext, sleepers: Sleepers) -> Sleepers:
    """Give the hosts the cluster rules and LANs that they will read when they wake."""
    if not sleepers.hosts:
        return sleepers
    rules, lans = await asyncio.gather(CLUSTER_RULES.get(agent), LANS.values(agent))

    def current(node: Node) -> Node:
        names = {*node.platform.lans, *(lan.name for lan in lans if lan.device(node.name, node.site))}
        node = replace(node, platform=replace(node.platform, lans=tuple(sorted(names))))
        return node.under(rules.terms_of(node.name, node.site), node.unreserved) if rules else node

    return replace(sleepers, hosts={name: current(node) for name, node in sleepers.hosts.items()})


async def policy_of(
    agent: AgentContext, settings: SavingSettings, survey: Surveyed, records: Mapping[str, HostPower]
) -> Policy:
    jobs = await VJOBS.values(agent) if agent.config.scheduler.strategy == "queue" else []
    sleepers = await refreshed(agent, sleepers_of(records))

    def build() -> Policy:
        from lucos.power.saving.policy import Policy  # loads numpy

        return Policy(settings, replace(survey, asleep=sleepers.hosts, waking=sleepers.waking), records, jobs)

    return await asyncio.to_thread(build)
