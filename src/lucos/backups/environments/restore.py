"""Creates a VE from restored disks, and deletes such a VE after a boot test.

Until all volumes have their data, the VE's recorded goal is removal. So if this host fails, the reconciler
removes the VE, and no VM ever starts with only some of its disks.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.actors import Reminder
from lucos.actors.conversation import together
from lucos.backups.environments.contents import kept_volumes
from lucos.common.errors import AlreadyExists, LucError, OperationFailed, Refused, UnknownObject
from lucos.common.plain import counted
from lucos.environments.addresses.lans import with_lans
from lucos.environments.addresses.ve_networks import check_range, give_addresses, keep_network
from lucos.environments.cluster_rules.followers import renewed
from lucos.environments.context import Luc
from lucos.environments.machine_state import with_boards
from lucos.environments.messages import ManageVms, Surveyed, SwitchVe
from lucos.environments.name_lookup import check_placeable, find_ve
from lucos.environments.placement import solution_of, with_rules
from lucos.environments.records import disk_claims
from lucos.environments.records.disk_claims import DISKS, read_disks, undone
from lucos.environments.records.ves import create, overwrite, read
from lucos.environments.workflows.disks.trash import delete_volumes
from lucos.environments.workflows.power import manage
from lucos.environments.workflows.remove import retire
from lucos.environments.workflows.start import reserve, undo
from lucos.environments.workflows.suspend_resume import switch
from lucos.model import DataDisk, Outcome, VeState, VirtualEnvironment, VmState
from lucos.model.events import EventKind
from lucos.model.vm.data_disk import OF_DISK
from lucos.volumes.lineage import Lineage, Why, said
from lucos.volumes.records import AT_ONCE, change, finish_tasks, look_up, read_named

_AS_COPY = "--as NAME restores a copy beside it"


class CheckNewVe(Reminder, frozen=True):
    """Whether `CreateVe` could make this VE now; answered by `Managed`."""

    call_id: int
    ve: VirtualEnvironment


class CreateVe(Reminder, frozen=True):
    """Create and start a VE with volumes based on `sources` (`IMAGE@N`); answered by `Managed`."""

    call_id: int
    ve: VirtualEnvironment
    sources: dict[str, str]


class DiscardVe(Reminder, frozen=True):
    """Delete a VE and its disks permanently, bypassing the trash; answered by `Managed`."""

    call_id: int
    ve: str


async def check_new_ve(luc: Luc, request: CheckNewVe) -> tuple[Outcome, ...]:
    await _checked(luc, await luc.survey(), request.ve)
    return ()


async def _checked(luc: Luc, survey: Surveyed, ve: VirtualEnvironment) -> VirtualEnvironment:
    """The VE with its rules resolved. Raises on a name or address conflict, or if it cannot be placed."""
    if find_ve(survey, ve.name):
        hint = f"{_AS_COPY}; or luc rm {ve.name} first, which moves its disks to the trash"
        raise AlreadyExists(f"a VE called {ve.name} exists already", hint=hint)
    await _check_names(luc, ve)
    ve = await renewed(luc, with_rules(ve))
    try:
        with_lans(survey, ve)
        await check_range(luc, survey, ve)
    except Refused as error:
        raise Refused(error.message, hint=f"{_AS_COPY}, and --no-network one that is cut off") from None
    try:
        check_placeable(survey, ve)
        if ve.on:
            solution_of(
                *await luc.placer.start(survey, replace(ve, vms=ve.on)), f"{ve.name} cannot be placed"
            )
    except (UnknownObject, Refused) as error:
        rules = ve.constraints or any(vm.near_to for vm in ve.vms)
        ways = ["--no-rules leaves its rules out"] * bool(rules)
        ways += ["--no-network leaves its LANs out"] * any(vm.lan_names for vm in ve.vms)
        error.hint = "; ".join(filter(None, (error.hint, *ways)))
        raise
    return ve


async def _check_names(luc: Luc, ve: VirtualEnvironment) -> None:
    known = await read_disks(luc)
    for disk in (disk for vm in ve.vms for disk in vm.disks if disk.name in known):
        raise _taken(disk)
    names = kept_volumes(ve)
    lineages, images = await read_named(luc.calls, names), (await look_up(luc.calls, names)).images
    for name in names:
        if name in lineages and lineages[name].busy:
            lineages[name] = await finish_tasks(luc.calls, lineages[name])
            images |= (await look_up(luc.calls, [name])).images
        if images[name].version or (name in lineages and lineages[name].current):
            hint = f"{_AS_COPY}; luc disk ls shows that disk, and luc disk rm moves it to the trash"
            raise AlreadyExists(f"{said(name)} is left from before", hint=hint)


def _taken(disk: DataDisk) -> AlreadyExists:
    hint = f"{_AS_COPY}; or luc disk rm {disk.name} first, which moves it to the trash"
    return AlreadyExists(f"there is a disk {disk.name} already", hint=hint)


async def create_ve(luc: Luc, request: CreateVe) -> tuple[Outcome, ...]:
    survey = await luc.survey()
    ve = await _checked(luc, survey, request.ve)
    ve = replace(ve, life=luc.calls.number(), owner=ve.owner or luc.user)
    has_addresses = any(vm.interface for vm in ve.vms)
    ve = await (keep_network if has_addresses else give_addresses)(luc, survey, ve)
    ve, on = with_boards(survey, ve, ve.life), tuple(vm.id for vm in ve.on)
    stopped = replace(ve, state=VeState.STOPPED, off=tuple(vm.id for vm in ve.vms))
    await create(luc.calls, replace(stopped, state=VeState.TERMINATED, settled=False))
    luc.world.emit(EventKind.VE_SUBMITTED, ve.name, f"{counted(len(ve.vms), 'VM')} from a backup")
    async with luc.lock(ve.name):
        disks: list[str] = []
        try:
            await _fill(luc, stopped, request, disks)
        except LucError as error:
            await undo(luc, ve.name, {}, error.message, [vm.id for vm in ve.vms])
            with suppress(LucError):  # they then stay busy, and luc disk rm removes them
                await _remove_disks(luc, disks)
            raise
    try:
        started = await switch(luc, SwitchVe(0, ve.name, "start", on)) if on else ()
    except LucError as error:
        why = f"{ve.name} is restored, but does not run: {error.message}"
        raise OperationFailed(why, hint=f"luc start {ve.name} tries again") from None
    return (*started, *(Outcome(vm, True, VmState.READY, note="it was stopped") for vm in ve.off))


async def _fill(luc: Luc, ve: VirtualEnvironment, request: CreateVe, made: list[str]) -> None:
    """Create the VE's volumes and store its record. Adds new data disks to `made`, even on failure."""
    for disk in (disk for vm in ve.vms for disk in vm.disks):
        # The serial override applies only to this VM, so keep it out of the disk's record.
        if not await disk_claims.create(luc, replace(disk, serial=""), "create", ve.tags or (), ve.owner):
            raise _taken(disk)
        made.append(disk.name)

    async def one(name: str, source: str) -> None:
        step = partial(Lineage.revert, source=source, why=Why.ORPHAN)
        await finish_tasks(luc.calls, await change(luc.calls, name, step))

    await together([partial(one, *each) for each in request.sources.items()], AT_ONCE)
    for name in made:
        await DISKS.update(luc.calls, name, undone)
    await reserve(luc, ve)
    await overwrite(luc.calls, ve)


async def _remove_disks(luc: Luc, names: Collection[str]) -> None:
    for name in names:
        await disk_claims.mark_busy(luc, name, "rm")
        await retire(luc, [name + OF_DISK], Why.RM)
        await DISKS.update(luc.calls, name, lambda _: None)


async def discard_ve(luc: Luc, request: DiscardVe) -> tuple[Outcome, ...]:
    if (ve := await read(luc.calls, request.ve)) is None:
        return ()
    # Only the disks that came from the backup have a serial. Somebody may have attached another.
    disks = [disk for vm in ve.vms for disk in vm.disks if disk.serial]
    lineages = await read_named(luc.calls, [*(vm.id for vm in ve.vms), *(disk.kept for disk in disks)])
    for outcome in await manage(luc, ManageVms(0, "remove", ve.name)):
        if not outcome.ok:
            raise OperationFailed(f"{outcome.vm} was not deleted: {outcome.error}")
    await _remove_disks(luc, [disk.name for disk in disks])
    await delete_volumes(luc, {name: [each.current.id] for name, each in lineages.items() if each.current})
    return ()
