"""Connects the disk service's pools to the host actor, and to commands on other hosts."""

from __future__ import annotations

import asyncio
from functools import partial

from lucos.actors import Ask, Fallible
from lucos.cluster.disk_service import disks_dir
from lucos.control.agent import AgentContext
from lucos.control.controller import Controller
from lucos.disks.pools.table import PoolChange
from lucos.disks.service import control
from lucos.model.vm.pools import PoolRow
from lucos.resources.messages import HOST, PoolsMeasured
from lucos.storage import protocol

POOLS = "pools"
SERVICE_S = 20.0
POLL_S, IDLE_S = 3.0, 60.0


class AskPools(Ask["HostPools"], frozen=True):
    """Apply the `change`, if any."""

    change: PoolChange | None = None


class HostPools(Fallible, frozen=True):
    pools: tuple[PoolRow, ...] = ()


class PoolMonitor(Controller):
    name = "pools"
    period_s = POLL_S

    def __init__(self, agent: AgentContext) -> None:
        super().__init__()
        self._agent = agent
        self._turn = asyncio.Lock()

    @property
    def enabled(self) -> bool:
        return not self._agent.config.agent.witness

    def start(self) -> None:
        super().start()
        self.listen(self._agent, POOLS, {AskPools: self._answer})

    async def step(self) -> None:
        self.period_s = POLL_S
        if len(await self._ask(None)) == 1:
            self.period_s = IDLE_S

    async def _ask(self, change: PoolChange | None) -> tuple[PoolRow, ...]:
        ask = partial(control.ask, disks_dir(self._agent.config), protocol.Pools(change), SERVICE_S)
        async with self._turn:
            pools = await asyncio.to_thread(ask)
            self._agent.runtime.deliver(HOST, PoolsMeasured(pools), POOLS)
        return pools

    async def _answer(self, request: AskPools, _sender: str) -> HostPools:
        try:
            return HostPools(request.call_id, await self._ask(request.change))
        finally:
            if request.change:
                self.wake()
