"""What the distribution of images needs of a site's image store."""

from __future__ import annotations

from collections.abc import Collection
from types import NoneType
from typing import Protocol

from lucos.access.owners.stock import read_stock
from lucos.common.plain import amount
from lucos.common.streams import ByteStream
from lucos.control.components import AgentComponents
from lucos.control.image_worker import CopyProgress, run_pin_job
from lucos.disks.mirrors.transfer import Throttle
from lucos.environments.accounts import ACCOUNTS
from lucos.images.stores.base import StoreFull
from lucos.sites.copies import transfer
from lucos.storage.copies import jobs
from lucos.storage.copies.pinned import Alias
from lucos.storage.copies.protocol import Pin, Source


class PinStore(Protocol):
    async def describe(self, reference: str, /) -> Pin: ...

    async def keep(self, pin: Pin, /) -> bool:
        """Whether the pin is stored. Stores it if this site has the original."""

    async def send(self, image: str, stream: ByteStream, /) -> None: ...

    async def receive(self, pin: Pin, stream: ByteStream, progress: CopyProgress, /) -> None:
        """Verify and store the pin. Raises `StoreFull` only if this site's store is full."""

    async def set_alias(self, pin: Pin, alias: Alias, /) -> None: ...

    async def prune(self, wanted: Collection[str], /) -> None:
        """Delete the pins and aliases that are neither wanted nor in use."""


class WorkerPinStore:
    def __init__(self, agent: AgentComponents) -> None:
        self._agent = agent
        self._throttle = Throttle(agent.config.images.standby_mbps * 1e6 / 8)

    async def describe(self, reference: str) -> Pin:
        return await run_pin_job(self._agent.config, jobs.Describe(reference, self._agent.sites.name), Pin)

    async def keep(self, pin: Pin) -> bool:
        return await run_pin_job(self._agent.config, jobs.Keep(pin), bool)

    async def send(self, image: str, stream: ByteStream) -> None:
        await transfer.send(self._agent, stream, [Source(image, pinned=True)], self._throttle)

    async def receive(self, pin: Pin, stream: ByteStream, progress: CopyProgress) -> None:
        if not await transfer.relay(self._agent, stream, jobs.ReceivePin(pin), progress):
            why = f"the image store is full, and {pin.name} needs up to {amount(pin.data_bytes)}"
            raise StoreFull(why, hint="luc image ls --all --usage there shows what takes the space")

    async def set_alias(self, pin: Pin, alias: Alias) -> None:
        owners = [account.owner for account in await ACCOUNTS.values(self._agent)]
        job = jobs.SetAlias(pin, alias, owners, is_origin=pin.origin == self._agent.sites.name)
        await run_pin_job(self._agent.config, job, NoneType)

    async def prune(self, wanted: Collection[str]) -> None:
        used = (reference for _, reference in (await read_stock(self._agent)).image_uses)
        await run_pin_job(self._agent.config, jobs.Prune([*wanted, *used]), NoneType)
