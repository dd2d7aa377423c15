"""Creates a VE from restored disks, and deletes such a VE after a boot test.

Until all volumes have their data, the VE's recorded goal is removal. So if this host fails, the reconciler
removes the VE, and no VM ever starts with only some of its disks.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from functools import partial
from math import inf

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors import Ask, Reminder, address
from lucos.actors.conversation import together
from lucos.actors.disks import CloneDisk, CreateDisks
from lucos.actors.performed import Performed
from lucos.common.errors import AlreadyExists, LucError, OperationFailed, Refused, UnknownObject
from lucos.common.plain import counted
from lucos.environments.addresses.lans import with_lans
from lucos.environments.addresses.ve_networks import check_range, give_addresses, keep_network
from lucos.environments.backups.contents import kept_volumes
from lucos.environments.cluster_rules.followers import renewed
from lucos.environments.context import TrackerContext
from lucos.environments.durability import volumes_of, with_durability
from lucos.environments.machine_state import with_boards
from lucos.environments.messages import Managed, ManageVms, Surveyed, SwitchVe
from lucos.environments.name_lookup import check_placeable, find_ve, resolve_ve
from lucos.environments.placement import solution_of, with_rules
from lucos.environments.protection import check_unprotected
from lucos.environments.records import disk_claims
from lucos.environments.records.disk_claims import read_disks, undone
from lucos.environments.records.spans import check_rollback
from lucos.environments.records.ves import VES, create, overwrite
from lucos.environments.workflows.disks.trash import delete_volumes
from lucos.environments.workflows.power import manage
from lucos.environments.workflows.remove import retire
from lucos.environments.workflows.start import reserve, undo
from lucos.environments.workflows.suspend_resume import switch
from lucos.model import DataDisk, Outcome, VeState, VirtualEnvironment, VmSpec, VmState
from lucos.model.events import EventKind
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.durability import REPLICATED
from lucos.model.vm.volume import EMPTY_SEAL_VERSION, seal_image, seal_of
from lucos.resources.messages import VOLUME_MANAGER
from lucos.volumes.clones import clone_volume
from lucos.volumes.lineage import Lineage, Why, display_name
from lucos.volumes.records import AT_ONCE, DISKS, STORE_S, change, finish_tasks, look_up, read_named
from lucos.volumes.seals import find_seals
from lucos.volumes.transfers import held_disks, notify

_AS_COPY = "--as NAME restores a copy beside it"


class _NetworkRefused(Refused):
    """The VE cannot have its addresses or LANs."""


class CheckNewVe(Reminder, Ask[Managed], frozen=True):
    """Whether `CreateVe` could make this VE now."""

    ve: VirtualEnvironment
    clone_of: str = ""
    in_place: bool = False


class CreateVe(Reminder, Ask[Managed], frozen=True):
    """Create and start a VE with volumes based on `sources` (`IMAGE@N`, or a seal on a host).

    Its stopped VMs get their disks at once if they have `hosts`. Without `start`, all stay stopped.
    `in_place`: the VE exists, and has more VMs than this part. Only the part's volumes are replaced.
    """

    ve: VirtualEnvironment
    sources: dict[str, str]
    clone_of: str = ""
    hosts: dict[str, str] = {}
    start: bool = True
    in_place: bool = False


class DiscardVe(Reminder, Ask[Managed], frozen=True):
    """Delete a VE and its disks permanently, bypassing the trash."""

    ve: str


async def check_new_ve(ctx: TrackerContext, request: CheckNewVe) -> tuple[Outcome, ...]:
    if request.in_place:
        await _stopped_vms(ctx, request.ve)
    else:
        await _checked_request(ctx, await ctx.survey(), request)
    return ()


async def _stopped_vms(ctx: TrackerContext, backup: VirtualEnvironment) -> list[VmSpec]:
    """The present specs of the VMs in a part's backup."""
    now = resolve_ve(await ctx.survey(backup.name), backup.name)
    vms = [vm for vm in now.vms if any(vm.id == it.id for it in backup.vms)]
    for name in sorted({*volumes_of(backup.vms)} - {*volumes_of(vms)}):
        hint = f"luc apply adds its VM to this site, and luc migrate brings it here; {_AS_COPY}"
        raise Refused(f"{now.name} exists, and its VMs in this site lack {display_name(name)}", hint=hint)
    for vm in (vm for vm in vms if vm.id not in now.off):
        hint = f"after luc stop {vm.id}, the restore moves its disks to the trash; {_AS_COPY}"
        raise Refused(f"{vm.id} exists, and is not stopped", hint=hint)
    check_unprotected(now, [vm.id for vm in vms], "be restored")
    await check_rollback(ctx.calls, now, now)
    return vms


async def _replace_volumes(ctx: TrackerContext, request: CreateVe) -> tuple[Outcome, ...]:
    """The VMs stay stopped, so none starts with only some of its disks."""
    async with ctx.lock(request.ve.name):
        vms = await _stopped_vms(ctx, request.ve)
        held = await held_disks(ctx.calls, (await read_named(ctx.calls, request.sources)).values(), ctx.gone)
        revert = partial(Lineage.revert, why=Why.REPLACED, held=held)
        steps = {name: partial(revert, source=source) for name, source in request.sources.items()}
        for lineage in await together([partial(change, ctx.calls, *it) for it in steps.items()], AT_ONCE):
            notify(ctx.world, await finish_tasks(ctx.calls, lineage))
        placed = [vm for vm in vms if vm.id in request.hosts]
        failures = {vm.id: await _create_disks(ctx, vm, request.hosts[vm.id]) for vm in placed}
    note = "its former disks are in the trash"
    return tuple(Outcome(vm.id, True, VmState.READY, note=note + failures.get(vm.id, "")) for vm in vms)


async def _checked_request(
    ctx: TrackerContext, survey: Surveyed, request: CheckNewVe | CreateVe
) -> VirtualEnvironment:
    try:
        return await _checked(ctx, survey, request.ve)
    except (AlreadyExists, Refused, UnknownObject) as error:
        if request.clone_of and isinstance(error, AlreadyExists):
            error.hint = "choose another name"
        elif request.clone_of:
            in_use = isinstance(error, _NetworkRefused)
            error.hint = "choose another address" if in_use else "--no-start makes a stopped clone"
        raise


async def _checked(ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment) -> VirtualEnvironment:
    """The VE with its rules resolved. Raises on a name or address conflict, or if it cannot be placed."""
    if find_ve(survey, ve.name):
        hint = f"{_AS_COPY}; or luc rm {ve.name} first, which moves its disks to the trash"
        raise AlreadyExists(f"a VE called {ve.name} exists already", hint=hint)
    await _check_names(ctx, ve)
    ve = await renewed(ctx, with_durability(survey, with_rules(ve)))
    try:
        with_lans(survey, ve)
        await check_range(ctx, survey, ve)
    except Refused as error:
        raise _NetworkRefused(
            error.message, hint=f"{_AS_COPY}, and --no-network one that is cut off"
        ) from None
    try:
        check_placeable(survey, ve)
        if ve.on:
            solution_of(
                *await ctx.placer.start(survey, replace(ve, vms=ve.on)), f"{ve.name} cannot be placed"
            )
    except (UnknownObject, Refused) as error:
        rules = ve.constraints or any(vm.near_to for vm in ve.vms)
        ways = ["--no-rules leaves its rules out"] if rules else []
        if any(vm.pools for vm in ve.vms):
            ways.append("--no-rules uses the default pool")
        if any(vm.lan_names for vm in ve.vms):
            ways.append("--no-network leaves its LANs out")
        error.hint = "; ".join(filter(None, (error.hint, *ways)))
        raise
    return ve


async def _check_names(ctx: TrackerContext, ve: VirtualEnvironment) -> None:
    known = await read_disks(ctx)
    for disk in (disk for vm in ve.vms for disk in vm.disks if disk.name in known):
        raise _taken(disk)
    names = kept_volumes(ve)
    lineages, images = await read_named(ctx.calls, names), (await look_up(ctx.calls, names)).images
    for name in names:
        if name in lineages and lineages[name].busy:
            lineages[name] = await finish_tasks(ctx.calls, lineages[name])
            images |= (await look_up(ctx.calls, [name])).images
        if images[name].version or (name in lineages and lineages[name].current):
            hint = f"{_AS_COPY}; luc disk ls shows that disk, and luc disk rm moves it to the trash"
            raise AlreadyExists(f"{display_name(name)} is left from before", hint=hint)


def _taken(disk: DataDisk) -> AlreadyExists:
    hint = f"{_AS_COPY}; or luc disk rm {disk.name} first, which moves it to the trash"
    return AlreadyExists(f"there is a disk {disk.name} already", hint=hint)


async def create_ve(ctx: TrackerContext, request: CreateVe) -> tuple[Outcome, ...]:
    if request.in_place:
        return await _replace_volumes(ctx, request)
    survey = await ctx.survey()
    ve = await _checked_request(ctx, survey, request)
    ve = replace(ve, life=ctx.calls.number(), owner=ve.owner or ctx.owner)
    if not (request.clone_of and ve.span):  # a part of a clone has the addresses of the whole clone
        has_addresses = any(vm.interface for vm in ve.vms)
        ve = await (keep_network if has_addresses else give_addresses)(ctx, survey, ve)
        ve = with_boards(survey, replace(ve, span=UNSET), ve.life)
    on = tuple(vm.id for vm in ve.on if request.start)
    stopped = replace(ve, state=VeState.STOPPED, off=tuple(vm.id for vm in ve.vms))
    await create(ctx.calls, replace(stopped, state=VeState.TERMINATED, settled=False))
    ctx.world.emit(
        EventKind.VE_SUBMITTED, ve.name, f"{counted(len(ve.vms), 'VM')} from {request.clone_of or 'a backup'}"
    )
    async with ctx.lock(ve.name, patience_s=inf):
        disks: list[str] = []
        try:
            await _fill(ctx, stopped, request, disks)
        except LucError as error:
            await undo(ctx, ve.name, {}, error.message, [vm.id for vm in ve.vms])
            with suppress(LucError):  # they then stay busy, and luc disk rm removes them
                await _remove_disks(ctx, disks)
            raise
        placed = [vm for vm in ve.vms if vm.id not in on and vm.id in request.hosts]
        failures = {vm.id: await _create_disks(ctx, vm, request.hosts[vm.id]) for vm in placed}
    if not request.start and any(failures.values()):
        raise OperationFailed(f"{ve.name} does not run{''.join(failures.values())}")
    try:
        started = await switch(ctx, SwitchVe(0, ve.name, "start", on)) if on else ()
    except LucError as error:
        why = (
            f"{ve.name} is {'cloned' if request.clone_of else 'restored'}, but does not run: {error.message}"
        )
        raise OperationFailed(why, hint=f"luc start {ve.name} tries again") from None
    note = "" if request.clone_of else "it was stopped"
    return (*started, *(Outcome(vm, True, VmState.READY, note=note + failures.get(vm, "")) for vm in ve.off))


async def _create_disks(ctx: TrackerContext, vm: VmSpec, host: str) -> str:
    """Returns a suffix for the VM's note, which is empty on success."""
    order = partial(CreateDisks, spec=vm)
    answer: Performed | None = await ctx.calls.reply(address(host, VOLUME_MANAGER), order, STORE_S)
    why = answer.error if answer else "it does not answer"
    return why and f"; its data stays in the backup until luc start {vm.id} ({host}: {why})"


async def _fill(ctx: TrackerContext, ve: VirtualEnvironment, request: CreateVe, made: list[str]) -> None:
    """Create the VE's volumes and store its record. Adds new data disks to `made`, even on failure."""
    for vm, disk in ((spec.id, disk) for spec in ve.vms for disk in spec.disks):
        # The serial override applies only to this VM, so keep it out of the disk's record.
        if not await disk_claims.create(ctx, replace(disk, serial=""), "create", ve.tags or (), ve.owner, vm):
            raise _taken(disk)
        made.append(disk.name)

    async def one(name: str, source: str) -> None:
        seal = seal_of(source)
        image = seal_image(seal)
        if seal and (await look_up(ctx.calls, [image])).images[image].version <= EMPTY_SEAL_VERSION:
            original = (await find_seals(ctx.calls, [source])).get(seal, source.partition("@")[0])
            vm = next(vm for vm in ve.vms if name in volumes_of([vm]))
            order = CloneDisk(0, name, original, seal, group=vm.id, other_site=vm.other_site)
            await clone_volume(ctx.calls, replace(order, replicated=vm.durability == REPLICATED), ctx.gone)
            return
        step = partial(Lineage.revert, source=source, why=Why.ORPHAN)
        await finish_tasks(ctx.calls, await change(ctx.calls, name, step))

    await together([partial(one, *each) for each in request.sources.items()], AT_ONCE)
    for name in made:
        await DISKS.update(ctx.calls, name, undone)
    await reserve(ctx, ve)
    await overwrite(ctx.calls, ve)


async def _remove_disks(ctx: TrackerContext, names: Collection[str]) -> None:
    for name in names:
        await disk_claims.mark_busy(ctx, name, "rm")
        await retire(ctx, [name + OF_DISK], Why.RM)
        await DISKS.update(ctx.calls, name, lambda _: None)


async def discard_ve(ctx: TrackerContext, request: DiscardVe) -> tuple[Outcome, ...]:
    if (ve := await VES.get(ctx.calls, request.ve)) is None:
        return ()
    # Only the disks that came from the backup have a serial. Somebody may have attached another.
    disks = [disk for vm in ve.vms for disk in vm.disks if disk.serial]
    lineages = await read_named(ctx.calls, [*(vm.id for vm in ve.vms), *(disk.kept for disk in disks)])
    for outcome in await manage(ctx, ManageVms(0, "remove", ve.name)):
        if not outcome.ok:
            raise OperationFailed(f"{outcome.vm} was not deleted: {outcome.error}")
    await _remove_disks(ctx, [disk.name for disk in disks])
    await delete_volumes(ctx, {name: [each.current.id] for name, each in lineages.items() if each.current})
    return ()
