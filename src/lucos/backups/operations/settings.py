"""Operations on the targets and the schedules of backups."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from urllib.parse import unquote

from msgspec.structs import replace

from lucos.access.owners.rules import rule
from lucos.api import requests
from lucos.api.backups import ScheduleRow, TargetAccess, TargetRow
from lucos.backups.control.health import overview
from lucos.backups.control.offer_server import offer_of
from lucos.backups.control.service import restores
from lucos.backups.control.targets import (
    at_address,
    find_repository,
    hosts_without,
    probe,
    site_repository,
)
from lucos.backups.operations import owners
from lucos.backups.operations.offers import (
    adopt_offers,
    forget_states,
    forget_target,
    note_change,
    offer_target,
)
from lucos.backups.rows import target_of
from lucos.cluster.disk_service import TEMPORARY, UNIT_VARIABLE
from lucos.common.clock import unix_s
from lucos.common.errors import AlreadyExists, InputError, LucError, Refused, UnknownObject
from lucos.common.plain import counted, listed
from lucos.control import backup_targets as registry
from lucos.control.context import Context, Permission
from lucos.control.queries.trackers import documents_of
from lucos.control.table import operation
from lucos.environments.backups.records import (
    PRUNE,
    SCRUB,
    SCRUB_DAYS,
    TARGETS,
    TARGETS_MAX,
    TagSchedule,
    TargetRecord,
)
from lucos.environments.records.ves import VES
from lucos.images.stores.addresses import S3
from lucos.registry.client import delete, update
from lucos.registry.lease import Lease
from lucos.sites.spans.schedules import warn_of_tagged
from lucos.storage.repository import Repository, check_key, new_key
from lucos.storage.repository.target import site_in

SCHEDULES_MAX = 256
# The units of the agent and of the disk service hide these.
_UNSEEN = (*TEMPORARY, Path("/home"), Path("/root"), Path("/run/user"))


# Not recorded: the journal would keep the key.
@operation(requests.AddTarget, needs=Permission.GOVERN, recorded=False)
async def add_target(context: Context, request: requests.AddTarget) -> str:
    agent, name, where = context.agent, request.name, _checked_address(request.address)
    given = request.key and check_key(request.key)
    known = {
        each.record.name: each.record for each in await registry.targets(agent) if not each.record.is_remote
    }
    for other in known.values():
        if (site := site_in(where)) and where == site_repository(other, site).access.address:
            raise Refused(
                f"{where} belongs to the site {site}", hint=f"--target {other.name}@{site} reads it"
            )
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
    offered = await TARGETS.get(agent, name) if name not in known else None
    # A site that has got the drive of a lost site takes over its target.
    if offered and offered.access.key != target_of(record.access).of_site(agent.sites.name).key:
        raise AlreadyExists(f"the target {name} is {offered.access.address} already", hint="use another name")
    await (_take(context, record) if exists else _create(context, record))
    if offered:
        await forget_states(agent, name)
    note_change(context, name, f"is a target at {where}")
    with suppress(LucError):  # the operation itself has succeeded
        await Lease(record.key, agent.node, registry.LEASE_S).acquire(agent)
        await adopt_offers(context)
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
    rows = []
    for it, runner in await registry.targets(context.agent):
        row = TargetRow(it.name, it.access.address, it.append_only, runner, it.scrub_days, it.schedule)
        if offer := await offer_of(context.whole_agent, it):
            row = replace(
                row, schedule=offer.schedule, for_sites=offer.for_sites, site_limit_gib=offer.site_limit_gib
            )
        rows.append(row)
    return rows


@operation(requests.ShowTargetKey, needs=Permission.GOVERN, recorded=False)
async def show_target_key(context: Context, request: requests.ShowTargetKey) -> TargetAccess:
    return (await find_repository(context.agent, request.target)).record.access


@operation(requests.RemoveTarget, needs=Permission.GOVERN)
async def remove_target(context: Context, request: requests.RemoveTarget) -> None:
    if not request.name:
        raise InputError("no target is named", hint="luc backup target ls lists them")
    record = (await registry.find_target(context.agent, request.name)).record
    if record.is_remote and context.agent.sites.federated:
        hint = (
            f"luc backup target withdraw {record.access.address.rpartition('/')[2]} ends that for all sites"
        )
        raise Refused(f"another site offers {record.name} to this one", hint=hint)
    following = []
    with suppress(LucError):  # hosts keep the key for running restores anyway
        following = [
            it for it in await restores(context.agent) if target_of(record.access).contains(it.address)
        ]
    coming = {it.ve for it in following if it.done_bytes < it.total_bytes and not (it.error or it.trashed)}
    if ves := sorted(coming & {ve.name for ve in await documents_of(context.agent, VES)}):
        why = f"the data of {listed(ves)} is still coming from {record.name}"
        raise Refused(why, hint="luc ps shows how much is left")
    if await offer_of(context.agent, record):
        sites = await offer_target(context, requests.OfferTarget(record.name, ""))
        await context.warn(
            record.name, f"{counted(len(sites), 'site')} can no longer back up to it, or restore"
        )
    await forget_target(context, record)
    for name in sorted({it.ve for it in following}):
        text = f"keep {record.access.address}: restored disks, checkpoints or the trash still read from there"
        await context.warn(name, text)


@operation(requests.AddSchedule, needs=Permission.GOVERN)
async def add_schedule(context: Context, request: requests.AddSchedule) -> None:
    record = TagSchedule(request.tag, request.schedule)
    request.schedule.check()
    await adopt_offers(context)  # a server that replaces a site gets its schedules right after its join
    if request.schedule.target or not await registry.targets(context.agent):
        await registry.find_target(context.agent, request.schedule.target or "")
    own = (each.key for each in await registry.tag_schedules(context.agent) if not each.boards)
    if len({record.key, *own}) > SCHEDULES_MAX:
        raise Refused(
            f"a cluster has at most {SCHEDULES_MAX} schedules by tag", hint="luc backup schedule rm"
        )
    await update(context.agent, record.key, TagSchedule, lambda _: record)
    note_change(context, request.tag, f"VEs with this tag get a backup {request.schedule}")
    await warn_of_tagged(context, request.tag)


@operation(requests.RemoveSchedule, needs=Permission.GOVERN)
async def remove_schedule(context: Context, request: requests.RemoveSchedule) -> None:
    mine = (each for each in await registry.tag_schedules(context.agent) if each.tag == request.tag)
    if not (going := [each for each in mine if request.target in ("", each.schedule.target)]):
        to = f" to {request.target}" if request.target else ""
        raise UnknownObject(f"the tag {request.tag} has no schedule{to}", hint="luc backup schedule ls")
    for each in going:
        await delete(context.agent, each.key)
        note_change(context, each.tag, f"this tag no longer asks for a backup {each.schedule}")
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
