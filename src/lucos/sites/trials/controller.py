"""Runs the trials of this site. The host with the lease of a trial's record takes its steps."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from lucos.common.errors import Unreachable
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.model.events import EventKind
from lucos.registry.renewal import renewing
from lucos.sites.trials.local_site import LocalSite, Probe
from lucos.sites.trials.protocol import Steps
from lucos.sites.trials.records import TRIALS, Trial

LEASE_S = 20.0


class Trials(Controller):
    name = "trials"
    period_s = 5.0

    def __init__(self, agent: AgentComponents, probe: Probe) -> None:
        super().__init__()
        self._agent, self._probe = agent, probe
        self._tasks: dict[str, asyncio.Task[None]] = {}

    @property
    def enabled(self) -> bool:
        return self._agent.sites.federated

    async def step(self) -> None:
        self._tasks = {ve: task for ve, task in self._tasks.items() if not task.done()}
        for record in await TRIALS.records(self._agent):
            trial = TRIALS.value(record)
            if not (trial.has_ended or trial.ve in self._tasks) and record.holder in ("", self._agent.node):
                self._tasks[trial.ve] = self.spawn(self._run(trial.ve, trial.revision))

    async def _run(self, ve: str, revision: str) -> None:
        agent = self._agent
        lease, steps = TRIALS.lease(agent.node, LEASE_S, ve), Steps(LocalSite(agent, self._probe))
        with suppress(Unreachable):
            async with renewing(agent, lease):
                while (await lease.acquire(agent)).ok:
                    trial = await TRIALS.get(agent, ve)
                    if trial is None or trial.revision != revision or trial.has_ended:
                        return
                    after, pause_s = await steps.take(trial)
                    if after != trial:
                        await self._record(trial, after)
                    await asyncio.sleep(pause_s)

    async def _record(self, before: Trial, after: Trial) -> None:
        """A request that has changed the record during the step wins."""
        recorded = await TRIALS.update(self._agent, before.ve, lambda now: after if now == before else now)
        if recorded == after:
            text = ": ".join(filter(None, (after.label, after.phase, after.reason)))
            kind = EventKind.VE_UPDATE_FAILED if after.has_failed else EventKind.VE_UPDATE
            self._agent.runtime.emit(kind, after.ve, text, {})
