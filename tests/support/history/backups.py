"""The disk service's part in the backups of simulated hosts. The target is real, but gets no disk data."""

from __future__ import annotations

import asyncio
from typing import Any

from lucos.common.errors import UnknownObject
from lucos.simulator.invariants.volumes import VolumeInvariants, Writes
from lucos.storage import protocol
from support.images.simulated_backups import disk_service


class BackupService:
    """A backup lasts as long as its new data needs on the link. `writes` has its content by id."""

    def __init__(self, invariants: VolumeInvariants, link_mibps: float) -> None:
        self._invariants, self._link_mibps = invariants, link_mibps
        self._sent_mib: dict[str, int] = {}
        self.writes: dict[str, dict[str, Writes]] = {}

    async def ask(self, agent: Any, request: Any, _silence_s: float | None = None) -> Any:
        match request:
            case protocol.BackupJobs():
                return {}
            case protocol.RestoreRoom() | protocol.CancelBackupJob():
                return None
            case protocol.BackUp():
                volumes = (name for name, version in request.disks.items() if "@" in version)
                self.writes[request.id] = {name: await self._send(request, name) for name in volumes}
        return await disk_service([], agent, request)

    async def _send(self, request: protocol.BackUp, volume: str) -> Writes:
        written_mib = self._read(request, volume).written
        await asyncio.sleep(max(written_mib - self._sent_mib.get(volume, 0), 0) / self._link_mibps)
        self._sent_mib[volume] = written_mib
        return self._read(request, volume).writes

    def _read(self, request: protocol.BackUp, volume: str) -> Any:
        copies = self._invariants.copies_of(request.disks[volume])
        if (host := request.hosts[volume].name if volume in request.hosts else "") not in copies:
            raise UnknownObject(f"there is no version {request.disks[volume]} on {host or 'the store'}")
        return copies[host]
