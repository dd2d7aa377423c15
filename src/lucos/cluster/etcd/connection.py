"""Opens the configured registry."""

from __future__ import annotations

from pathlib import Path
from ssl import Purpose

from lucos.actors.real import EtcdRegistry, SqliteRegistry
from lucos.actors.real.threaded_registry import Deliver
from lucos.cluster.disk_service import certificates
from lucos.control.config import AgentConfig


def open_registry(
    config: AgentConfig, endpoints: list[str], deliver: Deliver
) -> SqliteRegistry | EtcdRegistry:
    """`endpoints` come from `endpoints_of`, and may be changed later."""
    if not endpoints:
        return SqliteRegistry(Path(config.registry.path), deliver)
    secure = any(url.startswith("https:") for url in endpoints)
    tls = certificates(config).context(Purpose.SERVER_AUTH) if secure else None
    return EtcdRegistry(endpoints, tls, deliver)


def place_of(config: AgentConfig) -> str:
    """The registry's location, for messages."""
    registry = config.registry
    if registry.managed:
        return "etcd of the cluster"
    return f"etcd at {registry.etcd[0]}" if registry.etcd else f"file {registry.path}"
