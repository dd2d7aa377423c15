"""Carries out the power saving policy."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

from msgspec.structs import replace

from lucos.api.power_saving import SavingSettings
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import LucError, OperationFailed, Unreachable
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.control.power_states import POWER, SAVER, HostPower, PowerState, power_records
from lucos.control.queries.trackers import survey_of
from lucos.control.supervisor import LEASE_PERIODS
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS, ForUser, MoveVm
from lucos.environments.sleepers import POWER_SAVER, AskSleepers, ExpectSleepers, Sleepers
from lucos.model import Resources
from lucos.power.safety import Facts, lasting_reasons, reasons_to_stay
from lucos.power.saving.settings import SAVING, SAVING_LEADER
from lucos.power.saving.view import policy_of, refreshed, sleepers_of
from lucos.power.workflow import WAKES_MAX, begin_off, begin_on, gather_facts

if TYPE_CHECKING:
    from lucos.power.saving.policy import Policy


PERIOD_S = 30.0
CHECKS_MAX = 5
"""Safety checks per step. Each analyses the loss of every host."""


class Peaks:
    """The recent peak demand of each site."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, Mapping[str, Resources]]] = deque()

    def add(
        self, now_s: float, loads: Mapping[str, Resources], window_s: float
    ) -> dict[str, Resources] | None:
        """Record a sample. Returns the peaks in the window, or None until the samples cover it."""
        samples = self._samples
        if samples and now_s - samples[-1][0] > window_s:
            samples.clear()
        samples.append((now_s, loads))
        while len(samples) > 1 and samples[1][0] <= now_s - window_s:
            samples.popleft()
        if samples[0][0] > now_s - window_s:
            return None
        seen = {site: [sample[site] for _, sample in samples if site in sample] for site in loads}
        return {
            site: Resources(max(load.cpu_pct for load in each), max(load.memory_mib for load in each))
            for site, each in seen.items()
        }


class PowerSaver(Controller):
    """One host decides, and empties one host at a time. Every host wakes hosts for its own commands."""

    name = "power-saver"

    def __init__(self, agent: AgentComponents, period_s: float = PERIOD_S) -> None:
        super().__init__()
        self._agent = agent
        self.period_s = self._longest_s = period_s
        self._peaks = Peaks()
        self._expected = False
        self._checked_s: dict[str, float] = {}
        self._emptying: asyncio.Task[None] | None = None

    def start(self) -> None:
        super().start()
        self.listen(self._agent, POWER_SAVER, {AskSleepers: self._answer})

    async def _answer(self, request: AskSleepers, _sender: str) -> Sleepers | None:
        with suppress(Unreachable):
            if request.wake:
                await self._wake_hosts(dict.fromkeys(request.wake, request.cause))
            answer = sleepers_of(await power_records(self._agent), request.call_id)
            return await refreshed(self._agent, answer)
        return None

    async def _wake_hosts(self, causes: Mapping[str, str]) -> None:
        sleepers = sleepers_of(await power_records(self._agent))
        asleep = [host for host in causes if host in sleepers.hosts and host not in sleepers.waking]
        for host in asleep[:WAKES_MAX]:
            await begin_on(self._agent, host, SAVER, causes[host])

    async def step(self) -> None:
        agent, settings = self._agent, await SAVING.get(self._agent)
        expected = bool(settings or await POWER.records(agent))
        if expected or self._expected:
            self._expected = expected
            agent.runtime.deliver(ENVIRONMENTS, ExpectSleepers(self._expected), POWER_SAVER)
        if settings is None or agent.config.agent.witness:
            return
        self.period_s = min(self._longest_s, settings.idle_s / 3)
        lease = SAVING_LEADER.lease(agent.node, LEASE_PERIODS * self._longest_s)
        leads = (await lease.acquire(agent, create="")).ok
        if leads and settings.on:
            await self._decide(settings)
            return
        self._stop_emptying()
        self._peaks = Peaks()
        if leads:
            asleep = sleepers_of(await power_records(agent)).hosts
            await self._wake_hosts(dict.fromkeys(asleep, "power saving was switched off"))

    async def _decide(self, settings: SavingSettings) -> None:
        agent, busy = self._agent, self._emptying is not None and not self._emptying.done()
        # Records first: a host that wakes in between then counts as waking, and not as missing.
        records = await power_records(agent)
        survey = await survey_of(agent)
        if not survey.snapshots:
            return
        policy = await policy_of(agent, settings, survey, records)
        peaks = self._peaks.add(now_s(), policy.loads, settings.idle_s)
        lost = any(host not in records or records[host].state is PowerState.ON for host in survey.lost)
        hosts_min = len((await gather_facts(agent)).duties) if lost else 0
        if wakes := await asyncio.to_thread(policy.wakes, hosts_min):
            self._stop_emptying()
            await self._wake_hosts(wakes)
        elif peaks and not busy and (hosts := [host for host in policy.candidates(peaks) if host in records]):
            facts = await gather_facts(agent)
            if chosen := await asyncio.to_thread(self._choose, policy, peaks, facts, hosts, unix_s()):
                self._emptying = self.spawn(self._put_to_sleep(*chosen, settings))

    def _choose(
        self, policy: Policy, peaks: Mapping[str, Resources], facts: Facts, hosts: list[str], at_s: float
    ) -> tuple[str, Mapping[str, str]] | None:
        """Hosts that failed the safety check go last, and so does this host, which has the load history."""
        self._checked_s = {host: self._checked_s[host] for host in hosts if host in self._checked_s}
        hosts.sort(key=lambda host: (self._checked_s.get(host, 0.0), host == self._agent.node))
        verdicts = (
            (host, policy.verdict(host, peaks, at_s)) for host in hosts if not lasting_reasons(facts, host)
        )
        for host, verdict in islice((each for each in verdicts if not each[1].why), CHECKS_MAX):
            if not reasons_to_stay(facts, host):
                return host, verdict.moves
            self._checked_s[host] = at_s
        return None

    def _stop_emptying(self) -> None:
        if self._emptying:
            self._emptying.cancel()

    async def _put_to_sleep(self, host: str, moves: Mapping[str, str], settings: SavingSettings) -> None:
        """Migrate before the drain, which would be free to use other sites and to overload hosts."""
        try:
            for vm, destination in moves.items():
                await self._migrate(vm, destination)
            if await SAVING.get(self._agent) == settings:
                await begin_off(self._agent, host, SAVER, "the load is low")
        except LucError as error:
            with suppress(Unreachable):
                await POWER.update(self._agent, host, partial(_postponed, error.message))
        else:
            self.wake()

    async def _migrate(self, vm: str, destination: str) -> None:
        move = partial(MoveVm, vm=vm, node=destination)
        as_saver = partial(ForUser, SAVER, automatic=True)
        answer = await call(self._agent, ENVIRONMENTS, move, ACTION_TIMEOUT_S, check=False, envelope=as_saver)
        if error := answer.error or answer.outcomes[0].error:
            raise OperationFailed(f"{vm} did not migrate to {destination}: {error}")


def _postponed(why: str, record: HostPower | None) -> HostPower | None:
    return (
        replace(record, since_s=unix_s(), error=why) if record and record.state is PowerState.ON else record
    )
