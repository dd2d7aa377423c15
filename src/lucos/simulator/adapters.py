"""A simulated agent's stand-ins for key files, real guests, WireGuard, a disk service and a state folder."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from lucos.api.answers import KeyState
from lucos.common.clock import unix_s
from lucos.common.errors import Refused
from lucos.control.controller import Controller
from lucos.networks.encryption import KEY_BYTES, Endpoint, Keys


class NoKeys(Controller):
    """In place of `Renewer` and `Exclusion`, until `SimulatedAgent.use_key_files` is called."""

    name = "no-keys"
    period_s = 3600.0

    async def step(self) -> None:
        pass

    def hurry(self) -> None:
        pass

    def certificate_left_s(self) -> float:
        return float("inf")

    def notice(self, _node: str, _time_s: float) -> bytes:
        return b""

    async def state(self) -> KeyState:
        return KeyState(0.0, 0.0)


class NoGuests:
    """In place of the hypervisor's direct calls, and of the tunnels to guests on other hosts."""

    async def _refuse(self, *_args: Any, **_options: Any) -> NoReturn:
        raise Refused("this operation needs a real guest", hint="luc lab up starts real hosts")

    console = screen = migration_progress = unsaved = tunnel = _refuse


class _SilentUdp:
    port = 1

    async def receive(self) -> list[bytes]:
        return await asyncio.Future[list[bytes]]()

    def send(self, datagram: bytes) -> None:
        pass

    def close(self) -> None:
        pass


class SimulatedTunnels:
    """Real keys without a WireGuard device."""

    def __init__(self, me: Endpoint) -> None:
        key = X25519PrivateKey.generate()
        pair = key.private_bytes_raw(), key.public_key().public_bytes_raw()
        self.keys = Keys(me, *pair, os.urandom(KEY_BYTES), 0)

    def wake(self) -> None:
        pass

    async def handshakes(self) -> dict[bytes, float]:
        return {peer.public_key: unix_s() for peer in self.keys.foreign.values()}

    async def missing_firewall_rule(self) -> str:
        return ""

    def open_udp(self, _address: str, _port: int) -> _SilentUdp:
        return _SilentUdp()


@dataclass
class SimulatedDiskService:
    forget_host: Callable[[str], None]


@dataclass
class SimulatedActorStore:
    load: Callable[[str], bytes | None]
    save: Callable[[str, bytes], None]
