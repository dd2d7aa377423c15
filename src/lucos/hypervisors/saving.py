"""The store gets the disks of VMs every so often, if they are to lose no more than that with their host.

It always gets UEFI variables and TPMs: they are small, and an encrypted disk is lost without them. The same
round gives the disk service the shares of disks, also after a move or a restart of the service.
"""

from __future__ import annotations

import asyncio
import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from lucos.errors import LucError, UnknownObject
from lucos.hypervisors.disks import Disks, lasting, names_of
from lucos.hypervisors.domains import Domains
from lucos.hypervisors.migration import Call
from lucos.model import VmSpec
from lucos.model.durability import REPLICATED, every_s
from lucos.model.limits import USUAL_SHARES

LOOK_S, RETRY_S = 5.0, 30.0
_AT_ONCE = 2

log = logging.getLogger(__name__)


class Savings:
    def __init__(self, call: Call, disks: Disks) -> None:
        self._call = call
        self._disks = disks
        self._threads = ThreadPoolExecutor(_AT_ONCE, "saving")
        self._due_s: dict[str, float] = {}
        self._shares: dict[str, int] | None = None
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._run()), asyncio.create_task(self._tend())]

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def unsaved(self, vm: str, data: str = "") -> tuple[int, float, str]:
        """How many bytes of its disks, or of one `data` disk, would be lost with this host.

        Also since when (Unix time), and in words where they are replicated to.
        """
        uuid, spec = await self._call(vm, lambda d: (d.uuid(vm), d.spec_of(vm)))
        names = [disk.life for disk in spec.disks if disk.name == data] or [*names_of(uuid, spec)]
        replicated, disks = spec.durability == REPLICATED, self._disks
        return await self._call(
            vm, lambda _: (*disks.unsaved(names), disks.replicas(names) if replicated else "")
        )

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            with suppress(LucError):  # libvirtd is being started again
                here = await self._call("saving", lambda d: d.machines(asleep=False))
                wanted = {uuid: spec for uuid, spec in here if every_s(spec.durability)}
                # When one that has just come was saved last is not known here.
                self._due_s = {uuid: self._due_s.get(uuid, 0.0) for uuid in wanted}
                await asyncio.gather(*(self._save(uuid, spec) for uuid, spec in wanted.items()))

    def _share(self, here: list[tuple[str, VmSpec]]) -> None:
        unusual = [(uuid, spec) for uuid, spec in here if spec.limits.disk_shares != USUAL_SHARES]
        shares = {disk: spec.limits.disk_shares for uuid, spec in unusual for disk in names_of(uuid, spec)}
        if shares or shares != self._shares:
            with suppress(LucError):  # the next round tries again
                self._disks.share(shares)
                self._shares = shares

    async def _tend(self) -> None:
        """Apart from the disks, which may take long."""

        def save(domains: Domains) -> None:
            here = domains.machines(asleep=False)
            self._share(here)
            for uuid, spec in here:
                if spec.hardware.has_nvram and not spec.fresh:
                    with suppress(LucError):  # it is moving, or the store is away: the next round tries again
                        self._disks.save_nvram(uuid, spec)

        while True:
            await asyncio.sleep(LOOK_S)
            with suppress(LucError):
                await self._call("saving", save)

    async def _save(self, uuid: str, spec: VmSpec) -> None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        if began_s < self._due_s[uuid]:
            return

        def save() -> None:
            for disk, (owner, image) in lasting(uuid, spec).items():
                self._disks.save(disk, owner, image)

        try:
            await loop.run_in_executor(self._threads, save)
        except UnknownObject:  # it is on its way here, or away
            pass
        except LucError as error:
            log.warning("the store did not get the disks of %s: %s", spec.id, error)
            self._due_s[uuid] = began_s + RETRY_S
        else:
            self._due_s[uuid] = began_s + every_s(spec.durability)
