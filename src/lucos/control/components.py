"""The parts of an agent that API operations use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from lucos.control.agent import AgentContext

if TYPE_CHECKING:
    from lucos.actors.real import GrpcTransport
    from lucos.agent.guests.batch_jobs import Jobs
    from lucos.cluster.disk_service import DiskService
    from lucos.cluster.etcd.supervisor import RegistrySupervisor
    from lucos.cluster.join.revocation import Exclusion
    from lucos.cluster.join.server import JoinServer
    from lucos.cluster.renewal.renewer import Renewer
    from lucos.control.event_log import EventLog
    from lucos.control.federation.service import Sites
    from lucos.control.journal import Journal
    from lucos.hypervisors.adapters import Hypervisor
    from lucos.monitoring.doctor.connectivity import Doctor
    from lucos.monitoring.overview.service import OverviewService
    from lucos.power.port import PowerControl


class AgentComponents(AgentContext, Protocol):
    transport: GrpcTransport
    hypervisor: Hypervisor
    disk_service: DiskService
    events: EventLog
    jobs: Jobs
    journal: Journal
    join_server: JoinServer
    exclusion: Exclusion
    keeper: RegistrySupervisor
    renewer: Renewer
    sites: Sites
    doctor: Doctor
    overview: OverviewService

    @property
    def power(self) -> PowerControl: ...

    async def check_image(self, name: str) -> dict[str, str]: ...

    async def image_sizes(self, images: list[str]) -> dict[str, int]: ...

    async def image_room(self, images: list[str]) -> dict[str, int]: ...

    def mark_leaving(self, leaving: bool) -> None:
        """Announce whether this host is leaving, so that other hosts move their replicas off it."""

    def stop_soon(self) -> None: ...
