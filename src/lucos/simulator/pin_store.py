"""Pinned images without data. A transfer takes time, breaks with its connection, and resumes."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from hashlib import sha256
from typing import TYPE_CHECKING

from lucos.common.errors import Unreachable
from lucos.common.streams import ByteStream
from lucos.simulator.cells import Pins
from lucos.storage.copies.pinned import Alias
from lucos.storage.copies.protocol import Pin

if TYPE_CHECKING:
    from lucos.control.federation.service import Sites
    from lucos.control.image_worker import CopyProgress

PIECES = 10


class SimulatedPinStore:
    def __init__(self, pins: Pins, sites: Sites) -> None:
        self._pins, self._sites = pins, sites

    async def describe(self, reference: str) -> Pin:
        name, _, which = reference.partition("@")
        version = int(which or self._pins.versions[name] + 1)
        digest = sha256(f"{name}@{version}".encode()).hexdigest()
        return Pin(name, digest, 0, 0, {"memory_min_mib": "1"}, self._sites.name, version)

    async def keep(self, pin: Pin) -> bool:
        return pin.origin == self._sites.name or self._pins.pieces[pin.image] >= PIECES

    async def send(self, image: str, stream: ByteStream) -> None:
        while await stream.read():
            await asyncio.sleep(self._pins.upload_s / PIECES)
            self._pins.sent_pieces[image] += 1
            await stream.write(b"piece")

    async def receive(self, pin: Pin, stream: ByteStream, progress: CopyProgress) -> None:
        while (done := self._pins.pieces[pin.image]) < PIECES:
            await progress(done, PIECES)
            await stream.write(b"next")
            if not await stream.read():
                raise Unreachable("the connection to the other site was lost")
            self._pins.pieces[pin.image] += 1

    async def set_alias(self, _pin: Pin, _alias: Alias) -> None:
        """Simulated hosts boot any name."""

    async def prune(self, wanted: Collection[str]) -> None:
        for image in self._pins.pieces.keys() - {*wanted}:
            del self._pins.pieces[image]
