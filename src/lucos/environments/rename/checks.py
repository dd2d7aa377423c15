"""What a rename means, and when it is refused."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from lucos.common.errors import AlreadyExists, InputError, Refused
from lucos.environments.backups.records import STATES, TESTS
from lucos.environments.cluster_rules.followers import names_of, rebound
from lucos.environments.cluster_rules.record import read_rules
from lucos.environments.context import TrackerContext
from lucos.environments.durability import volumes_of
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import (
    find_ve,
    instances_of,
    locations,
    resolve_target,
    resolve_ve,
    ve_of,
)
from lucos.environments.records import checkpoints
from lucos.environments.records.disk_claims import read_disks
from lucos.environments.records.spans import SPANS, check_not_moving
from lucos.environments.records.ves import check_not_midway
from lucos.environments.rename.intent import RENAMES
from lucos.environments.rename.specs import renamed
from lucos.environments.waiting.obstacles import check_no_checkpoint, check_still
from lucos.environments.waiting.queue import Occupied
from lucos.environments.workflows.boot_order import checked_after
from lucos.environments.workflows.terminate import check_ended
from lucos.model import VeState, VirtualEnvironment, VmState
from lucos.model.names import VE_NAME_RULE, VM_NAME_RULE, VmName, host_name, is_ve_name
from lucos.model.ve.rename import NameChange
from lucos.volumes.lineage import display_name
from lucos.volumes.records import finish_tasks, look_up, read_named

_LATER = "try again when that has finished; luc events shows its progress"


def name_change(survey: Surveyed, target: str, name: str) -> NameChange:
    """A VE and its only VM that share a name both get the new name, unless that is a full id."""
    vm = "" if find_ve(survey, target) else resolve_target(survey, target)[0]
    ve = resolve_ve(survey, ve_of(vm or target))
    short = name.removeprefix(f"{ve.name}.")
    is_launched = [each.id for each in ve.vms] == [f"{ve.name}.{ve.name}"]
    if not vm or (is_launched and short == name):
        if not is_ve_name(name):
            raise InputError(f"{name!r} cannot be the name of a VE", hint=f"use {VE_NAME_RULE}")
        names = NameChange(ve.name, name, *((ve.name, name) if is_launched else ()))
    else:
        if short == name and "." in name:
            hint = f"a VM stays in its VE; for a name with a dot, write {ve.name}.{name}"
            raise InputError(f"{name} is not in the VE {ve.name}", hint=hint)
        try:
            names = NameChange(ve.name, ve.name, vm.partition(".")[2], msgspec.convert(short, VmName))
        except msgspec.ValidationError:
            raise InputError(f"{short!r} cannot be the name of a VM", hint=f"use {VM_NAME_RULE}") from None
    if names.old == names.new:
        raise InputError(f"{target} has that name already")
    return names


def new_ids(ve: VirtualEnvironment, names: NameChange) -> dict[str, str]:
    return {vm.id: names.vm(vm.id) for vm in ve.vms if names.of_ve or vm.id == names.old}


async def check_rename(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, names: NameChange
) -> None:
    check_not_midway(ve)
    for other in await RENAMES.values(ctx.calls):
        if {ve.name, names.new_ve} & {other.names.old_ve, other.names.new_ve}:
            raise Refused(f"a rename to or from {names.old} or {names.new} is in progress", hint=_LATER)
    _check_kind(ve)
    if ve.is_part and (span := await SPANS.get(ctx.calls, ve.name)):
        check_not_moving(span.moving)
    await _check_idle(ctx, survey, ve, names)
    await check_free(ctx, survey, ve, names)
    await _check_references(ctx, survey, ve, names)


def _check_kind(ve: VirtualEnvironment) -> None:
    for vm in (vm for vm in ve.vms if vm.adopted):
        hint = f"luc release {vm.id}, then luc adopt with another --ve"
        raise Refused(f"{vm.id} was adopted from libvirt, which has its name", hint=hint)


async def _check_idle(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, names: NameChange
) -> None:
    ids, here = new_ids(ve, names), instances_of(survey, ve.name)
    if not (ids or ve.is_part):
        raise Refused(f"{names.old} is not on record", hint="luc ps -a lists all VMs")
    if ve.state not in (VeState.RUNNING, VeState.STOPPED):
        raise Refused(f"{ve.name} is {ve.state}", hint="rename it while it runs, or is stopped")
    if not ve.settled or ve.ending:
        raise Refused(f"the last command on {ve.name} has not ended yet", hint=_LATER)
    check_still(survey, ve.name)
    check_no_checkpoint(survey, ve.name)
    for vm in ve.on:
        if vm.id not in here:
            raise Refused(f"{vm.id} is on no host that answers", hint=f"wait for it, or luc stop {vm.id}")
        if vm.id in ids and here[vm.id].state is not VmState.RUNNING:
            raise Refused(f"{vm.id} is {here[vm.id].state}", hint=f"luc resume {vm.id}, or luc stop {vm.id}")
        if vm.id in ids and (vm.fresh or here[vm.id].spec.fresh):
            hint = f"if its data may go: luc stop {vm.id}"
            raise Refused(f"{vm.id} has a fresh disk, which a shutdown deletes", hint=hint)
    await check_ended(ctx, survey, ve, ids, "rename it")
    for name, lineage in (await read_named(ctx.calls, volumes_of(v for v in ve.on if v.id in ids))).items():
        if lineage.current and lineage.current.hosts[1:]:  # the next start would wait for that copy
            raise Occupied(ve.name, f"{display_name(name)} is still being copied from its former host")
    running = (STATES.value(record).name for record in await STATES.records(ctx.calls) if record.holder)
    if ve.name in running or await TESTS.record(ctx.calls, ve.name):
        raise Occupied(ve.name, f"a backup of {ve.name} is being made or tested")


async def check_free(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, names: NameChange
) -> None:
    """Raise `AlreadyExists` if a new name is in use. A name that has only trash is free."""
    ids, where = new_ids(ve, names), locations(survey)
    for other in survey.ves if names.of_ve else ():
        if other.name != ve.name and other.name.lower() == names.new_ve.lower():
            raise AlreadyExists(f"a VE called {other.name} exists already", hint="choose another name")
    for vm in ve.vms:
        if vm.id not in ids and host_name(vm.id) == host_name(names.new):
            raise AlreadyExists(f"a VM called {vm.id} exists already", hint="choose another name")
    if names.of_ve and any(not each.void for each in await checkpoints.read(ctx.calls, names.new_ve)):
        hint = f"luc checkpoint ls {names.new_ve} lists them; remove them, or choose another name"
        raise AlreadyExists(f"an earlier VE called {names.new_ve} has left checkpoints", hint=hint)
    lineages = await read_named(ctx.calls, {*ids, *ids.values()})
    lineages = {name: await finish_tasks(ctx.calls, each) for name, each in lineages.items()}
    images = (await look_up(ctx.calls, ids.values())).images
    for name in ids.values():
        if name in where or images[name].version or (name in lineages and lineages[name].current):
            hint = "luc disk ls and luc image ls --all show it; remove it, or choose another name"
            raise AlreadyExists(f"there is a disk or an image called {name} already", hint=hint)
    for name in (name for name, lineage in lineages.items() if lineage.handover):
        hint = f"luc apply with the file of {ve_of(name)} frees the name"
        raise AlreadyExists(f"a VM called {name} has migrated to another site", hint=hint)


async def _check_references(
    ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment, names: NameChange
) -> None:
    """Refuse if something that a rename cannot change relies on the old name."""

    def shown(name: str) -> str:
        return "another VE or disk" if ctx.confined else name

    rules, ids, new = await read_rules(ctx.calls), new_ids(ve, names), renamed(ve, names)
    for bar in (rule.bar for rule in rules.rules if rule.bar):
        if bar.concerns(names.old_ve) != bar.concerns(names.new_ve):
            hint = "an admin can put both names into that rule with luc rules apply"
            raise Refused(f"the cluster rule {bar} treats {ve.name} and {new.name} differently", hint=hint)
    try:
        rebound(new, names_of(rules))
    except InputError as error:
        hint = "write the VM's name out in the Plasma script, and apply the file first"
        raise Refused(f"the rules of {ve.name} would break: {error.message}", hint=hint) from None
    others = [other for other in survey.ves if other.name != ve.name]
    living = {new.name, *(other.name for other in others if other.state is not VeState.TERMINATED)}
    checked_after(replace(new, after=tuple(name for name in new.after or () if name in living)), others)
    bases = {vm.id: vm.image for each in survey.ves for vm in each.vms}
    bases |= {f"the disk {name}": record.disk.image for name, record in (await read_disks(ctx)).items()}
    for user, image in bases.items():
        if image.partition("@")[0] in ids:
            hint = "luc image clone makes an image that does not depend on a VM's name"
            raise Refused(f"{shown(user)} has {image} as its image", hint=hint)
