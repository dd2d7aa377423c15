"""This host's copy of the hosts' names and addresses, for times when the registry is unreachable."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from lucos.cluster.etcd.state_file import known
from lucos.common.atomic_files import write_durably
from lucos.common.errors import LucError
from lucos.control.config import AgentConfig
from lucos.model.ready import ready


@ready
class _Book(msgspec.Struct, frozen=True):
    """After a split, the `registry` has another id, and other hosts."""

    registry: str
    addresses: dict[str, str]


def read_addresses(config: AgentConfig) -> dict[str, str]:
    with suppress(OSError, LucError, msgspec.MsgspecError):
        book = msgspec.json.decode(_path(config).read_bytes(), type=_Book)
        if book.registry == _registry(config):
            return book.addresses
    return {}


def save_addresses(config: AgentConfig, addresses: Mapping[str, str]) -> None:
    if addresses != read_addresses(config):
        write_durably(_path(config), msgspec.json.encode(_Book(_registry(config), dict(addresses))))


def _registry(config: AgentConfig) -> str:
    return known(config).id if config.registry.managed else ""


def _path(config: AgentConfig) -> Path:
    return Path(config.agent.state_dir) / "hosts.json"
