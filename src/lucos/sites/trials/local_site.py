"""Carries out the steps of a trial with the operations that a user would call."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from msgspec.structs import replace

from lucos.access.orders import managed
from lucos.api import requests
from lucos.common import clock
from lucos.common.errors import Busy, OperationFailed, Refused
from lucos.control.arguments.ve_files import ve_from
from lucos.control.components import AgentComponents
from lucos.control.context import Caller, Context, Permission, drop_event
from lucos.control.queries.trackers import Emit, survey_of
from lucos.control.table import run_step
from lucos.environments.machine_state import pending_in
from lucos.environments.messages import CheckpointVe, RemoveCheckpoint, RestoreVe, Surveyed
from lucos.environments.name_lookup import find_ve, instances_of, locations
from lucos.environments.protection import keep_protection
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.ves import VES, revision_of
from lucos.environments.vefile.update import checks_of, update_of
from lucos.model import Event, Outcome, VeCheckpoint, VeState, VirtualEnvironment, VmSpec, VmState
from lucos.model.events import EventKind
from lucos.model.ve.changes import DOWNTIME
from lucos.model.ve.update import HealthCheck, Update
from lucos.registry.releases import all_upgraded
from lucos.sites.copies.approval import check_standby
from lucos.sites.trials.protocol import NoWayBack
from lucos.sites.trials.records import Baseline, Phase, Trial
from lucos.volumes.records import VOLUMES

Probe = Callable[[AgentComponents, VmSpec, str, HealthCheck], Awaitable[str]]
"""Runs a check of a VM on a host, and returns its failure or ""."""

FAILED_SHUTDOWN_S = 10.0
"""A guest that has failed its check may hang. It gets this time to flush its data disks."""


class LocalSite:
    """The `Site` of one revision."""

    now_s, unix_s = staticmethod(clock.now_s), staticmethod(clock.unix_s)

    def __init__(self, agent: AgentComponents, probe: Probe) -> None:
        self._agent, self._probe = agent, probe
        self._parsed: VirtualEnvironment | None = None

    async def exists(self, trial: Trial) -> bool:
        return await VES.record(self._agent, trial.ve) is not None

    async def settings(self, trial: Trial) -> Update:
        return update_of(await self._wanted(trial))

    async def prepare(self, trial: Trial) -> Baseline | None:
        context, wanted = self._context(trial), await self._wanted(trial)
        if not await all_upgraded(self._agent):
            raise Refused("a host of this site has release 0.4.0", hint="luc cluster upgrade")
        survey = await self._steady_survey(trial)
        ve = find_ve(survey, trial.ve)
        off = await self._staying_off(trial, survey, ve) if ve else ()
        proposal = await run_step(context, requests.Plan(file=trial.file, keep_stopped=bool(off)))
        if ve is None:
            return None
        # A rollback must not replace the disk of a VM that is protected before and after the change.
        protected = _protected(ve) & _protected(keep_protection(ve, wanted))
        changed = {it.subject for it in proposal.diff} | (_images(ve).keys() - _images(wanted).keys())
        vms = tuple(vm.id for vm in ve.vms if vm.id in changed - protected and not vm.fresh)
        note = f"boot disks before {trial.label}"
        order = partial(CheckpointVe, ve=ve.name, note=note, time_s=self.unix_s(), seal=True)
        await managed(context, partial(order, boot_disks=vms), {ve.name})
        if not (found := [key for key, it in (await self._checkpoints(trial)).items() if it.note == note]):
            raise Busy(f"the checkpoint of {ve.name} was removed")
        return Baseline(*max(found), revision_of(ve), ve.restored, off)

    async def _staying_off(self, trial: Trial, survey: Surveyed, ve: VirtualEnvironment) -> tuple[str, ...]:
        """The stopped VMs. Raises if one of them would get a change that nobody checks."""
        if ve.is_part:
            raise Refused(f"{ve.name} has VMs in other sites", hint="luc migrate brings them back")
        down, checks = _down(survey, ve), checks_of(await self._wanted(trial))
        last = trial.previous
        if last and last.phase is Phase.FAILED and not last.passed:  # this revision may be the repair
            for vm in (vm for vm in down if vm not in ve.off):
                await run_step(self._context(trial), requests.Kill(vm))
            return ()
        for vm in (vm for vm in down if checks.get(vm)):
            raise Refused(f"{vm} does not run, so a change cannot be checked", hint=f"luc start {vm}")
        return tuple(down)

    async def apply(self, trial: Trial) -> str:
        warnings: list[str] = []

        async def keep_warning(event: Event) -> None:
            if event.kind is EventKind.WARNING:
                warnings.append(event.text)

        await self._steady_survey(trial)
        context, keep_stopped = self._context(trial), bool(_off(trial))
        plan = requests.Plan(file=trial.file, keep_stopped=keep_stopped)
        proposal = await run_step(context, plan)
        if any(it.field == DOWNTIME for it in proposal.diff):
            _check_outcomes(await run_step(context, requests.Stop(trial.ve)))
            proposal = await run_step(context, plan)
        change = requests.Apply(
            plan=proposal.plan,
            file=trial.file,
            revision=proposal.revision,
            keep_stopped=keep_stopped,
            reimage=proposal.reimaged,
        )
        _check_outcomes(await run_step(self._context(trial, keep_warning), change))
        for vm in pending_in(await self._steady_survey(trial), trial.ve):
            _check_outcomes(await run_step(context, requests.Stop(vm)))
        await self._start_stopped(trial)
        return "; ".join(warnings[:3])

    async def _start_stopped(self, trial: Trial) -> None:
        ve = await VES.get(self._agent, trial.ve)
        for vm in sorted({*ve.off} - {*_off(trial)}) if ve else ():
            _check_outcomes(await run_step(self._context(trial), requests.Start(vm)))

    async def check(self, trial: Trial) -> str:
        survey = await self._steady_survey(trial)
        here, where = instances_of(survey, trial.ve), locations(survey)
        checks = checks_of(await self._wanted(trial), is_new=trial.baseline is None)
        vms = [vm for vm in checks if vm not in _off(trial)]
        for vm in (vm for vm in vms if vm not in here):
            return f"{vm} does not run"
        probes = (self._probe(self._agent, here[vm].spec, where[vm], it) for vm in vms for it in checks[vm])
        return next(filter(None, await asyncio.gather(*probes)), "")

    async def roll_back(self, trial: Trial, baseline: Baseline) -> None:
        ve = await VES.get(self._agent, trial.ve)
        if ve and revision_of(ve) == baseline.digest:  # nothing has changed
            return
        if ve and (ve.restored != baseline.checkpoint or ve.state is VeState.RESTORING):
            await self._restore(trial, baseline, ve)
            ve = await VES.get(self._agent, trial.ve)
        if ve is None:
            raise _removed(trial)
        if ve.state is VeState.WAITING:
            raise Busy(f"{ve.name} has not started yet", hint="luc events shows why")
        if not trial.passed:  # a bad guest may have powered itself off
            await check_standby(self._context(trial), ve)
            await self._start_stopped(trial)

    async def _restore(self, trial: Trial, baseline: Baseline, ve: VirtualEnvironment) -> None:
        name, number = ve.name, baseline.checkpoint
        if (checkpoint := (await self._checkpoints(trial)).get((number, baseline.checkpoint_time_s))) is None:
            raise NoWayBack(f"checkpoint {number} of {name} was removed")
        if ve.state is VeState.SLEEPING:
            raise Busy(f"a rollback would discard the saved memory of {name}", hint=f"luc resume {name}")
        if added := _protected(await self._wanted(trial)) - _protected(checkpoint.ve):
            await VES.update(self._agent, name, lambda now: now and _unprotected(now, added))
        then = _images(checkpoint.ve)
        same = (vm.id for vm in ve.vms if vm.image in ("", then.get(vm.id)) and not vm.fresh)
        if trial.passed and (in_use := tuple(sorted(checkpoint.disks.keys() & same))):  # maybe for weeks
            removal = partial(RemoveCheckpoint, ve=name, number=number, boot_disks=in_use)
            await managed(self._context(trial), removal, {name})
        shutdown_s = max(vm.shutdown_timeout_s for vm in ve.vms) if trial.passed else FAILED_SHUTDOWN_S
        has_begun = ve.restored == number
        order = partial(RestoreVe, ve=name, number=number, finish_only=has_begun, shutdown_s=shutdown_s)
        _check_outcomes(await managed(self._context(trial), order, {name}))

    async def _steady_survey(self, trial: Trial) -> Surveyed:
        """Raises `Busy` while a guest cannot run, as after a power cut."""
        survey = await survey_of(self._agent)
        ve = find_ve(survey, trial.ve)
        if ve is None and (trial.baseline or trial.phase is Phase.CHECKING):
            raise _removed(trial)
        if ve is None:
            return survey
        if trial.baseline and ve.restored != trial.baseline.restored:
            raise NoWayBack(f"{ve.name} was restored to checkpoint {ve.restored} meanwhile")
        if ve.state in (VeState.RESTORING, VeState.TERMINATED):
            raise Busy(f"{ve.name} is being restored or removed")
        for vm, instance in instances_of(survey, ve.name).items():
            if instance.state is not VmState.RUNNING:
                raise Busy(f"{vm} is paused, suspended, or about to start", hint=f"luc ps {ve.name}")
        down = {*_down(survey, ve)} - {*ve.off}
        for lineage in await VOLUMES.values(self._agent, f"{ve.name}.") if down else ():
            hosts = lineage.current.hosts if lineage.current and lineage.name in down else ()
            for host in (host for host in hosts if host not in survey.snapshots):
                raise Busy(f"{lineage.name} waits for its host {host}")
        return survey

    async def _checkpoints(self, trial: Trial) -> dict[tuple[int, float], VeCheckpoint]:
        """By number and time: a later VE of the same name reuses numbers."""
        found = await CHECKPOINTS.values(self._agent, f"{trial.ve}/")
        return {(it.number, it.time_s): it for it in found if it.boot_only}

    async def _wanted(self, trial: Trial) -> VirtualEnvironment:
        if self._parsed is None:
            self._parsed = await ve_from(self._context(trial), None, trial.file, warn=False, dry_run=True)
        return self._parsed

    def _context(self, trial: Trial, emit: Emit = drop_event) -> Context:
        """Not an automatic caller: a rollback must not wait behind a scheduled backup."""
        return Context(self._agent, Caller(trial.by, 0, frozenset(Permission)), emit)


def _off(trial: Trial) -> tuple[str, ...]:
    return trial.baseline.off if trial.baseline else ()


def _removed(trial: Trial) -> NoWayBack:
    return NoWayBack(f"{trial.ve} was removed, renamed or moved to another site")


def _down(survey: Surveyed, ve: VirtualEnvironment) -> list[str]:
    here = instances_of(survey, ve.name)
    return [vm.id for vm in ve.vms if vm.id not in here]


def _images(ve: VirtualEnvironment) -> dict[str, str]:
    return {vm.id: vm.image for vm in ve.vms}


def _protected(ve: VirtualEnvironment) -> set[str]:
    return {vm.id for vm in ve.vms if vm.protected}


def _unprotected(ve: VirtualEnvironment, vms: set[str]) -> VirtualEnvironment:
    return replace(ve, vms=tuple(replace(vm, protected=False) if vm.id in vms else vm for vm in ve.vms))


def _check_outcomes(outcomes: Iterable[Outcome]) -> None:
    for outcome in outcomes:
        if not outcome.ok:
            raise OperationFailed(f"{outcome.vm}: {outcome.error}")
