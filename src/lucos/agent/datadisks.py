"""What the local API can do with data disks and CDs."""

from __future__ import annotations

import asyncio
from functools import partial

from lucos.actors.ports import REGISTRY, RegistryGet, RegistryReply
from lucos.agent import requests
from lucos.agent.asking import Emit, explained
from lucos.agent.media import check_cd
from lucos.agent.operations import Operations
from lucos.agent.protocol import DiskRow, Outcome
from lucos.environments.diskclaims import DISKS, DiskRecord
from lucos.environments.messages import ChangeCd, ManageDisk
from lucos.environments.survey import locations
from lucos.errors import RegistryFailed
from lucos.model import DataDisk
from lucos.resources.orders import CHECKPOINT_S
from lucos.resources.records import TIMEOUT_S, decode


class DiskOperations(Operations):
    async def disks(self, _: requests.Disks) -> list[DiskRow]:
        reply = await self._agent.runtime.ask(REGISTRY, lambda c: RegistryGet(c, DISKS), TIMEOUT_S)
        assert isinstance(reply, RegistryReply)
        found, error = decode(reply, DiskRecord)
        if error:
            raise await explained(self._agent, RegistryFailed.__name__, error)
        where = locations(await self._survey()) if any(record.vm for record in found) else {}
        kept = [record.disk.kept for record in found]
        room = await asyncio.to_thread(self._agent.hypervisor.disks.room, kept) if kept else {}
        return [
            DiskRow(
                record.disk.name,
                record.disk.size_gib,
                record.vm,
                where.get(record.vm, ""),
                record.disk.image,
                room.get(record.disk.kept, 0) / 2**20,
            )
            for record in found
        ]

    async def cdrom(self, request: requests.Cdrom, emit: Emit) -> Outcome:
        await check_cd(self._agent, request.image)
        question = partial(ChangeCd, vm=request.vm, image=request.image, drive=request.drive)
        return (await self._managed(emit, question, 90.0, {request.vm}))[0]

    async def disk(self, request: requests.Disk, emit: Emit) -> Outcome:
        """Make a data disk, or do something else to one."""
        if request.image:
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
        return (await self._managed(emit, question, CHECKPOINT_S + 30.0, {request.vm}))[0]
