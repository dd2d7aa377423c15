"""Runs a driver on this host, for this agent or for another."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Literal, Protocol, cast

import msgspec
from msgspec.structs import replace

from lucos.common.thread_pool import ThreadPool
from lucos.power.bmc import wake_on_lan
from lucos.power.bmc.records import IPMI, REDFISH, WOL, Bmc, LoginRejected, Probe

SMBIOS_UUID = Path("/sys/class/dmi/id/product_uuid")
REJECTED = b"rejected"

Action = Literal["probe", "is_on", "switch_on", "watts", "certificate", "identify", "arm"]


class Driver(Protocol):
    """Raises `LoginRejected` after one rejected login, and `Unreachable` if another try may succeed."""

    def probe(self, bmc: Bmc, /) -> Probe: ...

    def is_on(self, bmc: Bmc, /) -> bool | None: ...

    def switch_on(self, bmc: Bmc, /) -> None: ...

    def watts(self, bmc: Bmc, /) -> float | None: ...


_MODULES = {REDFISH: "redfish", IPMI: "ipmi", WOL: "wake_on_lan"}

# Silent BMCs must not occupy the agent's shared threads.
_THREADS = ThreadPool(32, "bmc")


class UseBmc(msgspec.Struct, frozen=True, tag=True):
    """`identify` and `arm` go to the BMC's own host."""

    bmc: Bmc
    action: Action


def driver_of(protocol: str) -> Driver:
    """Imports on first use: sushy takes 0.3 s to load, and most agents never need it."""
    return cast(Driver, import_module(f"{__package__}.{_MODULES[protocol]}"))


async def use_here(question: UseBmc, host_address: str) -> bytes:
    """The result as JSON, or `REJECTED`."""
    loop = asyncio.get_running_loop()
    try:
        return msgspec.json.encode(await loop.run_in_executor(_THREADS, _use, question, host_address))
    except LoginRejected:
        return REJECTED


def _use(question: UseBmc, host_address: str) -> object:
    bmc = question.bmc
    match question.action:
        case "identify":
            with suppress(OSError):
                bmc = replace(bmc, uuid=SMBIOS_UUID.read_text().strip())
            return wake_on_lan.identify(bmc, host_address) if bmc.protocol == WOL else bmc
        case "arm":
            wake_on_lan.arm(bmc)
            return None
        case action:
            return getattr(driver_of(bmc.protocol), action)(bmc)
