"""API operations on data disks and CDs."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from lucos.agent.asking import Emit, documents_of
from lucos.agent.media import check_cd
from lucos.agent.risk import tell_risk
from lucos.agent.volumes import VolumeOperations
from lucos.api import requests
from lucos.api.answers import DiskRow, Info, Outcome
from lucos.environments.diskclaims import DISKS, DiskRecord
from lucos.environments.messages import ChangeCd, ManageDisk
from lucos.environments.survey import locations, unknown
from lucos.errors import UnknownObject
from lucos.model import DataDisk, Detail
from lucos.model.datadisk import OF_DISK
from lucos.volumes.safety import UNTRACKED


class DiskOperations(VolumeOperations):
    async def disks(self, request: requests.Disks) -> list[DiskRow]:
        if request.set_aside:
            return await self._volume_rows(aside=True)
        found = await documents_of(self._agent, DISKS, DiskRecord)
        where = locations(await self._survey()) if any(record.vm for record in found) else {}
        kept = [record.disk.kept for record in found]
        room = await self._agent.image_room(kept) if kept else {}
        images = [*kept, *(each.disk.image for each in found if each.disk.image)]
        sizes = await self._agent.image_sizes(images) if images else {}
        rows = await self._volume_rows(aside=False) if found or request.volumes else []
        others = {(row.kind, row.name): row for row in rows}

        def data_row(record: DiskRecord) -> DiskRow:
            disk = record.disk
            used = room.get(disk.kept) or record.vm in where  # without a record: by an earlier release
            unrecorded = DiskRow(disk.name, 0, safety=UNTRACKED if used else "no VM has written to it")
            return replace(
                others.pop(("data", disk.name), unrecorded),
                size_gib=disk.size_gib,
                vm=record.vm,
                node=where.get(record.vm, ""),
                image=disk.image,
                room_mib=room.get(disk.kept, 0) / 2**20,
                size_mib=max(1024.0 * disk.size_gib, sizes.get(disk.kept, sizes.get(disk.image, 0)) / 2**20),
            )

        data = [*map(data_row, found)]
        return [*data, *others.values()] if request.volumes else data

    async def cdrom(self, request: requests.Cdrom, emit: Emit) -> Outcome:
        await check_cd(self._agent, request.image)
        question = partial(ChangeCd, vm=request.vm, image=request.image, drive=request.drive)
        return (await self._managed(emit, question, {request.vm}))[0]

    async def info(self, request: requests.Info) -> Info:
        """Also describes data disks: by `NAME+disk`, or by a name that nothing else has."""
        name = request.name.removesuffix(OF_DISK)
        try:
            return await super().info(request)
        except UnknownObject:
            known = [record.disk.name for record in await documents_of(self._agent, DISKS, DiskRecord)]
            if name not in known:
                if name == request.name:
                    raise
                raise unknown("disk", name, known) from None
        facts: dict[str, Detail] = {}
        for row in await self.disks(requests.Disks()):
            if row.name == name:
                facts = {
                    "size": f"{round(row.size_mib / 1024, 3):g} GiB" if row.size_mib else "",
                    "image": row.image,
                    "vm": row.vm or "none",
                }
                facts |= {"node": row.node, "in store": f"{row.room_mib:.1f} MiB"}
                if row.node:
                    facts |= await tell_risk(self._agent.runtime, row.vm, row.node, name)
        return Info("disk", name, facts=facts)

    async def disk(self, request: requests.Disk, emit: Emit) -> Outcome:
        if request.image:
            await self.store(requests.Store(request.image), emit)
            await self._agent.check_image(request.image)
        question = partial(
            ManageDisk,
            verb=request.verb,
            disk=DataDisk(request.disk, request.size_gib, request.image),
            vm=request.vm,
            version=request.version,
            note=request.note,
            from_store=request.from_store,
        )
        return (await self._managed(emit, question, {request.vm, request.disk}))[0]
