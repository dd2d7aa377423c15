"""Asks the hosts of VMs what their LAN filters have dropped."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from lucos.actors import address
from lucos.actors.links import FindDrops
from lucos.control.agent import AgentContext
from lucos.control.calls import as_answered
from lucos.model import Instance
from lucos.model.vm.lan_filter import FilterDrop, explain_drops
from lucos.networks.messages import NETWORKS

VMS_MAX = 16
_TIMEOUT_S = 3.0


async def filter_drops(agent: AgentContext, instances: Iterable[Instance]) -> tuple[FilterDrop, ...]:
    on_lans = [(vm.node, vm.spec) for vm in instances if vm.node and vm.spec.lan_names][:VMS_MAX]
    questions = {
        vm.id: (address(host, NETWORKS), partial(FindDrops, macs=tuple(link.mac for link in vm.links)))
        for host, vm in on_lans
    }
    dropped = {vm: reply.dropped async for vm, reply in as_answered(agent, questions, _TIMEOUT_S) if reply}
    return tuple(drop for _, vm in on_lans for drop in explain_drops(vm, dropped.get(vm.id, ())))
