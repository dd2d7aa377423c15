"""Asks the hosts about their LANs."""

from __future__ import annotations

from typing import NamedTuple

from lucos.common.errors import Refused
from lucos.control.agent import AgentContext
from lucos.control.calls import call_each
from lucos.environments.records.ves import VES
from lucos.hosts.fan_out import known_members, selected_hosts
from lucos.hosts.lans.records import LAN_SYNC, AskLans, HostLans
from lucos.model import VirtualEnvironment
from lucos.model.vm.lan_filter import vlan_ids

_ASK_S = 5.0


class Host(NamedTuple):
    """`site` is None if it is unknown. `lans` is None if the host does not answer."""

    name: str
    site: str | None
    lans: HostLans | None


async def all_hosts(agent: AgentContext) -> list[Host]:
    """All hosts except witnesses, by name."""
    names = await selected_hosts(agent, ())
    members = await known_members(agent, names)
    present = [name for name, member in members.items() if member.present]
    lans = await call_each(agent, present, LAN_SYNC, AskLans, _ASK_S)
    return [Host(name, members[name].site if name in members else None, lans.get(name)) for name in names]


def trunks_of(*ves: VirtualEnvironment) -> set[tuple[str, str, tuple[str, ...]]]:
    """The VM, LAN and VLANs of each trunk."""
    return {(vm.id, nic.lan, nic.vlans) for ve in ves for vm in ve.vms for nic in vm.links if nic.vlans}


async def check_grants(agent: AgentContext, ve: VirtualEnvironment) -> None:
    """Refuse new trunks that a host cannot carry."""
    if not any(link.granted for vm in ve.vms for link in vm.links):
        return
    if (new := trunks_of(ve)) and (known := await VES.get(agent, ve.name)):
        new -= trunks_of(known)
    for host in await all_hosts(agent) if new else ():
        for vm, lan, vlans in sorted(new):
            obstacles = host.lans.trunk_obstacles.get(lan, {}) if host.lans else {}
            for vlan in sorted(obstacles.keys() & {0, *vlan_ids(vlans)}):
                hint = "give the VM a NIC for that VLAN: luc lan add --vlan makes a LAN of it"
                raise Refused(f"{vm} cannot have this trunk: on {host.name}, {obstacles[vlan]}", hint=hint)
