"""The components of a simulated agent. Simulated hosts run no etcd member and have no certificates."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from lucos.agent.controllers.controller import Controller
from lucos.api.answers import KeyState
from lucos.model import Event


class SimulatedVoters:
    """As `RegistrySupervisor` with an external registry: no host is a voter."""

    async def keepers(self) -> set[str]:
        return set()

    async def leave(self) -> None:
        pass

    async def remove(self, _node: str) -> None:
        pass


class SimulatedExclusion:
    def close(self) -> None:
        pass


class SimulatedRenewer(Controller):
    """For a host without key files. A host with key files can run the real `Renewer`."""

    name = "key-renewal"
    period_s = 3600.0

    async def step(self) -> None:
        pass

    def hurry(self) -> None:
        pass

    def notice(self, _node: str, _time_s: float) -> bytes:
        return b""

    async def state(self) -> KeyState:
        return KeyState(0.0, 0.0)


@dataclass
class SimulatedDiskService:
    forget_host: Callable[[str], None]


@dataclass
class SimulatedEventLog:
    """Passes events to `record`. By default, subscribers receive no events."""

    record: Callable[[Event], None]
    follow: Callable[[], asyncio.Queue[Event]] = asyncio.Queue
    unfollow: Callable[[asyncio.Queue[Event]], None] = lambda _: None

    def ask_peers(self, _nodes: Iterable[str]) -> None:
        pass
