"""Asks the hosts of VMs what their LAN filters have dropped."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial

from lucos.actors import address
from lucos.actors.links import Drops, FindDrops
from lucos.common.errors import Unreachable
from lucos.control.agent import AgentContext
from lucos.model import Instance
from lucos.model.vm.lan_filter import FilterDrop, explain_drops
from lucos.networks.messages import NETWORKS

VMS_MAX = 16
_TIMEOUT_S = 3.0


async def filter_drops(agent: AgentContext, instances: Iterable[Instance]) -> tuple[FilterDrop, ...]:
    async def of(vm: Instance) -> Iterable[FilterDrop]:
        question = partial(FindDrops, macs=tuple(link.mac for link in vm.spec.links))
        try:
            answer = await agent.runtime.ask(address(vm.node or "", NETWORKS), question, _TIMEOUT_S)
        except Unreachable:  # also a host of 0.3.0, which records no drops
            return ()
        assert isinstance(answer, Drops)
        return explain_drops(vm.spec, answer.dropped)

    on_lans = [vm for vm in instances if vm.node and vm.spec.lan_names][:VMS_MAX]
    return tuple(drop for drops in await asyncio.gather(*map(of, on_lans)) for drop in drops)
