"""The real adapter of `Switches`. The registry counts rejected logins, so that no host repeats them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.cluster.etcd.state_file import known_voters
from lucos.common.clock import unix_s
from lucos.common.errors import UnknownObject, Unreachable
from lucos.common.retries import Attempts
from lucos.control.agent import AgentContext
from lucos.control.queries.trackers import member_of
from lucos.control.roster import NAMES
from lucos.hosts.calls import call
from lucos.model.host_port import at_port
from lucos.power.bmc.drivers import REJECTED, Action, UseBmc, use_here
from lucos.power.bmc.records import BMCS, WOL, Bmc, LoginRejected
from lucos.power.neighbours import nearest
from lucos.registry.renewal import renewing, task_lease, wait_for

CALL_S = 90.0
TURN_S, TURN_POLL_S = 15.0, 0.5
"""How long a login waits for that of another host, which may not reach the BMC at all."""


@dataclass(frozen=True)
class BmcSwitches:
    agent: AgentContext

    async def fingerprints(self) -> dict[str, str]:
        return {bmc.node: bmc.fingerprint for bmc in await BMCS.values(self.agent)}

    async def is_on(self, host: str) -> bool | None:
        on: bool | None = await self._use_in_turn(host, "is_on")
        return on

    async def switch_on(self, host: str) -> None:
        await self._use_in_turn(host, "switch_on")

    async def _use_in_turn(self, host: str, action: Action) -> Any:
        """Several hosts watch a wake-up. Each must see the rejection of the one before."""
        agent = self.agent
        lease = task_lease(agent.node, BMCS.key(host), TURN_S)
        await wait_for(agent, lease, Attempts(TURN_POLL_S, TURN_S))
        async with renewing(agent, lease):
            return await _use(agent, await bmc_of(agent, host), action)


async def read_watts(agent: AgentContext, host: str) -> float | None:
    """None if the host has no BMC, or its BMC has no meter."""
    if (bmc := await BMCS.get(agent, host)) is None or bmc.protocol == WOL:
        return None
    fallback = nearest(agent.members(), host, bmc.site, known_voters(agent.config))[:1]
    watts: float | None = await _use(agent, bmc, "watts", *fallback)
    return watts


async def arm_wake_on_lan(agent: AgentContext) -> None:
    """Call before this host shuts down. Raises if its NIC would not wake it."""
    if (bmc := await BMCS.get(agent, agent.node)) and bmc.protocol == WOL and bmc.verified:
        await ask(agent, [agent.node], bmc, "arm")


async def bmc_of(agent: AgentContext, host: str) -> Bmc:
    if (bmc := await BMCS.get(agent, host)) is None:
        raise UnknownObject(f"{host} has no BMC", hint=f"luc host bmc set {host} ADDRESS adds one")
    return bmc


async def ask(agent: AgentContext, hosts: Sequence[str], bmc: Bmc, action: Action) -> Any:
    """The decoded JSON from the first of `hosts` that reaches the BMC."""
    if bmc.protocol == WOL and not bmc.lan_address:
        if (named := await NAMES.get(agent, bmc.node)) is None:
            raise UnknownObject(f"{bmc.node} has not joined the cluster", hint="luc cluster invite")
        bmc = replace(bmc, lan_address=named.address)
    errors = []
    for host in hosts:
        try:
            if (reply := await _ask_one(agent, host, UseBmc(bmc, action))) == REJECTED:
                raise bmc.rejection()
            return msgspec.json.decode(reply)
        except Unreachable as error:
            errors.append(error)
    raise Unreachable(f"{errors[0].message}, tried from {', '.join(hosts)}", hint=errors[0].hint)


async def _ask_one(agent: AgentContext, host: str, question: UseBmc) -> bytes:
    if host == agent.node:
        return await use_here(question, agent.config.agent.listen)
    if (member := await member_of(agent, host)) is None:
        raise Unreachable(f"{host} does not answer")
    return await call(agent.config, host, at_port(member.address, member.transport_port), question, CALL_S)


async def log_in(agent: AgentContext, bmc: Bmc, action: Action, hosts: Sequence[str]) -> Any:
    """Ask `hosts`, and record whether the BMC accepts the password."""
    accepted = replace(bmc, rejections=0, rejected_s=0.0)

    def counted(stored: Bmc | None) -> Bmc | None:
        """Another host may have logged in at the same time."""
        if stored and replace(stored, rejections=0, rejected_s=0.0) == accepted:
            return replace(stored, rejections=stored.rejections + 1, rejected_s=unix_s())
        return stored

    try:
        result = await ask(agent, hosts, bmc, action)
    except LoginRejected:
        await BMCS.update(agent, bmc.node, counted)
        raise
    if bmc.rejections:
        await BMCS.update(agent, bmc.node, lambda stored: accepted if stored == bmc else stored)
    return result


async def _use(agent: AgentContext, bmc: Bmc, action: Action, *fallbacks: str) -> Any:
    if not bmc.may_log_in(unix_s()):
        raise bmc.rejection()
    return await log_in(agent, bmc, action, [*dict.fromkeys((agent.node, *fallbacks))])
