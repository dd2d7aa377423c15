"""The parts of an agent that API operations use."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

from lucos.control.agent import AgentContext

if TYPE_CHECKING:
    from lucos.actors.real import GrpcTransport
    from lucos.control.event_log import EventLog
    from lucos.control.federation.service import Sites
    from lucos.control.journal import Journal
    from lucos.hypervisors.adapters import Hypervisor

T = TypeVar("T")


class Services:
    """The long-lived objects of features, by their class. So `control` imports no feature."""

    def __init__(self, services: Mapping[Any, object]) -> None:
        self._services = services

    def __getitem__(self, kind: Callable[..., T]) -> T:
        return cast("T", self._services[kind])


class AgentComponents(AgentContext, Protocol):
    transport: GrpcTransport
    hypervisor: Hypervisor
    events: EventLog
    journal: Journal
    sites: Sites

    @property
    def services(self) -> Services: ...

    async def check_image(self, name: str) -> dict[str, str]: ...

    async def image_sizes(self, images: list[str]) -> dict[str, int]: ...

    async def image_room(self, images: list[str]) -> dict[str, int]: ...

    def mark_leaving(self, leaving: bool) -> None:
        """Announce whether this host is leaving, so that other hosts move their replicas off it."""

    def stop_soon(self) -> None: ...
