"""Operations on volumes: list, recover or delete from the trash, undo."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from math import inf

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.orders import managed, placed
from lucos.access.owners import growth
from lucos.access.owners.rules import masked, rule
from lucos.access.owners.scope import Scope
from lucos.actors import address
from lucos.actors.disks import LocalDisk, ScrubStatus, StartScrub
from lucos.api import requests
from lucos.api.answers import DeletionRow, DiskRow, Outcome
from lucos.common.errors import InputError, LucError, Refused, Unreachable
from lucos.compat.disk_operations import unrecorded_rows
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.image_checks import update_images
from lucos.control.orders import with_progress
from lucos.control.queries.data_at_risk import ClusterRedundancy
from lucos.control.queries.trackers import REPORT_S, documents_of, lineages_of, reports_of, survey_of
from lucos.control.queries.vjobs import check_name
from lucos.control.table import operation
from lucos.environments.durability import volumes_of
from lucos.environments.messages import ListLosses, ManageAside, Surveyed, UndoVe
from lucos.environments.name_lookup import locations, unknown, ve_of
from lucos.environments.ownership import none_tagged
from lucos.environments.records import checkpoints
from lucos.environments.records.undo_log import UNDO
from lucos.model.entities import pools_of
from lucos.model.lifecycle import VolumeState
from lucos.model.names import spelled
from lucos.model.tags import has_tags
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import memory_seal
from lucos.resources.messages import VOLUME_MANAGER
from lucos.volumes.lineage import Lineage, Volume, Why
from lucos.volumes.records import DISKS, DiskRecord
from lucos.volumes.safety import UNTRACKED, current_risk, safety, trash_reason


class VolumeRows:
    """Builds listing rows from volume records and live host reports."""

    def __init__(
        self, agent: AgentComponents, lineages: Mapping[str, Lineage], redundancy: ClusterRedundancy
    ) -> None:
        self._agent = agent
        self._redundancy = redundancy
        self._lineages = lineages
        self._disks: dict[tuple[str, str], LocalDisk] = {}
        self._replicas: dict[str, str] = {}
        self._absent: set[str] = set()
        self._sizes: dict[str, int] = {}

    async def read(self, answering: Iterable[str], images: list[str]) -> None:
        hosts = {host for lineage in self._lineages.values() for v in lineage.volumes for host in v.hosts}
        answering = {*answering}
        reports = await reports_of(self._agent, hosts & answering)
        self._absent = hosts - reports.keys()
        self._disks = {(host, disk.disk): disk for host, report in reports.items() for disk in report.disks}
        others = {disk.replica for disk in self._disks.values() if disk.replica_id} - hosts
        for report in (reports | await reports_of(self._agent, others & answering)).values():
            self._replicas |= report.replicas
        with suppress(LucError):  # the store is unreachable
            self._sizes = await self._agent.image_sizes(images) if images else {}

    def row(self, name: str, volume: Volume) -> DiskRow:
        host = volume.hosts[-1] if volume.hosts else ""
        disk = self._disks.get((host, volume.disk))
        size_bytes = disk.size_bytes if disk else self._sizes.get(self._lineages[name].image_of(volume), 0)
        risk = self._redundancy.volume_risk(self._lineages[name].image_of(volume))
        scrub = disk.scrub if disk and disk.scrub else ScrubStatus()
        damage = f"; damaged: {scrub.damage}" if scrub.damage else ""
        is_data, has_base = name.endswith(OF_DISK), not memory_seal(name)
        return DiskRow(
            name.removesuffix(OF_DISK),
            0,
            "" if is_data else name,
            host,
            size_mib=size_bytes / 2**20,
            id=volume.id,
            kind="data" if is_data else "memory" if memory_seal(name) else "vm",
            state=volume.state,
            hosts=volume.hosts,
            unsaved_mib=(disk or volume).unsaved_bytes / 2**20,
            safety=safety(volume, disk, self._absent, risk) + damage,
            at_risk=UNSET if volume.fresh else current_risk(disk, risk) or UNSET,
            scrubbed_s=scrub.ended_s or UNSET,
            scrub=scrub.progress or ("not compared with its replica" if scrub.uncompared else UNSET),
            damage=scrub.damage or UNSET,
            why=trash_reason(volume),
            fetched=disk.fetched if disk and has_base else "",
            replica_fetched=self._replica_fetched(disk) if disk and has_base else "",
        )

    def _replica_fetched(self, disk: LocalDisk) -> str:
        return self._replicas.get(disk.replica_id, "unknown" if disk.replica and disk.fetched else "")


@operation(requests.Disks, needs=Permission.LOOK, owners=rule("volumes set_aside tags", masked))
async def disks(context: Context, request: requests.Disks) -> list[DiskRow]:
    if request.set_aside:
        if request.tags:
            raise InputError("disks in the trash have no tags", hint="leave --tag out")
        return await _trash_rows(context)
    every = await documents_of(context.agent, DISKS)
    found = [record for record in every if has_tags(record.tags, request.tags)]
    if request.tags and not found:
        raise none_tagged("disk", request.tags, (tag for record in every for tag in record.tags))
    where = locations(await survey_of(context.agent)) if any(record.vm for record in found) else {}
    kept = [record.disk.kept for record in found]
    used_bytes = await context.agent.image_usage(kept) if kept else {}
    images = [*kept, *(each.disk.image for each in found if each.disk.image)]
    sizes = await context.agent.image_sizes(images) if images else {}
    rows = await _current_rows(context) if found or request.volumes else []
    others = {(row.kind, row.name): row for row in rows}

    def data_row(record: DiskRecord) -> DiskRow:
        disk = record.disk
        used = used_bytes.get(disk.kept) or record.vm in where  # without a record: by an earlier release
        unrecorded = DiskRow(disk.name, 0, safety=UNTRACKED if used else "no VM has written to it")
        return replace(
            others.pop(("data", disk.name), unrecorded),
            size_gib=disk.size_gib,
            vm=record.vm,
            node=where.get(record.vm, ""),
            image=disk.image,
            owner=record.owner,
            tags=record.tags,
            room_mib=used_bytes.get(disk.kept, 0) / 2**20,
            size_mib=max(1024.0 * disk.size_gib, sizes.get(disk.kept, sizes.get(disk.image, 0)) / 2**20),
        )

    data = [*map(data_row, found)]
    return [*data, *others.values()] if request.volumes and not request.tags else data


async def _volume_rows(
    context: Context, *, in_trash: bool
) -> tuple[Surveyed, list[tuple[str, Volume, DiskRow]]]:
    """A survey, and each volume with its name and row."""
    lineages, survey = await lineages_of(context.agent), await survey_of(context.agent)
    volumes = [
        (name, volume)
        for name, lineage in lineages.items()
        for volume in lineage.volumes
        if bool(volume.why) is in_trash and volume.state is not VolumeState.DELETED
    ]
    rows = VolumeRows(context.agent, lineages, ClusterRedundancy(survey.snapshots, lineages.values()))
    await rows.read(survey.snapshots, [lineages[name].image_of(v) for name, v in volumes if not v.hosts])
    return survey, [(name, volume, rows.row(name, volume)) for name, volume in volumes]


async def _current_rows(context: Context) -> list[DiskRow]:
    survey, volumes = await _volume_rows(context, in_trash=False)
    vms = [vm for ve in survey.ves for vm in ve.vms]
    attached = set(volumes_of(vms))
    pools = pools_of(vms) if any(vm.pools for vm in vms) else {}
    rows = [
        replace(row, pool=pools.get(name, ""), vm=row.vm if name in attached else "")
        for name, _, row in volumes
    ]
    unrecorded = {vm.id for vm in vms if not (vm.fresh or vm.adopted)} - {name for name, _, _ in volumes}
    return [*rows, *await unrecorded_rows(context, sorted(unrecorded))]


async def _trash_rows(context: Context) -> list[DiskRow]:
    _, volumes = await _volume_rows(context, in_trash=True)
    needed = checkpoints.naming(await documents_of(context.agent, checkpoints.CHECKPOINTS))
    lineages = await lineages_of(context.agent)

    def with_expiry(name: str, row: DiskRow, volume: Volume) -> DiskRow:
        owners = (volume, *lineages[name].dependents(volume)) if name in lineages else (volume,)
        for checkpoint in filter(None, (needed.get(it.id) for it in owners)):
            return replace(row, kept_for=f"checkpoint {checkpoint.number} of {checkpoint.ve.name}")
        left_s = max(context.agent.config.volumes.limit_s(volume) - volume.kept_s, 0.0)
        never_expires = left_s == inf or volume.state is VolumeState.STRANDED
        return replace(row, expires_s=None if never_expires else left_s)

    return [with_expiry(name, replace(row, vm=""), volume) for name, volume, row in volumes]


@operation(
    requests.Recover, needs=Permission.OPERATE, owners=rule("disk restart", growth.recover, id=Scope.volume)
)
async def recover(context: Context, request: requests.Recover) -> Outcome:
    names = {name for name, it in (await lineages_of(context.agent)).items() if it.find(request.id.lower())}
    if request.disk:
        names.add(request.disk + OF_DISK)
    question = partial(
        ManageAside,
        verb="recover",
        id=request.id.lower(),
        disk=request.disk or "",
        restart=request.restart,
    )
    return (await managed(context, question, names or {request.id}))[0]


@operation(requests.Discard, needs=Permission.OPERATE, owners=rule(id=Scope.volume))
async def discard(context: Context, request: requests.Discard) -> list[Outcome]:
    question = partial(ManageAside, verb="rm" if request.id else "purge", id=request.id.lower())
    return await managed(context, question, {request.id})


@operation(requests.Deletions, needs=Permission.LOOK, owners=rule())
async def deletions(context: Context, _: requests.Deletions) -> list[DeletionRow]:
    rows, newer = [], Counter[str]()
    for each in reversed(await documents_of(context.agent, UNDO)):
        if each.command is Why.RM:
            vms = tuple(name for name in each.volumes if not name.endswith(OF_DISK))
            left_s = max(context.agent.config.volumes.undo_s - each.kept_s, 0.0)
            rows.append(DeletionRow(each.ve.name, vms, left_s, newer[each.ve.name]))
        newer[each.ve.name] += 1
    return sorted(rows, key=lambda row: row.ve)


@operation(requests.Undo, needs=Permission.OPERATE, owners=rule(work=growth.undo, ve=Scope.ve_of_vm))
async def undo(context: Context, request: requests.Undo) -> list[Outcome]:
    undos = await documents_of(context.agent, UNDO)
    name = ve_of(request.ve)
    name = spelled(name, (undo.ve.name for undo in undos)) or name
    await check_name(context, name)
    about = {
        name,
        f"{name}.*",
        *(volume for undo in undos if undo.ve.name == name for volume in undo.volumes),
    }
    outcomes = await placed(context, partial(UndoVe, ve=name), about)
    if any(undo.ve.name == name and undo.ve.span and undo.ended_ve for undo in undos):
        await context.warn(
            name, f"{name} spanned sites, and each site has its own trash: name it SITE/{name}"
        )
    return outcomes


@operation(requests.Store, needs=Permission.OPERATE, recorded=False, owners=rule(image=Scope.image))
async def store(context: Context, request: requests.Store) -> None:
    await with_progress(context, update_images(context.agent, [request.image]), {request.image})


@operation(requests.ScrubDisk, needs=Permission.GOVERN)
async def scrub_disk(context: Context, request: requests.ScrubDisk) -> Outcome:
    agent, name = context.agent, request.disk
    lineages = (await lineages_of(agent)).values()
    volumes = {it.name.removesuffix(OF_DISK): it.current for it in lineages if it.current}
    if name not in volumes:
        raise unknown("disk with data", name, volumes)
    if not (volume := volumes[name]).hosts:
        raise Refused(f"no host has the disk {name}", hint="luc image verify reads the image store")
    host = volume.hosts[-1]
    if not (report := (await reports_of(agent, [host])).get(host)):
        raise Unreachable(f"{name} is on {host}, which does not answer", hint="luc host ls shows the hosts")
    disk = next((it for it in report.disks if it.disk == volume.disk), None)
    if disk is None or disk.arriving or disk.unavailable:
        raise Refused(f"{name} cannot be read on {host} now", hint="luc disk ls says why")
    if disk.shared:
        raise Refused(f"{name} is in a shared pool", hint="scrub that pool on its file server")
    if not disk.scrub:
        raise Refused(f"the disk service of {host} is too old for scrubs", hint="luc cluster upgrade")
    order = partial(StartScrub, disk=disk.disk, overwrite_replica=request.overwrite_replica)
    await call(agent, address(host, VOLUME_MANAGER), order, REPORT_S)
    return Outcome(name, True, node=host, note="luc disk ls shows the progress and the result")


@operation(requests.Losses, needs=Permission.LOOK)
async def losses(context: Context, request: requests.Losses) -> list[str]:
    host = request.node or context.agent.node
    volumes = await managed(context, partial(ListLosses, node=host), set())
    redundancy = ClusterRedundancy((await survey_of(context.agent)).snapshots)
    return [*(outcome.note for outcome in volumes), *redundancy.store_losses(host)]
