"""Carries out the power records. Only a host itself records that it is asleep, or on again."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from msgspec.structs import replace

from lucos.cluster.renewal.renewer import Renewer
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import LucError, Unreachable
from lucos.control.calls import Handlers
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.control.orders import set_draining
from lucos.control.power_states import POWER, HostPower, PowerState, power_records
from lucos.power.departure import own_snapshot, vacate
from lucos.power.messages import POWER_SERVICE, CheckShutdown, FollowPower, PowerAnswer, UseSwitch
from lucos.power.port import Machine, Switches
from lucos.power.upkeep import certificate_obstacle
from lucos.power.watch import watch
from lucos.power.workflow import POLL_S, advance, stays_on

BUSY_S, WATCH_S, IDLE_S = 3.0, 60.0, 600.0
WATCHERS = 2
"""The first hosts by name take over the changes whose requester has failed."""
SHUTDOWN_S = 600.0


class PowerService(Controller):
    name = "power"
    period_s = initial_delay_s = BUSY_S  # gossip spreads a return before the record does

    def __init__(self, agent: AgentComponents, switches: Switches, machine: Machine) -> None:
        super().__init__()
        self._agent, self.switches, self.machine = agent, switches, machine
        self._watches: dict[str, asyncio.Task[None]] = {}
        self._stopping: asyncio.Task[None] | None = None
        self._shutdown_s: float | None = None
        self._progress = ""

    def start(self) -> None:
        super().start()
        handlers: Handlers = {FollowPower: self._report, UseSwitch: self._switch, CheckShutdown: self._check}
        self.listen(self._agent, POWER_SERVICE, handlers)

    def watch(self, host: str) -> None:
        self._watches = {name: task for name, task in self._watches.items() if not task.done()}
        if host == self._agent.node:
            self.wake()
        elif host not in self._watches:
            self._watches[host] = self.spawn(watch(self._agent, host))

    async def step(self) -> None:
        agent, self.period_s = self._agent, BUSY_S
        own = await POWER.get(agent, agent.node)
        if own and own.state is not PowerState.ON:
            await self._follow(own)
        elif agent.node in agent.present()[:WATCHERS]:
            for host, record in (await power_records(agent)).items():
                if record.is_changing:
                    self.watch(host)
            self.period_s = WATCH_S
        else:
            self.period_s = IDLE_S

    async def _follow(self, record: HostPower) -> None:
        if self._stopping and not self._stopping.done():
            if record.state is PowerState.WAKING:
                self._stopping.cancel()
        elif record.state is PowerState.STOPPING:
            self._stopping = self.spawn(self._stop(record))
        elif self._shutdown_s is not None:  # a shutdown cannot be recalled
            if now_s() > self._shutdown_s + SHUTDOWN_S:
                await self._give_up(record, "its operating system did not shut down")
                self._shutdown_s = None
        elif record.state is PowerState.ASLEEP and record.boot == self.machine.boot_id():
            try:
                await self.machine.shut_down()
                self._shutdown_s = now_s()
            except LucError as error:
                await self._give_up(record, error.message)
        else:
            await self._rejoin(record)

    async def _stop(self, record: HostPower) -> None:
        with suppress(Unreachable):  # the next step starts again
            if await POWER.get(self._agent, self._agent.node) != record:
                return
            try:
                await vacate(self._agent, record.by, self._tell)
            except LucError as error:
                await self._give_up(record, error.message)
                return
            asleep = replace(record, state=PowerState.ASLEEP, since_s=unix_s(), boot=self.machine.boot_id())
            await advance(self._agent, record, asleep)
            await asyncio.sleep(2 * POLL_S)  # lets a command on this host answer

    async def _give_up(self, record: HostPower, why: str) -> None:
        prefix = f"{self._agent.node} stays on: "
        waking = record.waking(unix_s(), record.by, "")
        await advance(self._agent, record, replace(waking, boot="", error=prefix + why.removeprefix(prefix)))

    async def _rejoin(self, record: HostPower) -> None:
        agent, rebooted = self._agent, record.boot not in ("", self.machine.boot_id())
        faults = [str(each) for each in (await own_snapshot(agent)).node.conditions or () if each.closes]
        if rebooted and (faults or len(agent.present()) < 2):
            self._tell(faults[0] if faults else "it reaches no other host")
            if record.state is PowerState.ASLEEP:
                await advance(agent, record, record.waking(unix_s(), "", "switched on by hand"))
            return
        agent.mark_leaving(False)
        if record.undrain and not record.is_borrowed:
            await set_draining(agent, agent.node, False, record.by)
        await advance(agent, record, record.back(unix_s(), rebooted=rebooted))
        self._tell("")

    def _tell(self, progress: str) -> None:
        self._progress = progress

    def _report(self, request: FollowPower, _sender: str) -> PowerAnswer:
        self.wake()
        return PowerAnswer(request.call_id, self._progress)

    async def _switch(self, request: UseSwitch, _sender: str) -> PowerAnswer:
        was_on = await self.switches.is_on(request.host)
        if request.switch_on and not was_on:
            await self.switches.switch_on(request.host)
        return PowerAnswer(request.call_id, was_on=was_on)

    async def _check(self, request: CheckShutdown, _sender: str) -> PowerAnswer:
        renewer = self._agent.services[Renewer]
        if why := await self.machine.obstacle() or certificate_obstacle(renewer.certificate_left_s()):
            raise stays_on(self._agent.node, why)
        return PowerAnswer(request.call_id)
