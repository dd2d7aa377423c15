"""API operations on volumes: list them, bring back or delete those that are set aside, undo."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from math import inf

from msgspec.structs import replace

from lucos.actors.keeping import LocalDisk
from lucos.agent.asking import Emit, documents_of, lineages_of, reports_of
from lucos.agent.media import update_images
from lucos.agent.operations import Operations
from lucos.agent.parts import Parts
from lucos.api import requests
from lucos.api.answers import DiskRow, Outcome
from lucos.environments import checkpoints
from lucos.environments.messages import ListLosses, ManageAside, UndoVe
from lucos.environments.protection import volumes_of
from lucos.environments.survey import ve_of
from lucos.environments.undolog import UNDO, Undo
from lucos.errors import LucError
from lucos.model import VeCheckpoint
from lucos.model.datadisk import OF_DISK
from lucos.model.lifecycle import VolumeState
from lucos.model.names import spelled
from lucos.volumes.lineage import Lineage, Volume
from lucos.volumes.safety import REASONS, UNTRACKED, safety


class VolumeRows:
    """The rows of volumes, with what their hosts say now."""

    def __init__(self, agent: Parts, lineages: Mapping[str, Lineage]) -> None:
        self._agent = agent
        self._lineages = lineages
        self._disks: dict[tuple[str, str], LocalDisk] = {}
        self._absent: set[str] = set()
        self._sizes: dict[str, int] = {}

    async def read(self, answering: Iterable[str], images: list[str]) -> None:
        hosts = {host for lineage in self._lineages.values() for v in lineage.volumes for host in v.hosts}
        reports = await reports_of(self._agent, hosts & {*answering})
        self._absent = hosts - reports.keys()
        self._disks = {(host, disk.disk): disk for host, report in reports.items() for disk in report.disks}
        with suppress(LucError):  # the store is away
            self._sizes = await self._agent.image_sizes(images) if images else {}

    def row(self, name: str, volume: Volume) -> DiskRow:
        host = volume.hosts[-1] if volume.hosts else ""
        disk = self._disks.get((host, volume.disk))
        size_bytes = disk.size_bytes if disk else self._sizes.get(self._lineages[name].image_of(volume), 0)
        is_data = name.endswith(OF_DISK)
        return DiskRow(
            name.removesuffix(OF_DISK),
            0,
            "" if is_data else name,
            host,
            size_mib=size_bytes / 2**20,
            id=volume.id,
            kind="data" if is_data else "vm",
            state=volume.state,
            hosts=volume.hosts,
            unsaved_mib=(disk or volume).unsaved_bytes / 2**20,
            safety=safety(volume, disk, self._absent),
            why=REASONS[volume.why] if volume.why else "",
        )


class VolumeOperations(Operations):
    async def _volume_rows(self, *, aside: bool) -> list[DiskRow]:
        """The volumes that have names, or those that are set `aside`."""
        lineages, survey = await lineages_of(self._agent), await self._survey()
        volumes = [
            (name, volume)
            for name, lineage in lineages.items()
            for volume in lineage.volumes
            if bool(volume.why) is aside and volume.state is not VolumeState.DELETED
        ]
        rows = VolumeRows(self._agent, lineages)
        await rows.read(survey.snapshots, [lineages[name].image_of(v) for name, v in volumes if not v.hosts])
        if not aside:
            known = {*volumes_of(vm for ve in survey.ves for vm in ve.vms)}
            found = ((name, rows.row(name, volume)) for name, volume in volumes)
            kept = {vm.id for ve in survey.ves for vm in ve.vms if not (vm.fresh or vm.adopted)}
            earlier = await self._unrecorded_rows(sorted(kept - {name for name, _ in volumes}))
            return [*(row if name in known else replace(row, vm="") for name, row in found), *earlier]
        needed = checkpoints.naming(await documents_of(self._agent, checkpoints.PREFIX, VeCheckpoint))
        settings = self._agent.config.volumes

        def timed(row: DiskRow, volume: Volume) -> DiskRow:
            left_s = max(settings.limit_s(volume) - volume.kept_s, 0.0)
            if each := needed.get(volume.id):
                return replace(row, kept_for=f"checkpoint {each.number} of {each.ve.name}")
            return replace(
                row, expires_s=None if left_s == inf or volume.state is VolumeState.STRANDED else left_s
            )

        return [timed(replace(rows.row(name, volume), vm=""), volume) for name, volume in volumes]

    async def _unrecorded_rows(self, vms: list[str]) -> list[DiskRow]:
        """The disks of VMs that an earlier release has stopped. They get a record at their next start."""
        sizes: dict[str, int] = {}
        with suppress(LucError):  # the store is away
            sizes = await self._agent.image_sizes(vms) if vms else {}
        return [
            DiskRow(vm, 0, vm, size_mib=sizes[vm] / 2**20, kind="vm", safety=UNTRACKED)
            for vm in vms
            if vm in sizes
        ]

    async def recover(self, request: requests.Recover, emit: Emit) -> Outcome:
        names = {name for name, it in (await lineages_of(self._agent)).items() if it.find(request.id.lower())}
        question = partial(
            ManageAside,
            verb="recover",
            id=request.id.lower(),
            disk=request.disk or "",
            restart=request.restart,
        )
        return (await self._managed(emit, question, names or {request.id}))[0]

    async def discard(self, request: requests.Discard, emit: Emit) -> list[Outcome]:
        question = partial(ManageAside, verb="rm" if request.id else "purge", id=request.id.lower())
        return await self._managed(emit, question, {request.id})

    async def undo(self, request: requests.Undo, emit: Emit) -> list[Outcome]:
        undos = await documents_of(self._agent, UNDO, Undo)
        name = ve_of(request.ve)
        name = spelled(name, (undo.ve.name for undo in undos)) or name
        await self._check_name(name)
        about = {
            name,
            f"{name}.*",
            *(volume for undo in undos if undo.ve.name == name for volume in undo.volumes),
        }
        return await self._placed(emit, partial(UndoVe, ve=name), about)

    async def store(self, request: requests.Store, emit: Emit) -> None:
        await self._narrated(emit, update_images(self._agent, [request.image]), {request.image})

    async def losses(self, request: requests.Losses, emit: Emit) -> list[str]:
        question = partial(ListLosses, node=request.node or self._agent.node)
        return [outcome.note for outcome in await self._managed(emit, question, set())]
