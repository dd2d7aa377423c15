"""What a simulated agent has in place of key files, a disk service and a state folder."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from lucos.agent.controllers.controller import Controller
from lucos.api.answers import KeyState


class NoKeys(Controller):
    """In place of `Renewer` and `Exclusion`, until `SimulatedAgent.use_key_files` is called."""

    name = "no-keys"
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
class SimulatedActorStore:
    load: Callable[[str], bytes | None]
    save: Callable[[str, bytes], None]
