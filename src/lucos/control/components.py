"""The parts of an agent that API operations use."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol, TypeVar, cast

from lucos.control.agent import AgentContext

if TYPE_CHECKING:
    from lucos.common.streams import ByteStream
    from lucos.control.event_log import EventLog
    from lucos.control.federation.service import Sites
    from lucos.control.journal import Journal
    from lucos.hypervisors.adapters import Guests

T = TypeVar("T")


class Services:
    """The long-lived objects of features, by their class. So `control` imports no feature."""

    def __init__(self) -> None:
        self._services: dict[object, object] = {}

    def add(self, service: T, kind: object = None) -> T:
        """Register and return a service. `kind` names the protocol or class that it stands for."""
        self._services[kind or type(service)] = service
        return service

    def __getitem__(self, kind: Callable[..., T]) -> T:
        return cast("T", self._services[kind])


class TunnelTransport(Protocol):
    async def tunnel(self, node: str, kind: str, argument: str, /) -> ByteStream: ...


class AgentComponents(AgentContext, Protocol):
    transport: TunnelTransport
    hypervisor: Guests
    events: EventLog
    journal: Journal
    sites: Sites
    services: Services

    async def check_image(self, name: str) -> dict[str, str]:
        """The image's `about` metadata. Raises `UnknownObject`, which lists the existing images."""

    async def image_sizes(self, images: list[str], /) -> dict[str, int]:
        """The size in bytes of each image that exists."""

    async def image_usage(self, images: list[str], /) -> dict[str, int]:
        """The bytes that each image uses in the store, excluding its base."""

    def mark_leaving(self, leaving: bool) -> None:
        """Announce whether this host is leaving, so that other hosts move their replicas off it."""

    def stop_soon(self) -> None: ...
