"""What the disks of VMs take of their hosts' drives."""

from __future__ import annotations

from lucos.model.moving import LARGE_MIB
from lucos.resources.messages import DriveMeasured


class Drive:
    """This host's drive as last measured, and the disks that have come since."""

    def __init__(self) -> None:
        self._measured = DriveMeasured({})
        self._arrived_mib: dict[str, int] = {}

    def measured(self, reading: DriveMeasured) -> None:
        self._measured = reading
        self._arrived_mib = {vm: mib for vm, mib in self._arrived_mib.items() if vm not in reading.disk_mib}

    def arrived(self, vm: str, disk_mib: int) -> None:
        if disk_mib and vm not in self._measured.disk_mib:
            self._arrived_mib[vm] = disk_mib

    def gone(self, vm: str) -> None:
        self._arrived_mib.pop(vm, None)

    @property
    def room_mib(self) -> int | None:
        room_mib = self._measured.room_mib
        return None if room_mib is None else room_mib - sum(self._arrived_mib.values())

    @property
    def has_large(self) -> bool:
        return max((0, *self._measured.disk_mib.values(), *self._arrived_mib.values())) >= LARGE_MIB

    def disk_mib(self, vm: str) -> int:
        return self._measured.disk_mib.get(vm) or self._arrived_mib.get(vm, 0)
