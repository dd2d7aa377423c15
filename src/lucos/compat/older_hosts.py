"""Finds the hosts that still run 0.2.0 or earlier, and refuses settings that they would lose.

Such a host drops unknown fields from each record that it writes.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from msgspec import UNSET

from lucos.actors.ports import Record
from lucos.common.errors import LucError, Refused, Unreachable
from lucos.common.plain import listed
from lucos.compat.gc_hold import hold
from lucos.control.agent import AgentContext
from lucos.control.context import Context
from lucos.control.controller import Controller
from lucos.model import VirtualEnvironment
from lucos.model.ve.network import UDP, port_name
from lucos.registry.table import Table
from lucos.volumes.manager import VOLUMES_TAG

RETRY_S = 3.0
OLDER_HOSTS_S = 30.0

UPGRADED = Table("upgraded/", bytes)
"""Key prefix that marks upgraded hosts, so their status is known while they are off or outside the view."""


async def older_hosts(agent: AgentContext) -> list[str]:
    """The hosts on 0.2.0 or earlier, including offline ones, which may return. Raises `Unreachable`."""
    if not _is_real(agent):
        return []
    members = {member.node: member for member in agent.members()}
    upgraded = {name for name, member in members.items() if VOLUMES_TAG in member.tags}
    older = {name for name, member in members.items() if member.present} - upgraded
    # A host that has just joined is not in gossip yet. Releases after 0.3.0 record their role at the join.
    unsure = {name for name, host in (await agent.roster.hosts()).items() if host.witness is UNSET}
    if unseen := unsure - upgraded - older:
        older |= unseen - (await _records(agent)).keys()
    return sorted(older)


async def check_upgraded(agent: AgentContext, what: str) -> None:
    """Raise `Refused` while there are older hosts. `what` begins the message: `shop cannot have tags`."""
    if older := await older_hosts(agent):
        raise Refused(
            f"{what}: LUC OS on {listed(older, 3)} is too old for that",
            hint="luc cluster upgrade FILE.deb upgrades all hosts; luc host rm removes a lost host",
        )


def lost_on_older_hosts(ve: VirtualEnvironment) -> str:
    """A message for `check_upgraded` about a VE setting that older hosts would drop; "" if none."""
    if entry := next((entry for entry in ve.published if entry.ipv6 or entry.protocol == UDP), None):
        return (
            f"{ve.name} cannot publish port {port_name(entry.port, entry.protocol)}" + " by IPv6" * entry.ipv6
        )
    asked = {
        "tags": ve.tags,
        "after": ve.after,
        'replica = "other-site"': any(vm.other_site for vm in ve.vms),
        "near": any(vm.near_to for vm in ve.vms),
        "nearest = false": not all(entry.nearest for entry in ve.published),
        **{
            field: any(getattr(vm.hardware, field) for vm in ve.vms) for field in ("os", "sockets", "threads")
        },
        "network_boot": any(vm.hardware.boots_from_network for vm in ve.vms),
        "a gateway outside its subnet": any(link.gateway_is_outside for vm in ve.vms for link in vm.links),
    }
    return next((f"{ve.name} cannot have {field}" for field, value in asked.items() if value), "")


async def hold_collections(agent: AgentContext) -> list[str]:
    """Block this host's image garbage collection while there are older hosts. Returns their names."""
    older = await older_hosts(agent)
    if _is_real(agent):
        hold(Path(agent.config.agent.state_dir), listed(older, 3))
    return older


def _is_real(agent: AgentContext) -> bool:
    """Whether this is a real agent. Simulated hosts have no membership tags."""
    return any(member.node == agent.node and VOLUMES_TAG in member.tags for member in agent.members())


async def note_upgraded(agent: AgentContext) -> None:
    """Write this host's record, and delete those of hosts that were removed. Raises `Unreachable`."""
    records = await _records(agent)
    if agent.node not in records:
        await UPGRADED.put(agent, agent.node, b"1", 0)
    for node in records.keys() - (await agent.roster.addresses()).keys() - {agent.node}:
        with suppress(Unreachable):
            await UPGRADED.put(agent, node, None, records[node].version)


async def _records(agent: AgentContext) -> dict[str, Record]:
    return {UPGRADED.name(record.key): record for record in await UPGRADED.records(agent)}


async def warn_of_older_hosts(context: Context, ve: VirtualEnvironment) -> None:
    with suppress(LucError):
        if older := await older_hosts(context.agent):
            text = f"LUC OS on {listed(older, 3)} is older, and may drop the owner and newer settings"
            await context.warn(ve.name, f"{text} of {ve.name}; repeat luc apply after luc cluster upgrade")


class UpgradeTracker(Controller):
    """Marks this host as upgraded, and blocks garbage collection while any host runs an earlier release.

    Polling is fast enough: collection starts minutes after a disk service starts or a disk is freed.
    """

    name = "upgrades"
    period_s = initial_delay_s = RETRY_S

    def __init__(self, agent: AgentContext) -> None:
        super().__init__()
        self._agent = agent
        self._noted, self._has_older = False, True
        self._present: list[str] = []

    async def step(self) -> None:
        if not self._noted:
            await note_upgraded(self._agent)
            self._noted, self.period_s = True, OLDER_HOSTS_S
        if (present := self._agent.present()) != self._present or self._has_older:
            self._has_older, self._present = bool(await hold_collections(self._agent)), present
