"""Keeps this host's LANs in sync with the registry. A LAN of agent.toml overrides one of the same name."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from lucos.actors import Message
from lucos.api.answers import Finding, Status
from lucos.common.atomic_files import write_durably
from lucos.common.clock import now_s
from lucos.common.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.control.agent import AgentContext
from lucos.control.calls import Handlers, sending_as
from lucos.control.controller import Controller
from lucos.hostnet.lan_bridges import all_links, trunk_obstacles
from lucos.hostnet.lans import Lans
from lucos.hostnet.taps import lan_bridge
from lucos.hosts.lans.records import LAN_SYNC, LANS, AskLans, EndLanTrial, HostLans, Lan, LanTried, TryLan
from lucos.resources.messages import HOST, LansChanged

DECISION_S = 150.0
CONTACT_S = 3.0
_RETRY_S, _DISRUPTIONS_MAX = 60.0, 3


class _Failure(NamedTuple):
    device: str
    text: str
    interfaces: list[tuple[int, str]]
    time_s: float
    disruptions: int = 0

    def is_due(self) -> bool:
        if self.disruptions:
            return self.disruptions < _DISRUPTIONS_MAX and now_s() > self.time_s + _RETRY_S
        return self.interfaces != socket.if_nameindex()


class _Trial(NamedTuple):
    id: str
    ended: asyncio.Event
    task: asyncio.Task[None]


class LanSync(Controller):
    """Saves the LANs that have passed their trial, so that a host boots with them without a quorum."""

    name = "lans"
    period_s = 10.0

    def __init__(
        self, agent: AgentContext, complain: Callable[[str], None], close: Callable[[Iterable[str]], None]
    ) -> None:
        super().__init__()
        self._agent, self._complain, self._close_to_routing = agent, complain, close
        self._local = agent.config.network.lans
        self._file = Path(agent.config.agent.state_dir, "lans.json")
        self._lans = Lans(Path(f"{agent.config.agent.socket}.lans"), complain)
        self._saved: dict[str, str] = {}
        self._failures: dict[str, _Failure] = {}
        self._turn = asyncio.Lock()
        self._trial: _Trial | None = None
        self.ready: tuple[str, ...] = ()

    async def restore(self) -> None:
        with suppress(OSError, msgspec.DecodeError):
            self._saved = msgspec.json.decode(self._file.read_bytes(), type=dict[str, str])
        await self._lans.start(wanted := self._saved | self._local)
        self._close_to_routing(map(lan_bridge, self._lans.devices))
        self.ready = tuple(sorted(self._lans.devices))
        for lan, (why, _) in self._lans.failed.items():
            self._failures[lan] = _Failure(wanted.get(lan, ""), why, socket.if_nameindex(), now_s())

    def start(self) -> None:
        super().start()
        handlers: Handlers = {
            AskLans: self._describe,
            TryLan: self._begin_trial,
            EndLanTrial: self._end_trial,
        }
        self.listen(self._agent, LAN_SYNC, handlers)

    async def close(self) -> None:
        await super().close()
        await self._lans.close()

    async def step(self) -> None:
        async with self._turn:
            try:
                recorded = {lan.name: self._device(lan) for lan in await LANS.values(self._agent)}
            except Unreachable:  # an interface may have appeared since the boot
                await self._follow(self._saved | self._lans.devices | self._local, has_quorum=False)
                raise
            await self._follow(recorded | self._local, has_quorum=True)
            await self._save({lan: port for lan, port in self._saved.items() if recorded.get(lan) == port})

    def _device(self, lan: Lan | None) -> str:
        me = self._agent.config.agent
        return lan.device(me.node, me.site) if lan and not me.witness else ""

    async def _follow(self, wanted: dict[str, str], *, has_quorum: bool) -> None:
        if has_quorum:
            self._failures = {
                lan: it for lan, it in self._failures.items() if it.device == wanted.get(lan, "")
            }
        # Removals come first, as they free interfaces.
        for lan in sorted({*wanted, *self._lans.devices}, key=lambda lan: wanted.get(lan, "")):
            device, before = wanted.get(lan, ""), self._failures.get(lan)
            if device == self._lans.devices.get(lan, "") or (before and not before.is_due()):
                continue
            try:
                async with self._on_trial(lan, device):
                    if has_quorum:
                        await self._recorded(lan)
            except LucError as error:
                count = (before.disruptions if before else 0) + isinstance(error, OperationFailed)
                self._failures[lan] = _Failure(device, error.in_full, socket.if_nameindex(), now_s(), count)
                if not before:
                    self._complain(f"the LAN {lan}: {error.in_full}")

    @asynccontextmanager
    async def _on_trial(self, lan: str, device: str) -> AsyncIterator[None]:
        own_bridge = lan_bridge(lan) in dict(socket.if_nameindex()).values()
        freed = (
            (await asyncio.to_thread(all_links)).get(self._lans.devices.get(lan, "")) if own_bridge else None
        )
        self._close_to_routing([lan_bridge(lan), *([freed["ifname"]] if freed else ())])
        self._offer(self._lans.devices.keys() - {lan})
        try:
            async with self._lans.trial(lan, device):
                yield
        finally:
            self._offer(self._lans.devices)
        self._failures.pop(lan, None)
        await self._save({name: port for name, port in self._saved.items() if name != lan})

    def _offer(self, lans: Iterable[str]) -> None:
        self.ready = tuple(sorted(lans))
        self._agent.runtime.deliver(HOST, LansChanged(self.ready), LAN_SYNC)

    async def _save(self, earlier: dict[str, str]) -> None:
        saved = earlier | {lan: port for lan, port in self._lans.devices.items() if lan not in self._local}
        if saved != self._saved:
            await asyncio.to_thread(write_durably, self._file, msgspec.json.encode(saved))
            self._saved = saved

    async def _recorded(self, lan: str) -> str:
        """This host's interface in the LAN's record. Reading it proves that the host reaches a quorum."""
        try:
            async with asyncio.timeout(CONTACT_S):
                return self._device(await LANS.get(self._agent, lan))
        except (TimeoutError, LucError):
            why = "the host no longer reached the registry: the change was rolled back"
            raise OperationFailed(why, hint="do its firewall rules name the interface?") from None

    def _begin_trial(self, request: TryLan, sender: str) -> None:
        """The trial itself replies, because it continues afterwards."""
        if self._trial and not self._trial.task.done():
            raise Refused("another change of a LAN is on trial", hint="try again in a moment")
        ended, answer = asyncio.Event(), partial(sending_as(self._agent, LAN_SYNC), sender)
        self._trial = _Trial(request.trial, ended, self.spawn(self._try(request, ended, answer)))

    async def _end_trial(self, request: EndLanTrial, _sender: str) -> LanTried:
        if (trial := self._trial) and trial.id == request.trial:
            trial.ended.set()
            await asyncio.wait([trial.task])
        return LanTried(request.call_id)

    async def _describe(self, request: AskLans, _sender: str) -> HostLans:
        return replace(await self._state(), call_id=request.call_id)

    async def findings(self) -> list[Finding]:
        """For `luc doctor`, which checks the LANs of agent.toml by itself."""
        state, found = await self._state(), []
        for lan in sorted({*state.devices, *state.problems} - {*self._local}):
            status, text, fix = Status.OK, f"VMs can be on {lan}, at {state.devices.get(lan)}", ""
            if problem := state.problems.get(lan):
                status, text = Status.WARNING, f"the LAN {lan}: {problem}"
                fix = f"repair the link, or luc lan add {lan} --interface {self._agent.node}=NAME"
            found.append(Finding(self._agent.node, "lans", status, text, fix))
        return found

    async def _state(self) -> HostLans:
        links = await asyncio.to_thread(all_links) if self._lans.devices else {}
        devices = self._lans.devices
        problems = {lan: why for lan, (why, _) in self._lans.failed.items()}
        problems |= {lan: failure.text for lan, failure in self._failures.items()}
        for lan, device in devices.items():
            if "LOWER_UP" not in links.get(device, {}).get("flags", ()):
                problems.setdefault(lan, f"{device} has no carrier")
        obstacles = {lan: trunk_obstacles(lan, links) for lan in devices}
        return HostLans(0, devices, self._local, problems, obstacles)

    async def _try(self, request: TryLan, ended: asyncio.Event, answer: Callable[[Message], None]) -> None:
        lan, device, answered = request.name, self._device(request.lan), False
        async with self._turn:
            if lan in self._local or device == self._lans.devices.get(lan, ""):
                answer(LanTried(request.call_id))
                return
            try:
                async with self._on_trial(lan, device):
                    await self._recorded(lan)
                    answer(LanTried(request.call_id))
                    answered = True
                    await self._await_record(lan, device, ended)
            except LucError as error:
                if not answered:
                    answer(request.error_reply(error))

    async def _await_record(self, lan: str, device: str, ended: asyncio.Event) -> None:
        """Keeps reading, so that a host that is cut off later also rolls back in time."""
        until_s, is_last = now_s() + DECISION_S, False
        while not is_last:
            with suppress(TimeoutError):
                await asyncio.wait_for(ended.wait(), 1.0)
            is_last = ended.is_set() or now_s() > until_s
            if await self._recorded(lan) == device:
                return
        raise Refused("the change was not recorded")
