"""Reports the hosts that were switched off. The other checks leave them out."""

from __future__ import annotations

from contextlib import suppress

from lucos.api.answers import Finding, Status
from lucos.common.errors import Unreachable
from lucos.control.agent import AgentContext
from lucos.control.power_states import POWER, HostPower

CHECK = "power"


async def examine_power(agent: AgentContext) -> list[Finding]:
    with suppress(Unreachable):
        return [_judge(host) for host in await POWER.values(agent) if host.boot]
    return []


def _judge(host: HostPower) -> Finding:
    if host.sleeps:
        return Finding(host.node.name, CHECK, Status.OK, f"{host.state}, so not checked")
    return Finding(host.node.name, CHECK, Status.ERROR, host.error, host.fix)
