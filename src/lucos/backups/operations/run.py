"""Creates backups. The disk service sends a snapshot of the VE to the target."""

from __future__ import annotations

import asyncio
from functools import partial

from msgspec.structs import replace

from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.access.quotas.backups import MANUAL, SCHEDULED, check_backup_quota, is_own, schedule_fault
from lucos.api import requests
from lucos.api.backups import OF_CLUSTER
from lucos.backups.control import cluster_backup
from lucos.backups.control.targets import in_repository, job, note, probe_from
from lucos.backups.operations import owners
from lucos.backups.operations.relay import at_target, relay, rows_at
from lucos.backups.operations.snapshots import Snapshot, needs_checkpoint, snapshot
from lucos.backups.operations.upkeep import planned
from lucos.backups.rows import (
    ACCOUNT,
    BOARDS,
    CHARGE,
    HOST,
    LAST_RENAME,
    LUC,
    NOTE,
    NUMBER,
    OWNER,
    SITE,
    target_of,
)
from lucos.cluster.disk_service import storage_address
from lucos.common.errors import LucError, OperationFailed, Refused, UnknownObject
from lucos.common.plain import amount
from lucos.control import backup_targets as registry
from lucos.control.arguments.selection import for_each
from lucos.control.context import Caller, Context, Permission
from lucos.control.queries.trackers import documents_of, lineages_of, member_of
from lucos.control.queries.volume_versions import volume_versions
from lucos.control.table import operation
from lucos.environments.accounts import ACCOUNTS, Account
from lucos.environments.backups.contents import DOCUMENT, IMAGE, kept_volumes, needed_images
from lucos.environments.backups.former_names import FORMER_NAMES, last_rename
from lucos.environments.backups.records import TargetRecord
from lucos.environments.backups.retention import boards_of, display_name
from lucos.environments.backups.schedules import schedule_in, tag_schedules_of
from lucos.environments.name_lookup import unknown
from lucos.environments.records import ves
from lucos.environments.records.checkpoints import supersede
from lucos.images.peer import Peer
from lucos.model import Outcome, VeState, VirtualEnvironment, to_json
from lucos.model.actions import BY
from lucos.model.events import EventKind
from lucos.model.ve.backup import Keep
from lucos.model.vm.volume import seal_of
from lucos.storage import protocol
from lucos.storage.repository import Backup
from lucos.storage.repository.streams import PIECE_BYTES
from lucos.volumes import lineage

AT_ONCE = 2
PROBES_MAX = 8
TRIES = 5
"""A backup starts again if a disk leaves its host. It does not send data twice."""
SCHEDULER = Caller("schedule", permissions=frozenset(Permission))


class _SealLost(OperationFailed):
    pass


@operation(
    requests.RunBackup, needs=Permission.OPERATE, owners=rule("target note tags", owners.run, ve=Scope.ve)
)
async def run_backup(context: Context, request: requests.RunBackup) -> list[Outcome]:
    turn = asyncio.Semaphore(AT_ONCE)

    async def one(context: Context, target: TargetRecord, name: str) -> list[Outcome]:
        async with turn:
            for _ in range(TRIES):
                if node := await _nearer_host(context, target, name):
                    return await relay(context, replace(request, ve=name, target=target.name, tags=()), node)
                try:
                    return [await _back_up_in_turn(context, target, name, request.note)]
                except _SealLost as error:
                    why = error.message
                    note(context.agent, EventKind.VM_PROGRESS, name, f"{why}; the backup starts again")
            note(context.agent, EventKind.BACKUP_FAILED, name, f"to {target.name}: {why}")
            raise OperationFailed(why, hint="try again; what has arrived at the target is not sent twice")

    async def work(context: Context, target: TargetRecord) -> list[Outcome]:
        if target.site:
            why = f"only {target.site} backs up to {target.name}, as that site can read all of it"
            raise Refused(why, hint=f"luc --site {target.site} backup create VE")
        return await for_each(context, request.ve, request.tags, partial(one, context, target))

    return await at_target(context, request, request.target, work)


async def _nearer_host(context: Context, target: TargetRecord, name: str) -> str:
    """A host that reaches the target, if all disks of the VE are at other sites than this host.

    Each site uses the same host, because a host that makes backups caches the index of the whole target.
    """
    agent = context.whole_agent
    sites = {each.node: each.site for each in agent.members() if each.present and not each.witness}
    if name == OF_CLUSTER or len({*sites.values()}) < 2:
        return ""
    ve, lineages = await _ve_called(context, name), await lineages_of(agent)
    volumes = (lineages[each].current for each in kept_volumes(ve) if each in lineages)
    homes = {sites.get(volume.hosts[-1]) for volume in volumes if volume and volume.hosts}
    if sites.get(agent.node) in homes or needs_checkpoint(ve):
        return ""
    for node in sorted(node for node, site in sites.items() if site in homes)[:PROBES_MAX]:
        if not await probe_from(context.agent, [node], target.name):
            return node
    return ""


async def _back_up_in_turn(context: Context, target: TargetRecord, name: str, remark: str) -> Outcome:
    if name != OF_CLUSTER:
        await _ve_called(context, name)
    what = f"another backup of {display_name(name)} to {target.name}"
    async with registry.turn(context.agent, target.name, name, what, partial(context.progress, name)):
        return await _back_up(context, target, name, remark)


async def _back_up(context: Context, target: TargetRecord, name: str, remark: str) -> Outcome:
    agent, by = context.agent, {BY: context.caller.name}
    ve = await _ve_called(context, name) if name != OF_CLUSTER else None
    labels = {LUC: await registry.luc_id(agent), HOST: agent.node} | ({NOTE: remark} if remark else {})
    labels |= {SITE: agent.sites.name} if agent.sites.federated else {}
    account, charge = await _payer(context, target, ve) if ve else (None, "")
    if account:
        labels |= {OWNER: account.owner, ACCOUNT: repr(account.since_s), CHARGE: charge}
        if charge == MANUAL:  # a refusal is no failed backup
            await _check_quota(context, target, account, name)
    began_s = asyncio.get_running_loop().time()
    async with registry.attempt(agent, target.name, name, manual=context.caller != SCHEDULER) as own:
        try:
            if account and charge:
                await _check_quota(context, target, account, name)
            rows = [row for row in await rows_at(context, target) if name in (row.name, row.made_as)]
            labels[NUMBER] = str(max((row.number for row in rows), default=0) + 1)
            parent = max(rows, key=lambda row: (not row.foreign, row.number)).id if rows else ""
            backup = await (
                _of_ve(context, target, ve, labels, own, parent)
                if ve
                else _of_cluster(context, target, labels)
            )
        except _SealLost:
            raise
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
    tagged = tag_schedules_of(ve, await registry.tag_schedules(context.agent))
    by_tag, own = any(each.schedule.target in (None, target.name) for each in tagged), schedule_in(ve.source)
    return account, SCHEDULED if own and not (by_tag or schedule_fault(account.quota, own)) else ""


async def _check_quota(context: Context, target: TargetRecord, account: Account, name: str) -> None:
    """Reads the running attempts before the target, so that no concurrent backup is missed."""
    states = (state for state, runs in await registry.states(context.agent) if runs)
    under_way = {state.name for state in states if state.target == target.name} & account.names.keys()
    rows = await planned(context, target, "", Keep() if target.append_only else None)
    live = {ve.name: ve for ve in await documents_of(context.whole_agent, ves.VES)}
    check_backup_quota(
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
    context: Context,
    target: TargetRecord,
    ve: VirtualEnvironment,
    labels: dict[str, str],
    backup_id: str,
    parent: str,
) -> Backup:
    for vm in (vm for vm in ve.vms if vm.adopted):
        hint = "luc import makes a VM of it whose disks the cluster manages"
        raise Refused(f"{vm.id} was adopted from libvirt, which looks after its disks", hint=hint)
    async with snapshot(context, ve, target.name) as taken:
        labels = labels | {LAST_RENAME: str(last_rename(await FORMER_NAMES.values(context.agent)))}
        if taken.checkpoint.ve.life != ve.life and taken.checkpoint.ve.owner != ve.owner:
            raise Refused(f"{ve.name} was replaced meanwhile", hint="try again")
        if context.caller != SCHEDULER:  # first, as a backup succeeds even if the registry fails later
            await supersede(context.whole_agent, taken.checkpoint)
        return await _send(context, target, taken, labels, backup_id, parent)


async def _send(
    context: Context,
    target: TargetRecord,
    taken: Snapshot,
    labels: dict[str, str],
    backup_id: str,
    parent: str,
) -> Backup:
    checkpoint, ve = taken.checkpoint, taken.checkpoint.ve
    disks = await volume_versions(context, checkpoint)
    hosts = {
        name: await _peer(context, taken, name)
        for name in disks
        if seal_of(disks[name]) and name not in taken.stored
    }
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
            name,
            target_of(target.access),
            ve.name,
            disks,
            documents,
            marked,
            time_s,
            backup_id,
            PIECE_BYTES,
            parent,
            hosts,
        )

    time_s = checkpoint.time_s if checkpoint.ve.state is not VeState.SLEEPING else 0.0
    try:
        return await job(context.agent, ve.name, request)
    except UnknownObject as error:
        raise (_SealLost(error.message) if hosts else error) from None


async def _peer(context: Context, taken: Snapshot, volume: str) -> Peer:
    node = taken.hosts.get(volume, "")
    if not (node and (member := await member_of(context.whole_agent, node))):
        raise _SealLost(f"{lineage.display_name(volume)} has left its host")
    return Peer(node, storage_address(member), context.agent.config.images.port)
