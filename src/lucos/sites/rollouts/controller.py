"""Brings a site in line with the rollouts. A step never waits for another site."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from math import inf

import msgspec
from msgspec.structs import replace

from lucos.api.rollouts import SiteState
from lucos.cluster.etcd.member import authority_key
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import Busy, InputError, LucError, Unreachable
from lucos.common.plain import one_line
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.environments.records.ves import VES
from lucos.environments.vefile.each_site import Template
from lucos.model.vefile import VeFile
from lucos.model.vm.durability import standby_of
from lucos.registry.table import Tables
from lucos.sites.copies.distribution import ensure
from lucos.sites.copies.records import PROTECTED
from lucos.sites.rollouts import peers, standby
from lucos.sites.rollouts.copies import file_for, read_copy
from lucos.sites.rollouts.decision import Action, Copy, Decision, Supply, decide, has_passed, kept, trial_id
from lucos.sites.rollouts.evidence import evidence_of, is_needed, learn, own_result
from lucos.sites.rollouts.records import (
    EVIDENCE,
    REASON_CHARS_MAX,
    ROLLOUT_FILES,
    ROLLOUT_LEASE,
    ROLLOUT_REPORTS,
    ROLLOUTS,
    SIGHTINGS,
    Evidence,
    Report,
    Revision,
    Rollout,
)
from lucos.sites.rollouts.watch import RETRY_S, Watch
from lucos.sites.rollouts.waves import queue_of
from lucos.sites.shared.tags import site_tags
from lucos.sites.trials import records as trials

IDLE_S, WAITING_S, APPLYING_S = 10.0, 3.0, 1.0
LEASE_S = 30.0
STANDBY_RETRY_S = 60.0
PRUNE_S = 3600.0
"""Also how long a file is kept before a record names it."""
_PERIODS_S = {
    SiteState.APPLYING: APPLYING_S,
    **dict.fromkeys((SiteState.FETCHING, SiteState.WAITING, SiteState.SCHEDULED), WAITING_S),
}


class RolloutController(Controller):
    """Every host answers other sites. Of the hosts with the CA key, the lease holder acts."""

    name = "site-rollouts"
    period_s = IDLE_S

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent = agent
        self._watches: dict[str, Watch] = {}  # by version
        self._files: dict[str, VeFile | LucError] = {}  # by revision id
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._approved: dict[str, str] = {}  # by rollout id, the revision that its standby copy has
        self._pruned: object = None
        self._renew_s = -inf

    def start(self) -> None:
        super().start()
        peers.serve(self._agent, self.wake)
        self._agent.sites.answer(standby.HOLD, standby.Hold, partial(standby.hold_copy, self._agent))

    @property
    def enabled(self) -> bool:
        return self._agent.sites.federated and authority_key(self._agent.config).exists()

    def once(self, key: str, work: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
        """Start `work` unless it is under way."""

        async def run() -> None:
            try:
                with suppress(Unreachable):
                    await work()
                    self.wake()
            finally:
                del self._tasks[key]

        if key not in self._tasks:
            self._tasks[key] = self.spawn(run())
        return self._tasks[key]

    async def step(self) -> None:
        self.period_s = IDLE_S
        rollouts = (await ROLLOUTS.read(self._agent)).values()
        if rollouts and await self._has_lease():
            tags = await site_tags(self._agent)
            for rollout in rollouts:
                watch = self._watches.setdefault(rollout.version, Watch(self._agent, rollout))
                watch.queue = queue_of(rollout, tags)
                await self._follow(rollout, watch)
        if (state := ([it.version for it in rollouts], now_s() // PRUNE_S)) != self._pruned:
            self._forget(rollouts)
            await _prune(self._agent)
            self._pruned = state

    async def _has_lease(self) -> bool:
        if (start_s := now_s()) >= self._renew_s:
            lease = ROLLOUT_LEASE.lease(self._agent.node, LEASE_S)
            if not (await lease.acquire(self._agent, create="")).ok:
                return False
            self._renew_s = start_s + lease.renewal_s
        return True

    async def _follow(self, rollout: Rollout, watch: Watch) -> None:
        agent, site = self._agent, self._agent.sites.name
        evidence = await evidence_of(agent, rollout)
        for revision in rollout.revisions if site in watch.holders else ():
            if not isinstance(self._files.get(revision.id), VeFile | InputError):
                self.once(f"file {revision.id}", partial(self._fetch, watch, revision))
        if site in watch.queue:
            report = await self._converge(rollout, watch, evidence)
            self.period_s = min(self.period_s, _PERIODS_S.get(report.state, IDLE_S))
            failure = report.reason if report.state is SiteState.FAILED else ""
            if (failure or report.tested) and is_needed(rollout, evidence, site, failure):
                evidence = await learn(agent, rollout, own_result(agent, rollout, failure))
        elif await ROLLOUT_REPORTS.get(agent, rollout.id):
            await trials.withdraw(agent, rollout.name)
            copy = await read_copy(agent, rollout.name, rollout.id)
            reason = kept(rollout.name, site) if copy.source and not copy.is_namesake else ""
            await self._report(rollout, copy, Decision(SiteState.LEFT, reason))
        if watch.has_news(evidence):
            self.once(f"tell {rollout.version}", partial(watch.tell, evidence))

    async def _converge(self, rollout: Rollout, watch: Watch, evidence: Evidence) -> Report:
        agent, turn = self._agent, watch.turn(evidence)
        copy = await read_copy(agent, rollout.name, rollout.id)
        decision = decide(rollout, copy, await self._supply(rollout.current), turn)
        report = await self._report(rollout, copy, decision, is_stuck=decision.needs_turn and turn.is_stuck)
        watch.set_ready(decision.needs_turn and decision.state is not SiteState.FETCHING)
        if decision.needs_turn and watch.is_poll_due(evidence):
            self.once(f"poll {rollout.version}", watch.poll)
        match decision.action:
            case Action.SUBMIT:
                await self._submit(rollout, rollout.current)
            case Action.SUBMIT_PREVIOUS if rollout.previous:
                await self._submit(rollout, rollout.previous)
            case Action.UNDO if copy.trial:
                await trials.undo(agent, rollout.name, copy.trial.revision)
            case _ if copy.trial and copy.trial.is_waiting:
                await trials.withdraw(agent, rollout.name)
        for revision in () if copy.trial and copy.trial.is_active else rollout.revisions:
            if isinstance(file := self._files.get(revision.id), VeFile) and copy.has_settings_of(file.text):
                await self._keep_standby(rollout, revision)
                break
        return report

    async def _keep_standby(self, rollout: Rollout, revision: Revision) -> None:
        name = rollout.name

        async def request() -> None:
            try:
                await standby.request_copy(self._agent, name, revision, site)
                self._approved[rollout.id] = revision.id
            except LucError:  # the alert `standby` reports a missing copy
                await asyncio.sleep(STANDBY_RETRY_S)

        if (ve := await VES.get(self._agent, name)) and (site := standby_of(ve.reliability.standby).site):
            record = await PROTECTED.get(self._agent, f"{name}/{site}")
            if not (record and (record.superseded or self._approved.get(rollout.id) == revision.id)):
                self.once(f"standby {name}", request)

    async def _submit(self, rollout: Rollout, revision: Revision) -> None:
        file = self._files.get(revision.id)
        if isinstance(file, VeFile) and not (await self._supply(revision)).lacking:
            await trials.submit(self._agent, rollout.name, trial_id(rollout, revision), file, rollout.by)
        else:
            await trials.withdraw(self._agent, rollout.name)

    async def _report(
        self, rollout: Rollout, copy: Copy, decision: Decision, is_stuck: bool = False
    ) -> Report:
        old, is_done = copy.report, decision.state is SiteState.DONE
        passed = next((it for it in rollout.revisions if has_passed(rollout, it, copy.trial)), None)
        runs = rollout.current if is_done else passed
        report = Report(
            rollout.attempt,
            decision.state,
            one_line(decision.reason)[:REASON_CHARS_MAX],
            runs.number if runs else old.revision,
            runs.id if runs else old.revision_id,
            is_done and passed is rollout.current,
            is_stuck,
            old.since_s,
        )
        if (report.attempt, report.state) != (old.attempt, old.state):
            report = replace(report, since_s=unix_s())
        if report != old:
            await ROLLOUT_REPORTS.update(self._agent, rollout.id, lambda _: report)
        return report

    async def _supply(self, revision: Revision) -> Supply:
        if (file := self._files.get(revision.id)) is None:
            return Supply(lacking="fetching the file")
        if isinstance(file, LucError):
            return Supply(lacking=f"{file.message}; {file.hint}", is_fault=True)
        try:
            for pin in revision.pins.values():
                if pin.image in file.text:
                    await ensure(self._agent, pin)
        except LucError as error:
            return Supply(file.text, error.message, not isinstance(error, Busy))
        return Supply(file.text)

    async def _fetch(self, watch: Watch, revision: Revision) -> None:
        try:
            content = await peers.fetch_file(self._agent, revision, watch.holders)
            template = Template(msgspec.json.decode(content, type=VeFile))
            file = file_for(template, watch.rollout.id, self._agent.sites.name, revision.pins)
        except LucError as error:
            self._files[revision.id] = error
            await asyncio.sleep(RETRY_S)
        else:
            self._files[revision.id] = file

    def _forget(self, rollouts: Collection[Rollout]) -> None:
        live = {key for it in rollouts for key in (it.version, *(revision.id for revision in it.revisions))}
        self._watches = {key: it for key, it in self._watches.items() if key in live}
        self._files = {key: it for key, it in self._files.items() if key in live}
        self._approved = {it.id: self._approved.get(it.id, "") for it in rollouts}


async def _prune(agent: AgentComponents) -> None:
    """Delete what no rollout names. Records are read first, so those of a new rollout stay. VEs stay."""
    tables: Tables = (ROLLOUT_REPORTS, SIGHTINGS, EVIDENCE)
    records = {table: await table.records(agent) for table in tables}
    files, tried = await ROLLOUT_FILES.records(agent), await trials.TRIALS.records(agent)
    rollouts = (await ROLLOUTS.read(agent)).values()
    live = {key for it in rollouts for key in (it.id, it.attempt, *(each.digest for each in it.revisions))}
    for record in tried:
        trial = trials.TRIALS.value(record)
        of_rollout, slash, _ = trial.revision.partition("/")
        if slash and of_rollout not in live and not trial.is_active:
            await trials.TRIALS.put(
                agent, trial.ve, trial.previous if trial.is_waiting else None, record.version
            )
    records[ROLLOUT_FILES] = tuple(
        it for it in files if ROLLOUT_FILES.value(it).stored_s < unix_s() - PRUNE_S
    )
    for table, found in records.items():
        for record in found:
            if table.name(record.key) not in live:
                await table.put(agent, table.name(record.key), None, record.version)
