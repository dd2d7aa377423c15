"""Creates backups. A VE backup is a checkpoint that the disk service sends to the target."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.access.quotas.accounts import ACCOUNTS, Account
from lucos.access.quotas.backups import MANUAL, SCHEDULED, check_room, is_own, schedule_fault
from lucos.agent.operations.arguments.selection import for_each
from lucos.agent.operations.context import Caller, Context, Permission
from lucos.agent.operations.table import operation
from lucos.agent.operations.trackers import managed
from lucos.agent.queries.trackers import documents_of, lineages_of
from lucos.api import requests
from lucos.api.backups import OF_CLUSTER
from lucos.backups.control import cluster_backup, registry
from lucos.backups.control.targets import in_repository, job, note
from lucos.backups.environments.contents import DOCUMENT, IMAGE, kept_volumes, needed_images
from lucos.backups.environments.former_names import FORMER_NAMES, last_rename
from lucos.backups.environments.records import TargetRecord
from lucos.backups.environments.retention import boards_of, said
from lucos.backups.environments.schedules import schedule_in
from lucos.backups.operations import owners
from lucos.backups.operations.relay import at_target, quiet, rows_at
from lucos.backups.operations.upkeep import planned
from lucos.backups.repository import Backup
from lucos.backups.rows import ACCOUNT, BOARDS, CHARGE, HOST, LAST_RENAME, LUC, NOTE, NUMBER, OWNER, target_of
from lucos.common.clock import unix_s
from lucos.common.errors import LucError, Refused, UnknownObject
from lucos.common.plain import amount
from lucos.environments.messages import CheckpointVe, RemoveCheckpoint
from lucos.environments.name_lookup import unknown
from lucos.environments.records import checkpoints, ves
from lucos.model import Outcome, VeCheckpoint, VeState, VirtualEnvironment, to_json
from lucos.model.actions import BY
from lucos.model.events import EventKind
from lucos.model.ve.backup import Keep
from lucos.storage import protocol
from lucos.volumes import lineage

AT_ONCE = 2
SCHEDULER = Caller("schedule", permissions=frozenset(Permission))


@operation(
    requests.RunBackup, needs=Permission.OPERATE, owners=rule("target note tags", owners.run, ve=Scope.ve)
)
async def run_backup(context: Context, request: requests.RunBackup) -> list[Outcome]:
    turn = asyncio.Semaphore(AT_ONCE)

    async def one(context: Context, target: TargetRecord, name: str) -> list[Outcome]:
        async with turn:
            return [await _back_up(context, target, name, request.note)]

    async def work(context: Context, target: TargetRecord) -> list[Outcome]:
        return await for_each(context, request.ve, request.tags, partial(one, context, target))

    return await at_target(context, request, request.target, work)


async def _back_up(context: Context, target: TargetRecord, name: str, remark: str) -> Outcome:
    agent, by = context.agent, {BY: context.caller.name}
    ve = await _ve_called(context, name) if name != OF_CLUSTER else None
    labels = {LUC: await registry.luc_id(agent), HOST: agent.node} | ({NOTE: remark} if remark else {})
    account, charge = await _payer(context, target, ve) if ve else (None, "")
    if account:
        labels |= {OWNER: account.owner, ACCOUNT: repr(account.since_s), CHARGE: charge}
        if charge == MANUAL:  # a refusal is no failed backup
            await _check_quota(context, target, account, name)
    began_s = asyncio.get_running_loop().time()
    async with registry.attempt(
        agent, target.name, name, f"a backup of {said(name)} to {target.name}"
    ) as own:
        try:
            if account and charge:
                await _check_quota(context, target, account, name)
            numbers = [
                row.number for row in await rows_at(context, target) if name in (row.name, row.made_as)
            ]
            labels[NUMBER] = str(max(numbers, default=0) + 1)
            backup = await (
                _of_ve(context, target, ve, labels, own) if ve else _of_cluster(context, target, labels)
            )
        except LucError as error:
            note(agent, EventKind.BACKUP_FAILED, name, f"to {target.name}: {error.message}", **by)
            raise
    text = f"{amount(backup.sent_bytes)} sent to {target.name}"
    note(agent, EventKind.BACKUP_MADE, name, f"{backup.id}: {text}", id=backup.id, **by)
    took_s = asyncio.get_running_loop().time() - began_s
    return Outcome(name, True, node=agent.node, duration_s=took_s, image=backup.id, note=text)


async def _payer(
    context: Context, target: TargetRecord, ve: VirtualEnvironment
) -> tuple[Account | None, str]:
    """The account that holds the VE, and the backup's charge. No quota blocks what an admin has ordered."""
    account = await ACCOUNTS.get(context.agent, ve.owner) if ve.owner else None
    if account is None or ve.name not in account.names:
        return None, ""
    if context.caller != SCHEDULER:
        return account, MANUAL if context.caller.confined_to else ""
    tagged = (each for each in await registry.tag_schedules(context.agent) if each.tag in (ve.tags or ()))
    by_tag, own = any(each.schedule.target in (None, target.name) for each in tagged), schedule_in(ve.source)
    return account, SCHEDULED if own and not (by_tag or schedule_fault(account.quota, own)) else ""


async def _check_quota(context: Context, target: TargetRecord, account: Account, name: str) -> None:
    """Reads the running attempts before the target, so that no concurrent backup is missed."""
    states = (state for state, runs in await registry.states(context.agent) if runs)
    under_way = {state.name for state in states if state.target == target.name} & account.names.keys()
    rows = await planned(context, target, "", Keep() if target.append_only else None)
    live = {ve.name: ve for ve in await documents_of(context.whole_agent, ves.VES)}
    check_room(
        account, target.name, (row for row in rows if is_own(account, row, live)), len(under_way - {name})
    )


async def _ve_called(context: Context, name: str) -> VirtualEnvironment:
    for ve in await documents_of(context.agent, ves.VES, name):
        if ve.name == name:
            return ve
    known = [ve.name for ve in await documents_of(context.agent, ves.VES)]
    if (whole := name.partition(".")[0]) in known:
        raise Refused(f"a backup has a whole VE, and {name} is a VM", hint=f"luc backup create {whole}")
    raise unknown("VE", name, known)


async def _of_cluster(context: Context, target: TargetRecord, labels: dict[str, str]) -> Backup:
    documents = {cluster_backup.DOCUMENT: await cluster_backup.collect(context.agent)}
    return await in_repository(
        target.access, lambda it: it.write(OF_CLUSTER, documents=documents, labels=labels)
    )


async def _of_ve(
    context: Context, target: TargetRecord, ve: VirtualEnvironment, labels: dict[str, str], backup_id: str
) -> Backup:
    for vm in (vm for vm in ve.vms if vm.adopted):
        hint = "luc import makes a VM of it whose disks the cluster manages"
        raise Refused(f"{vm.id} was adopted from libvirt, which looks after its disks", hint=hint)
    checkpoint = await _checkpoint(context, ve, checkpoints.FOR_BACKUP + target.name)
    labels = labels | {LAST_RENAME: str(last_rename(await FORMER_NAMES.values(context.agent)))}
    if checkpoint.ve.life != ve.life and checkpoint.ve.owner != ve.owner:
        raise Refused(f"{ve.name} was replaced meanwhile", hint="try again")
    disks = await volume_versions(context, checkpoint)
    for image in needed_images(checkpoint.ve, disks):
        try:
            await context.agent.check_image(image)
            disks[IMAGE + image] = image
        except UnknownObject as error:
            await context.warn(ve.name, f"the backup lacks an image of {ve.name}: {error.message}")

    def request(name: str) -> protocol.BackUp:
        documents = {DOCUMENT: to_json(checkpoint.ve)}
        marked = labels | {BOARDS: " ".join(boards_of(checkpoint.ve))}
        return protocol.BackUp(
            name, target_of(target.access), ve.name, disks, documents, marked, time_s, backup_id
        )

    time_s = checkpoint.time_s if checkpoint.ve.state is not VeState.SLEEPING else 0.0
    return await job(context.agent, ve.name, request)


async def _checkpoint(context: Context, ve: VirtualEnvironment, mark: str) -> VeCheckpoint:
    """Create the backup's checkpoint, and remove the previous backup's.

    It stays until the next backup: the hosts' disks are based on its versions, so the store keeps those
    anyway.
    """

    async def found() -> list[VeCheckpoint]:
        read = await documents_of(context.agent, checkpoints.CHECKPOINTS, f"{ve.name}/")
        return [each for each in read if not each.void]

    # A suspended VE does not change, and another checkpoint would store its memory again.
    if ve.state is VeState.SLEEPING and (same := [c for c in await found() if checkpoints.of_sleep(c, ve)]):
        return same[-1]
    question = partial(CheckpointVe, ve=ve.name, note=mark, time_s=unix_s())
    for outcome in await managed(quiet(context), question, {ve.name}):
        if outcome.note.startswith("not frozen"):
            await context.warn(
                outcome.vm, f"the backup of {outcome.vm} is only crash-consistent: {outcome.note}"
            )
    if not (mine := [each for each in await found() if each.note == mark]):
        raise Refused(f"the checkpoint of {ve.name} was removed meanwhile", hint="try again")
    for earlier in (each for each in mine[:-1] if each.number != ve.restored):
        with suppress(LucError):  # the next backup tries again
            remove = partial(RemoveCheckpoint, ve=ve.name, number=earlier.number)
            await managed(quiet(context), remove, {ve.name})
    return mine[-1]


async def volume_versions(context: Context, checkpoint: VeCheckpoint, what: str = "backup") -> dict[str, str]:
    """The version of each volume that has data. Raises `Refused` rather than leave one out."""
    lineages = await lineages_of(context.whole_agent)  # an owner's VM may have an admin's disk
    versions, wanted = checkpoints.locate(checkpoint, lineages), kept_volumes(checkpoint.ve)
    missing = [name for name in wanted if name not in versions]
    stored = await context.whole_agent.image_sizes(missing) if missing else {}
    for name in missing:
        volume = lineages[name].current if name in lineages else None
        if name in stored or name in checkpoint.disks or (volume and (volume.hosts or volume.removed)):
            why = f"the newest data of {lineage.said(name)} is not in the store; no {what} was made"
            raise Refused(why, hint="luc disk ls shows where it is")
    return {name: versions[name] for name in wanted if name in versions}
