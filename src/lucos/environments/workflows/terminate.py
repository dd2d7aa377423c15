"""Stops VMs. A VM counts as stopped when its host has confirmed that, has lost its lease, or was removed."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from lucos.actors import address
from lucos.actors.conversation import together
from lucos.common.errors import ErrorKind, LucError, Refused
from lucos.common.plain import listed
from lucos.environments.context import LOST, TrackerContext, outcome_of
from lucos.environments.durability import volumes_of
from lucos.environments.machine_state import keep_slots
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import find_ve, hidden, instances_of, locations
from lucos.environments.records.ves import Gone, amend
from lucos.model import (
    AnyAction,
    Kill,
    Outcome,
    Shutdown,
    Unpause,
    VeState,
    VirtualEnvironment,
    VmSpec,
    VmState,
)
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.durability import every_s
from lucos.resources import ownership
from lucos.resources.messages import VOLUME_MANAGER
from lucos.volumes.lineage import Volume
from lucos.volumes.messages import CheckVolumes
from lucos.volumes.records import AT_ONCE, read_named
from lucos.volumes.transfers import check, wait_stored

UNCONFIRMED = "unconfirmed"
"""The state in the outcome of a VM that may still run."""
RETRY_S = 1.0
AGAIN = "repeat the command when the registry answers"

Make = Callable[[str, str], AnyAction]


class Doubt(NamedTuple):
    """`why` a VM may still run, and on which `host` if known. `coming`: it is starting or migrating there."""

    why: str
    host: str = ""
    coming: bool = False


def has_ended(outcome: Outcome) -> bool:
    return outcome.ok or outcome.state == LOST


async def may_run(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, vms: Collection[str], ended: str = ""
) -> dict[str, Doubt]:
    """For each of these VMs that no host reports, why it may still be running.

    Revokes leased VMs from hosts with expired leases, and waits for leases that are about to expire. Their
    ownership records get `ended` as the cause.
    """
    where = locations(survey)
    missing = [vm for vm in ve.vms if vm.id in vms and vm.id not in where]
    lineages = await read_named(ctx.calls, [vm.id for vm in missing])
    coming = {vm: node for node, host in survey.snapshots.items() for vm in (*host.incoming, *host.starting)}
    until_s = ctx.world.now_s() + ownership.FREE_S + 2 * RETRY_S

    async def why(vm: VmSpec) -> Doubt | None:
        volume = lineages[vm.id].current if vm.id in lineages else None
        held = volume is not None and volume.state is VolumeState.OPEN
        if vm.id in coming:
            return Doubt(f"it is on its way to {coming[vm.id]}", coming[vm.id], coming=True)
        if vm.id in ve.off and not held:
            return None
        if vm.leased and not (volume and held and not volume.leased):
            return await _revoke(ctx, survey, vm.id, until_s, ended)
        return _may_run_unleased(survey, vm, volume)

    found = await together([partial(why, vm) for vm in missing], AT_ONCE)
    return {vm.id: doubt for vm, doubt in zip(missing, found, strict=True) if doubt}


async def check_ended(
    ctx: TrackerContext,
    survey: Surveyed,
    ve: VirtualEnvironment,
    vms: Collection[str],
    then: str,
    ended: str = "",
) -> None:
    """Raise `Refused` if one of these VMs may run unreported. `then` is the next step, for the hint."""
    for vm, doubt in (await may_run(ctx, survey, ve, vms, ended)).items():
        host = doubt.host or "HOST"
        hint = f"wait until it is back; if it is off permanently: luc host rm {host}, then {then}"
        if doubt.coming:
            hint = f"wait until it is there, then {then}"
        raise Refused(f"{vm}{doubt.why.removeprefix('it')}", hint=hint)


async def _revoke(ctx: TrackerContext, survey: Surveyed, vm: str, until_s: float, ended: str) -> Doubt | None:
    if vm in survey.away:
        if survey.away[vm][1] != VmState.SLEEPING:
            return _hidden(survey, vm)
        await ownership.fence(ctx.world, ctx.calls, [vm])  # its host reads that before it resumes the VM
        return None
    while True:
        try:
            await ownership.free(ctx.calls, vm, ended)
        except Refused as error:
            if ctx.world.now_s() >= until_s:
                host = error.hosts[0] if isinstance(error, ownership.StillOwned) else ""
                return Doubt(f"{error.message.replace(vm, 'it')}, which does not answer", host)
            await ctx.calls.pause(RETRY_S)
        else:
            return None


def _hidden(survey: Surveyed, vm: str) -> Doubt | None:
    if not (why := hidden(survey, vm)):
        return None
    node, state = survey.away.get(vm, ("", VmState.SLEEPING))
    return Doubt(why, survey.silent[0] if state == VmState.SLEEPING else node)


def _may_run_unleased(survey: Surveyed, vm: VmSpec, volume: Volume | None) -> Doubt | None:
    if vm.adopted:
        return _hidden(survey, vm.id)
    if volume is None or volume.state is VolumeState.UNTRACKED:
        hosts = [*survey.lost, *(survey.away[vm.id][:1] if vm.id in survey.away else ())]
    else:
        hosts = [
            host for host in volume.hosts if host not in survey.snapshots and volume.state is VolumeState.OPEN
        ]
    if hosts and (vm.id not in survey.away or survey.away[vm.id][1] == VmState.SLEEPING):
        return Doubt(f"it may run on {' or '.join(hosts)}, which does not answer", hosts[0])
    return _hidden(survey, vm.id)


async def end_vms(
    ctx: TrackerContext,
    survey: Surveyed,
    name: str,
    vms: Collection[str],
    make: Make | None,
    cause: str,
    shutdown_s: float = 0.0,
) -> tuple[Outcome, ...]:
    """Stop VMs of the VE `name` with the action `make`. If None, running VMs shut down; others are killed."""
    ve, where, here = find_ve(survey, name), locations(survey), instances_of(survey, name)
    runs = {vm for vm, instance in here.items() if instance.state is VmState.RUNNING}
    actions = {vm: (make or (Shutdown if vm in runs else Kill))(vm, where[vm]) for vm in vms if vm in where}

    async def unpause(paused: Collection[str]) -> list[str]:
        """A paused guest would not see the power button."""
        views = (view for host in survey.snapshots.values() for view in host.vms if not view.disk_failed)
        able = [vm for view in views if (vm := view.instance.spec.id) in paused] if make is Shutdown else []
        done = await ctx.act({vm: Unpause(vm, where[vm]) for vm in able}, where, cause) if able else {}
        return [vm for vm, answer in done.items() if answer and answer.ok]

    await unpause({vm for vm, it in here.items() if vm in actions and it.state is VmState.PAUSED})
    answers = await ctx.act(actions, where, cause, shutdown_s=shutdown_s)
    # Right after a migration, a host may not report a pause yet.
    if late := await unpause({vm for vm in runs if (it := answers.get(vm)) and it.kind == ErrorKind.REFUSED}):
        answers |= await ctx.act({vm: actions[vm] for vm in late}, where, cause, shutdown_s=shutdown_s)
    doubts = await may_run(ctx, survey, ve, vms) if ve else {}

    def outcome(vm: str) -> Outcome:
        if vm in doubts:
            return Outcome(vm, False, UNCONFIRMED, "", f"{doubts[vm].why}; it ends when its host answers")
        if vm not in where:
            return Outcome(vm, True, VmState.READY) if ve and vm in ve.off else outcome_of(vm, "", None, "")
        done = outcome_of(vm, where[vm], answers[vm], VmState.KILLED if make is Kill else VmState.READY)
        return done if answers[vm] else replace(done, state=UNCONFIRMED)

    return tuple(map(outcome, vms))


async def stop_vms(
    ctx: TrackerContext,
    survey: Surveyed,
    ve: VirtualEnvironment,
    vms: Collection[str],
    make: Make | None,
    cause: str,
    shutdown_s: float = 0.0,
) -> tuple[Outcome, ...]:
    """End VMs, and record them as off. The caller has the VE's lock, and has recorded the goal."""
    outcomes = await end_vms(ctx, survey, ve.name, vms, make, cause, shutdown_s)
    if ended := {outcome.vm for outcome in outcomes if has_ended(outcome)}:
        with suppress(Gone):
            await amend(
                ctx.calls,
                ve.name,
                lambda now: _off(ctx, ended, keep_slots(survey, now)),
                f"{ve.name}: done on its hosts, but ",
                AGAIN,
            )
    saved_often = {vm.id: vm for vm in ve.vms if every_s(vm.durability)}
    for outcome in (each for each in outcomes if each.ok and each.node and each.vm in saved_often):
        names = tuple(volumes_of([saved_often[outcome.vm]]))
        ctx.world.send(address(outcome.node, VOLUME_MANAGER), CheckVolumes(0, names, store=names))
    fresh, note = {vm.id for vm in ve.vms if vm.fresh}, 'its disk is deleted, as its file says disk = "fresh"'
    return tuple(
        replace(o, note=f"{o.note}; {note}".removeprefix("; ")) if o.ok and o.vm in fresh else o
        for o in outcomes
    )


def _off(ctx: TrackerContext, ended: set[str], ve: VirtualEnvironment) -> VirtualEnvironment:
    """Mark VMs as off in the record. When the last one is off, the VE is stopped."""
    off = tuple(vm.id for vm in ve.vms if vm.id in ended or vm.id in ve.off)
    ve = replace(ve, off=off, stopping=tuple(vm for vm in ve.stopping if vm not in ended))
    if (
        len(off) < len(ve.vms)
        or ve.state is VeState.TERMINATED
        or (ve.state is VeState.STOPPED and ve.settled)
    ):
        return ve
    why = "after stop" if ve.state is VeState.STOPPED else "its last VM was stopped"
    ctx.world.emit(EventKind.VE_STOPPED, ve.name, why)
    return replace(ve, state=VeState.STOPPED, settled=True, sleep=0)


def _kept_volumes(vms: Collection[VmSpec]) -> dict[str, str]:
    """The volumes that outlast these VMs, each with its VM."""
    return {name: vm.id for vm in vms for name in volumes_of([vm]) if name != vm.id or not vm.fresh}


async def disk_locations(ctx: TrackerContext, vms: Collection[VmSpec]) -> dict[str, str]:
    """Have the hosts record these VMs as stopped. Returns, by VM, a note on disks that are not uploaded."""
    owners, hosts = _kept_volumes(vms), dict[str, list[str]]()
    with suppress(LucError):  # the VMs are off all the same
        lineages = await read_named(ctx.calls, owners)
        await check(ctx.calls, lineages.values(), ctx.gone)
        for name, lineage in lineages.items():
            hosts.setdefault(owners[name], []).extend(lineage.current.hosts[-1:] if lineage.current else ())
    return {
        vm: f"its {'disks stay' if len(mine) > 1 else 'disk stays'} on {listed(sorted({*mine}))}"
        for vm, mine in hosts.items()
        if mine
    }


async def unstored(ctx: TrackerContext, vms: Collection[VmSpec]) -> dict[str, str]:
    """Upload the volumes of stopped VMs to the store. Returns, by VM, why an upload failed."""
    owners = _kept_volumes(vms)

    def tell(name: str, progress: str) -> None:
        ctx.progress(owners[name], progress)

    obstacles = await wait_stored(ctx.calls, owners, tell, ctx.gone)
    return {
        owners[name]: f"{each.text}; {listed(each.hosts)} stores it as soon as it can"
        for name, each in obstacles.items()
    }
