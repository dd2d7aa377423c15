"""The parts of an agent that API operations use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from lucos.agent.surroundings import Surroundings

if TYPE_CHECKING:
    from lucos.actors.real import GrpcTransport
    from lucos.agent.disks import DiskService
    from lucos.agent.doctor.visits import Doctor
    from lucos.agent.events import EventLog
    from lucos.agent.jobs import Jobs
    from lucos.agent.joining.door import Door
    from lucos.agent.joining.exclusion import Exclusion
    from lucos.agent.operations.journal import Journal
    from lucos.agent.registry.keeper import Keeper
    from lucos.hypervisors.adapters import Hypervisor


class Parts(Surroundings, Protocol):
    transport: GrpcTransport
    hypervisor: Hypervisor
    disk_service: DiskService
    events: EventLog
    jobs: Jobs
    journal: Journal
    door: Door
    exclusion: Exclusion
    keeper: Keeper
    doctor: Doctor

    async def check_image(self, name: str) -> dict[str, str]: ...

    async def image_sizes(self, images: list[str]) -> dict[str, int]: ...

    async def image_room(self, images: list[str]) -> dict[str, int]: ...

    def mark_leaving(self, leaving: bool) -> None:
        """Tell all hosts whether their replicas must leave this one."""

    def stop_soon(self) -> None: ...
