"""Moves the registry's records to the new name after the commit, in the order of their keys."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any

from msgspec.structs import replace

from lucos.actors import Calls
from lucos.actors.ports import RecordChange
from lucos.environments.backups.records import STATES
from lucos.environments.context import TrackerContext
from lucos.environments.publishing.ports import PUBLISHED, Published
from lucos.environments.records import checkpoints
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.locks import PATIENCE_S
from lucos.environments.records.spans import SPANS
from lucos.environments.records.undo_log import PARKED, UNDO, number_in, read_undos
from lucos.environments.records.ves import VES
from lucos.environments.rename.intent import Intent, advance, write_with, writing
from lucos.environments.rename.specs import renamed, renamed_checkpoint, renamed_ports, with_references
from lucos.model import VirtualEnvironment
from lucos.model.lifecycle import VolumeState
from lucos.model.ve.rename import NameChange
from lucos.model.vm.data_disk import OF_DISK
from lucos.registry.client import find_record
from lucos.registry.table import Table
from lucos.volumes.lineage import Lineage, Volume, Why
from lucos.volumes.records import DISKS, VOLUMES, finish_tasks, key_of, look_up, new_seed, read_lineages
from lucos.volumes.renaming import moved


async def new_undo_keys(calls: Calls, names: NameChange) -> dict[str, str]:
    """The undo records of an earlier VE with the old name stay, and so does that VE's trash."""
    own: list[str] = []
    for key, undo in (await read_undos(calls, names.old_ve)).items():
        own = [] if undo.ended_ve else [*own, key]
    offset = max(map(number_in, await read_undos(calls, names.new_ve)), default=0) * names.of_ve
    return {k: UNDO.key(f"{names.new_ve}/{number_in(k) + offset:08d}-{k.rpartition('-')[2]}") for k in own}


async def move_records(ctx: TrackerContext, intent: Intent, ve: VirtualEnvironment) -> Intent:
    """`ve` has the new names. Returns the intent after the last move."""
    calls, names = ctx.calls, intent.names
    volumes = {names.old}
    keys = {PUBLISHED.key(), *intent.undos}
    keys |= {record.key for record in await CHECKPOINTS.records(calls, f"{names.old_ve}/")}
    keys |= {DISKS.key(it.disk.name) for it in await DISKS.values(calls) if names.vm(it.vm) != it.vm}
    if names.of_ve:
        volumes = {names.reversed().vm(vm.id) for vm in ve.vms}
        volumes.update(await read_lineages(calls, f"{names.old_ve}."))
        for parked in await PARKED.values(calls):  # these keep their VE's name
            volumes.difference_update(checkpoints.memories_of(parked))
        undos = (
            *(await read_undos(calls, names.old_ve)).values(),
            *(await read_undos(calls, ve.name)).values(),
        )
        keys |= {key_of(name) for undo in undos for name in undo.volumes if name.endswith(OF_DISK)}
        keys |= {state.key for state in await STATES.values(calls) if state.name == names.old_ve}
    steps = {key: partial(_move_record, calls, ve, key) for key in keys}
    steps |= {key_of(name): partial(_move_volumes, calls, ve, name) for name in volumes}
    for key in sorted(key for key in steps if key > intent.cursor):
        await advance(calls, intent, replace(intent, cursor=key), partial(steps[key], intent))
        intent = replace(intent, cursor=key)
    return intent


async def _move_record(calls: Calls, ve: VirtualEnvironment, key: str, intent: Intent) -> list[RecordChange]:
    if (record := await find_record(calls, key)) is None:
        return []
    names, new_key = intent.names, key
    value: Any
    if CHECKPOINTS.owns(key):
        value = renamed_checkpoint(CHECKPOINTS.value(record), names)
        new_key = checkpoints.key_of(ve.name, value.number)
    elif UNDO.owns(key):
        undo, new_key = UNDO.value(record), intent.undos[key]
        value = replace(undo, ve=renamed(undo.ve, names), volumes=tuple(map(names.vm, undo.volumes)))
    elif STATES.owns(key):
        value = replace(STATES.value(record), name=ve.name)
        new_key = value.key
    elif DISKS.owns(key):
        value = replace(disk := DISKS.value(record), vm=names.vm(disk.vm))
    elif VOLUMES.owns(key):
        value = _with_names(VOLUMES.value(record), names, intent.undos)
    else:
        value = renamed_ports(PUBLISHED.value(record), names, ve)
    if new_key == key:
        return [writing(key, record, value)]
    return [writing(key, record, None), writing(new_key, await find_record(calls, new_key), value)]


async def _move_volumes(calls: Calls, ve: VirtualEnvironment, old: str, intent: Intent) -> list[RecordChange]:
    names, new = intent.names, intent.names.vm(old)
    while True:
        records = [await find_record(calls, key_of(name)) for name in (old, new)]
        source, target = (
            VOLUMES.value(record) if record else Lineage(name, new_seed(calls, name))
            for name, record in zip((old, new), records, strict=True)
        )
        if source.tasks or target.tasks:
            await finish_tasks(calls, source if source.tasks else target)
        elif target.current:  # it has appeared since the checks, unless another host has overtaken this one
            retired = writing(key_of(new), records[1], target.retire(Why.ORPHAN))
            await write_with(calls, intent, intent, [retired])
        else:
            break
    image = (await look_up(calls, [old])).images[old]
    if not source.current and (image.version or image.open) and any(vm.id == new for vm in ve.vms):
        source = source.add(VolumeState.UNTRACKED)
    earlier = (await read_undos(calls, names.old_ve)).keys() - intent.undos.keys()
    trash = (*source.trash, *(() if names.of_ve else target.trash))
    crossing = {volume.id for volume in trash if volume.undo not in earlier}
    if not (source.current or crossing):
        return []
    source, target = moved(source, target, crossing, image.writer, new_seed(calls, old))
    target = _with_names(target, names, intent.undos)
    return [writing(key_of(old), records[0], source), writing(key_of(new), records[1], target)]


def _with_names(lineage: Lineage, names: NameChange, undos: Mapping[str, str]) -> Lineage:
    def changed(volume: Volume) -> Volume:
        return replace(volume, origin=names.vm(volume.origin), undo=undos.get(volume.undo, volume.undo))

    current = lineage.current and changed(lineage.current)
    return replace(lineage, current=current, trash=tuple(map(changed, lineage.trash)))


async def update_references(ctx: TrackerContext, intent: Intent) -> None:
    """Put the new name into other VEs, and into the earlier forms to which these VEs can return."""
    calls, names = ctx.calls, intent.names

    def updated(value: Any) -> Any:
        if isinstance(value, Published):
            return renamed_ports(value, names)
        if isinstance(value, VirtualEnvironment):
            return value if value.name == names.old_ve else with_references(value, names)
        return replace(value, ve=updated(value.ve))

    async def changes(table: Table[Any], key: str) -> list[RecordChange]:
        record = await find_record(calls, key)
        return [writing(key, record, updated(table.value(record)))] if record else []

    tables: tuple[Table[Any], ...] = VES, SPANS, CHECKPOINTS, PARKED, UNDO, PUBLISHED
    for table in tables:
        for record in await table.records(calls):
            if updated(value := table.value(record)) != value:
                async with ctx.lock(value.name, patience_s=PATIENCE_S) if table is VES else nullcontext():
                    await advance(calls, intent, intent, partial(changes, table, record.key))
