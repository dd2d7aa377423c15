"""Wakes hosts for upkeep, and switches those off again that an administrator had switched off."""

from __future__ import annotations

from msgspec.structs import replace

from lucos.common.clock import now_s, unix_s
from lucos.common.errors import LucError
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.control.maintenance import Work, find_running
from lucos.control.power_states import HostPower, PowerState, Upkeep, power_records
from lucos.overlay.ring import Ring
from lucos.power.upkeep import SLEEP_MAX_S
from lucos.power.workflow import WAKES_MAX, advance, begin_off, begin_on

NEEDS_ALL_HOSTS = {Work.UPGRADE: Upkeep.UPGRADE, Work.ROTATION: Upkeep.ROTATION}
LINGER_S = 600.0
"""Hosts stay on this long after upkeep: an interrupted upgrade is usually continued at once."""


class UpkeepWaker(Controller):
    """Runs on the first host of the ring. Several may run, since records change by compare-and-swap."""

    name = "power-upkeep"
    period_s = initial_delay_s = 15.0

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent = agent
        self._needed_s = now_s()

    async def step(self) -> None:
        agent = self._agent
        if Ring(agent.present()).names[0] != agent.node or not (records := await power_records(agent)):
            self._needed_s = now_s()
            return
        if running := await find_running(agent, {*NEEDS_ALL_HOSTS}):
            self._needed_s = now_s()
        cause = NEEDS_ALL_HOSTS[running.work] if running else Upkeep.CERTIFICATE
        waking = sum(record.state is PowerState.WAKING for record in records.values())
        for host, record in records.items():
            age_s = unix_s() - record.since_s
            if record.state in (PowerState.STOPPING, PowerState.ASLEEP):
                if (running or age_s > SLEEP_MAX_S) and waking < WAKES_MAX:
                    waking += 1
                    await begin_on(agent, host, record.by, cause.value)
            elif (
                record.state is PowerState.ON
                and record.is_borrowed
                and min(age_s, now_s() - self._needed_s) > LINGER_S
            ):
                await self._switch_off(record)

    async def _switch_off(self, record: HostPower) -> None:
        """Tries only once, so that no host goes off unexpectedly days later."""
        try:
            await begin_off(self._agent, record.node.name, record.by)
        except LucError as error:
            await advance(self._agent, record, replace(record, cause="", error=error.message))
