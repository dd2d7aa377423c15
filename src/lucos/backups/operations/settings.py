"""Operations on the targets and the schedules of backups."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from urllib.parse import unquote

from lucos.access.orders import managed
from lucos.access.owners.rules import rule
from lucos.api import requests
from lucos.api.backups import ScheduleRow, TargetAccess, TargetRow
from lucos.backups.control.health import overview
from lucos.backups.control.service import restores
from lucos.backups.control.targets import at_address, hosts_without, note, probe
from lucos.backups.operations import owners
from lucos.backups.rows import target_of
from lucos.cluster.disk_service import TEMPORARY, UNIT_VARIABLE
from lucos.common.clock import unix_s
from lucos.common.errors import AlreadyExists, InputError, LucError, Refused, UnknownObject
from lucos.common.plain import listed
from lucos.control import backup_targets as registry
from lucos.control.context import Context, Permission
from lucos.control.queries.trackers import documents_of
from lucos.control.table import operation
from lucos.environments.backups.records import (
    PRUNE,
    SCRUB,
    SCRUB_DAYS,
    STATES,
    TARGETS,
    TARGETS_MAX,
    TagSchedule,
    TargetRecord,
)
from lucos.environments.messages import RemoveCheckpoint
from lucos.environments.records import checkpoints
from lucos.environments.records.ves import VES
from lucos.images.stores.addresses import S3
from lucos.model.actions import BY
from lucos.model.events import EventKind
from lucos.registry.client import delete, update
from lucos.registry.lease import Lease
from lucos.sites.spans.schedules import warn_of_tagged
from lucos.storage.repository import Repository, check_key, new_key

SCHEDULES_MAX = 256
# The units of the agent and of the disk service hide these.
_UNSEEN = (*TEMPORARY, Path("/home"), Path("/root"), Path("/run/user"))


def _changed(context: Context, subject: str, text: str) -> None:
    note(context.agent, EventKind.BACKUP_SETTINGS, subject, text, **{BY: context.caller.name})


# Not recorded: the journal would keep the key.
@operation(requests.AddTarget, needs=Permission.GOVERN, recorded=False)
async def add_target(context: Context, request: requests.AddTarget) -> str:
    agent, name, where = context.agent, request.name, _checked_address(request.address)
    given = request.key and check_key(request.key)
    known = {each.record.name: each.record for each in await registry.targets(agent)}
    for other in known.values():
        if (other.name == name) != (other.access.address == where):
            hint = f"luc backup target rm {other.name} forgets it, and deletes no backup"
            raise AlreadyExists(f"the target {other.name} is {other.access.address} already", hint=hint)
    if len(known.keys() | {name}) > TARGETS_MAX:
        raise Refused(f"a cluster has at most {TARGETS_MAX} targets", hint="luc backup target rm forgets one")
    exists = name in known or await at_address(where, partial(Repository.exists, where, request.credentials))
    key = given or (known[name].access.key if name in known else "")
    if exists and not key:
        raise InputError(f"{where} has backups already", hint="add --key, and type their key")
    append_only = request.append_only or (name in known and known[name].append_only)
    if (scrub_days := request.scrub_days) is None:
        scrub_days = known[name].scrub_days if name in known else SCRUB_DAYS
    record = TargetRecord(
        name, TargetAccess(where, key or new_key(), request.credentials or {}), append_only, scrub_days
    )
    await registry.luc_id(agent)
    await (_take(context, record) if exists else _create(context, record))
    _changed(context, name, f"is a target at {where}")
    with suppress(LucError):  # the operation itself has succeeded
        await Lease(record.key, agent.node, registry.LEASE_S).acquire(agent)
        await _warn_of_place(context, record)
    return "" if key else record.access.key


def _checked_address(address: str) -> str:
    if address.startswith(S3):
        if "@" in unquote(address):  # never quote this address in an error
            hint = "take them out, and set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            raise InputError("the address of a target is no place for credentials", hint=hint)
        return address.rstrip("/")
    if not os.path.isabs(address):
        raise InputError(
            "a target is a folder that begins with /, or s3://BUCKET", hint="mount a share first"
        )
    folder = Path(os.path.normpath(address))
    if UNIT_VARIABLE in os.environ and (hidden := next(filter(folder.is_relative_to, _UNSEEN), None)):
        raise Refused(f"the services of LUC OS do not see {hidden}", hint="use a folder below /mnt or /srv")
    return str(folder)


async def _take(context: Context, record: TargetRecord) -> None:
    await probe(record.access)
    await TARGETS.update(context.agent, record.name, lambda _: record)


async def _create(context: Context, record: TargetRecord) -> None:
    """Create a repository. The record is written first, so the encryption key cannot be lost."""
    if not await TARGETS.put(context.agent, record.name, record):
        raise AlreadyExists(f"there is a target {record.name} already", hint="luc backup target ls")
    try:
        await at_address(record.access.address, partial(Repository.create, target_of(record.access)))
    except LucError:
        await TARGETS.delete(context.agent, record.name)
        raise


async def _warn_of_place(context: Context, record: TargetRecord) -> None:
    where, agent = record.access.address, context.agent

    def is_on_own_drive() -> bool:
        with suppress(OSError):
            return os.stat(where).st_dev == os.stat(agent.config.agent.state_dir).st_dev
        return False

    if await at_address(where, is_on_own_drive):
        await context.warn(record.name, f"{where} is on the drive of {agent.node}, and would be lost with it")
    if lacking := await hosts_without(agent, record.name):
        text = (
            f"{listed(lacking, 3)} cannot open it ({lacking[min(lacking)]}). Backups need one that can. "
            "Restored VMs boot at once only if all can"
        )
        await context.warn(record.name, text)


@operation(requests.Targets, needs=Permission.LOOK, owners=rule(work=owners.targets))
async def targets(context: Context, _: requests.Targets) -> list[TargetRow]:
    found = await registry.targets(context.agent)
    return [
        TargetRow(it.name, it.access.address, it.append_only, runner, it.scrub_days) for it, runner in found
    ]


@operation(requests.ShowTargetKey, needs=Permission.GOVERN, recorded=False)
async def show_target_key(context: Context, request: requests.ShowTargetKey) -> TargetAccess:
    return (await registry.find_target(context.agent, request.target)).record.access


@operation(requests.RemoveTarget, needs=Permission.GOVERN)
async def remove_target(context: Context, request: requests.RemoveTarget) -> None:
    if not request.name:
        raise InputError("no target is named", hint="luc backup target ls lists them")
    record = (await registry.find_target(context.agent, request.name)).record
    following = []
    with suppress(LucError):  # hosts keep the key for running restores anyway
        following = [it for it in await restores(context.agent) if it.address == record.access.address]
    coming = {it.ve for it in following if it.done_bytes < it.total_bytes and not (it.error or it.trashed)}
    if ves := sorted(coming & {ve.name for ve in await documents_of(context.agent, VES)}):
        why = f"the data of {listed(ves)} is still coming from {record.name}"
        raise Refused(why, hint="luc ps shows how much is left")
    await TARGETS.delete(context.agent, record.name)
    for name in sorted({it.ve for it in following}):
        text = f"keep {record.access.address}: restored disks, checkpoints or the trash still read from there"
        await context.warn(name, text)
    for state in await STATES.records(context.agent, f"{record.name}/"):
        await delete(context.agent, state.key)
    for each in await documents_of(context.agent, checkpoints.CHECKPOINTS):
        if each.note == checkpoints.FOR_BACKUP + record.name and not each.void:
            remove = partial(RemoveCheckpoint, ve=each.ve.name, number=each.number)
            try:
                await managed(context, remove, {each.ve.name})
            except LucError as error:
                await context.warn(each.ve.name, f"its checkpoint {each.number} stays: {error.message}")
    _changed(context, record.name, f"is no target any more; its backups stay at {record.access.address}")


@operation(requests.AddSchedule, needs=Permission.GOVERN)
async def add_schedule(context: Context, request: requests.AddSchedule) -> None:
    record = TagSchedule(request.tag, request.schedule)
    request.schedule.check()
    if request.schedule.target or not await registry.targets(context.agent):
        await registry.find_target(context.agent, request.schedule.target or "")
    own = (each.key for each in await registry.tag_schedules(context.agent) if not each.boards)
    if len({record.key, *own}) > SCHEDULES_MAX:
        raise Refused(
            f"a cluster has at most {SCHEDULES_MAX} schedules by tag", hint="luc backup schedule rm"
        )
    await update(context.agent, record.key, TagSchedule, lambda _: record)
    _changed(context, request.tag, f"VEs with this tag get a backup {request.schedule}")
    await warn_of_tagged(context, request.tag)


@operation(requests.RemoveSchedule, needs=Permission.GOVERN)
async def remove_schedule(context: Context, request: requests.RemoveSchedule) -> None:
    mine = (each for each in await registry.tag_schedules(context.agent) if each.tag == request.tag)
    if not (going := [each for each in mine if request.target in ("", each.schedule.target)]):
        to = f" to {request.target}" if request.target else ""
        raise UnknownObject(f"the tag {request.tag} has no schedule{to}", hint="luc backup schedule ls")
    for each in going:
        await delete(context.agent, each.key)
        _changed(context, each.tag, f"this tag no longer asks for a backup {each.schedule}")
    await warn_of_tagged(context, request.tag)


@operation(requests.Schedules, needs=Permission.LOOK, owners=rule(work=owners.schedules))
async def schedules(context: Context, _: requests.Schedules) -> list[ScheduleRow]:
    seen, now_s = await overview(context.agent), unix_s()
    rows = [
        ScheduleRow(
            state.name,
            state.target,
            tag,
            schedule,
            state.done_s,
            duty.due_s(now_s),
            seen.trouble(duty, now_s),
        )
        for duty in seen.duties
        if (state := duty.state).name not in (PRUNE, SCRUB)
        for tag, schedule in duty.schedules
    ]
    used = {(row.tag, row.schedule) for row in rows}
    idle = (it for it in await registry.tag_schedules(context.agent) if (it.tag, it.schedule) not in used)
    return [*rows, *(ScheduleRow("", it.schedule.target or "", it.tag, it.schedule) for it in idle)]
