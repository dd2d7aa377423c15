"""The interface that the agent needs from a hypervisor, and the choice of its adapter."""

from __future__ import annotations

import socket
from typing import Protocol

from lucos.actors import Message
from lucos.hypervisors.common.adapter import Deliver
from lucos.hypervisors.disk_client import Disks
from lucos.hypervisors.libvirt.adapter import LibvirtHypervisor
from lucos.hypervisors.settings import HypervisorSettings
from lucos.hypervisors.timeouts import MigrationProgress
from lucos.model.platform import Platform


class Hypervisor(Protocol):
    """`receive` answers the messages of the port. `LibvirtHypervisor` describes each method."""

    platform: Platform
    disks: Disks

    def receive(self, message: Message, sender: str) -> None: ...
    def describe(self) -> dict[str, str]: ...
    async def start(self) -> None: ...
    async def close(self) -> None: ...
    async def console(self, vm: str) -> int: ...
    async def screen(self, vm: str) -> socket.socket: ...
    async def migration_progress(self, vm: str) -> MigrationProgress | None: ...
    async def unsaved(self, vm: str, data: str = "") -> tuple[int, float, str]: ...


def open_hypervisor(settings: HypervisorSettings, deliver: Deliver) -> Hypervisor:
    return LibvirtHypervisor(settings, deliver)
