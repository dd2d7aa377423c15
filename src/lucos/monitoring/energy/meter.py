"""Measures a host's power, tells the host actor, and keeps the host's energy account."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from pathlib import Path

from msgspec.structs import replace

from lucos.actors import address
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import LucError
from lucos.control.agent import AgentContext
from lucos.control.config import EnergyConfig
from lucos.control.controller import Controller
from lucos.control.power_states import POWER
from lucos.hypervisors.simulated.energy import watts_at
from lucos.model.energy import PowerDraw, WattsSource
from lucos.monitoring.energy.accounts import ENERGY, EnergyAccount, default_model
from lucos.monitoring.overview.recorder import sample_of
from lucos.resources.host.snapshots import PowerMeasured
from lucos.resources.messages import HOST

SAVE_S, LAST_SAVE_S = 300.0, 1.0
BMC_RETRY_S = 300.0
UNSAVED_MAX = 2880

log = logging.getLogger("lucos.energy")

POWERCAP = Path("/sys/class/powercap")
ZONE_WATTS_MAX = 1000.0
"""More than any socket draws. Bounds the interval in which a counter wraps at most once."""


class Rapl:
    """Reads the power of CPUs and memory from Linux's RAPL counters. AMD's have the same names as Intel's."""

    def __init__(self, folder: Path = POWERCAP) -> None:
        self._folder = folder
        self._last: dict[str, tuple[float, float]] = {}
        self._last_s = 0.0

    def watts(self, now_s: float) -> float | None:
        """The mean since the previous call; None if unknown. Blocks."""
        before, interval_s = self._last, now_s - self._last_s
        self._last, self._last_s = self._counters_j(), now_s
        if before.keys() != self._last.keys() or interval_s <= 0:
            return None
        total_j, limit_j = 0.0, ZONE_WATTS_MAX * interval_s
        for zone, (counter_j, range_j) in self._last.items():
            if range_j < limit_j:
                return None
            if (used_j := (counter_j - before[zone][0]) % range_j) > limit_j:  # a reset, not a wrap
                return None
            total_j += used_j
        return total_j / interval_s or None  # in a VM the counters may stand still

    def _counters_j(self) -> dict[str, tuple[float, float]]:
        """The value and range of each counter.

        A package includes its subzones `core` and `uncore`, but not `dram`. The zones `psys` and
        `intel-rapl-mmio` repeat the packages.
        """
        try:
            return {
                zone.name: (_joules(zone / "energy_uj"), _joules(zone / "max_energy_range_uj"))
                for zone in self._folder.glob("intel-rapl:*")
                if (zone / "name").read_text().startswith(("package-", "dram"))
            }
        except (OSError, ValueError):
            return {}


def _joules(file: Path) -> float:
    return int(file.read_text()) / 1e6


class EnergyMeter(Controller):
    """`bmc()` reads the watts of the host `node`, or None without a sensor."""

    name = "energy"
    period_s = 30.0
    initial_delay_s = 2.0

    def __init__(
        self,
        agent: AgentContext,
        node: str,
        config: EnergyConfig,
        bmc: Callable[[], Awaitable[float | None]] | None = None,
        rapl: Rapl | None = None,
    ) -> None:
        super().__init__()
        self._agent, self._node, self._config, self._bmc, self._rapl = agent, node, config, bmc, rapl
        self._account: EnergyAccount | None = None
        self._model = config.watts
        self._unsaved = deque[tuple[PowerDraw, float, float]](maxlen=UNSAVED_MAX)
        self._used_j: dict[WattsSource, float] = {}
        self._read_s, self._save_s, self._bmc_s = inf, -inf, -inf

    async def close(self) -> None:
        await super().close()
        if self._unsaved:
            with suppress(TimeoutError, LucError):
                await asyncio.wait_for(self._save(), LAST_SAVE_S)

    async def step(self) -> None:
        if (sample := await sample_of(self._agent, self._node)) is None:
            self._read_s = inf
            return
        host = sample.snapshot
        capacity_pct = host.node.capacity.cpu_pct + host.others.cpu_pct
        used_pct = sum(vm.cpu_used_pct for vm in host.vms) + host.others.cpu_pct
        load = min(used_pct / capacity_pct, 1.0) if capacity_pct else 0.0
        self._model = self._config.watts or default_model(capacity_pct / 100)
        draw = await self._measure() or PowerDraw(round(watts_at(self._model, load), 1), WattsSource.MODEL)
        interval_s, self._read_s = max(now_s() - self._read_s, 0.0), now_s()
        self._used_j[draw.source] = self._used_j.get(draw.source, 0.0) + draw.watts * interval_s
        self._unsaved.append((draw, load, interval_s))
        self._agent.runtime.deliver(
            address(self._node, HOST), PowerMeasured(draw, {**self._used_j}), self.name
        )
        if now_s() >= self._save_s:
            await self._save()

    async def _measure(self) -> PowerDraw | None:
        # Always read RAPL, so that it has an interval when the BMC fails.
        rapl = await asyncio.to_thread(self._rapl.watts, now_s()) if self._rapl else None
        if bmc := await self._read_bmc():
            return PowerDraw(round(bmc, 1), WattsSource.BMC)
        return PowerDraw(round(rapl, 1), WattsSource.RAPL) if rapl else None

    async def _read_bmc(self) -> float | None:
        if self._bmc is None or now_s() < self._bmc_s:
            return None
        try:
            if (watts := await self._bmc()) and 0 < watts < inf:  # some BMCs without a sensor report 0
                return watts
        except LucError as error:
            log.info("no power reading from the BMC: %s", error)
        self._bmc_s = now_s() + BMC_RETRY_S
        return None

    async def _save(self) -> None:
        """Writes whole totals, so a failed write that still takes effect counts nothing twice."""
        agent, standby_watts = self._agent, self._config.standby_watts
        power = await POWER.get(agent, self._node)
        account = self._account or await ENERGY.get(agent, self._node)
        account = (account or EnergyAccount(unix_s(), self._model, standby_watts)).with_sleep(power, unix_s())
        while self._unsaved:
            account = account.with_reading(*self._unsaved.popleft())
        self._account = replace(account, model=self._model, standby_watts=standby_watts)
        await ENERGY.update(agent, self._node, lambda _: self._account)
        self._save_s = now_s() + SAVE_S
