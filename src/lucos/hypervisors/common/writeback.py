"""Uploads the disks of VMs to the store periodically, to bound what they lose if their host fails.

UEFI variables and TPMs are always uploaded: they are small, and an encrypted disk is lost without them. The
same loop sends the disks' shares to the disk service, so these survive a move or a restart of the service.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from lucos.common.errors import LucError, UnknownObject
from lucos.common.thread_pool import ThreadPool
from lucos.hypervisors.common.machines import Call, Machines
from lucos.hypervisors.disk_client import Disks, lasting, names_of
from lucos.model import VmSpec
from lucos.model.vm.durability import REPLICATED, every_s
from lucos.model.vm.limits import USUAL_SHARES
from lucos.storage import protocol

POLL_S, RETRY_S = 5.0, 30.0
_AT_ONCE = 2

log = logging.getLogger(__name__)


def _owned(machines: Machines) -> list[tuple[str, VmSpec]]:
    """The disks of an arrival from another cell are inconsistent, and must not become a version."""
    return [(uuid, spec) for uuid, spec in machines.machines(asleep=False) if not machines.awaits(spec.id)]


class Writeback:
    def __init__(self, call: Call, disks: Disks) -> None:
        self._call = call
        self._disks = disks
        self._threads = ThreadPool(_AT_ONCE, "saving")
        self._due_s: dict[str, float] = {}
        self._shares: dict[str, int] | None = None
        self._placed: dict[str, VmSpec] = {}  # the specs whose pools were sent to the disk service
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._run()), asyncio.create_task(self._tend())]

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def unsaved(self, vm: str, data: str = "") -> tuple[int, float, str]:
        """How many bytes of the VM's disks, or of one `data` disk, would be lost with this host.

        Also returns since when (Unix time), and a text that names the hosts with replicas.
        """
        uuid, spec = await self._call(vm, lambda d: (d.uuid(vm), d.spec_of(vm)))
        names = [disk.life for disk in spec.disks if disk.name == data] or [*names_of(uuid, spec)]
        unsaved_bytes, since_s = await self._call(vm, lambda _: self._disks.ask(protocol.Unsaved(names)))
        replicas = ""
        if spec.durability == REPLICATED:
            replicas = await self._call(vm, lambda _: self._disks.ask(protocol.Replicas(names)))
        return unsaved_bytes, since_s, replicas

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            with suppress(LucError):  # libvirtd is restarting
                here = await self._call("saving", _owned)
                wanted = {uuid: spec for uuid, spec in here if every_s(spec.durability)}
                # A VM that has just arrived is due at once, as the time of its last upload is unknown.
                self._due_s = {uuid: self._due_s.get(uuid, 0.0) for uuid in wanted}
                await asyncio.gather(*(self._save(uuid, spec) for uuid, spec in wanted.items()))

    def _share(self, here: list[tuple[str, VmSpec]]) -> None:
        unusual = [(uuid, spec) for uuid, spec in here if spec.limits.disk_shares != USUAL_SHARES]
        shares = {disk: spec.limits.disk_shares for uuid, spec in unusual for disk in names_of(uuid, spec)}
        if shares or shares != self._shares:
            with suppress(LucError):  # the next round tries again
                self._disks.ask(protocol.Share(shares))
                self._shares = shares

    def _place(self, here: list[tuple[str, VmSpec]]) -> None:
        self._placed = {uuid: spec for uuid, spec in here if self._placed.get(uuid) == spec}
        for uuid, spec in here:
            if uuid not in self._placed and not spec.adopted:
                with suppress(LucError):  # the next round tries again
                    self._disks.place(uuid, spec)
                    self._placed[uuid] = spec

    async def _tend(self) -> None:
        """Update shares and NVRAM in a loop of its own, since disk uploads may take long."""

        def save(machines: Machines) -> None:
            here = _owned(machines)
            self._share(here)
            self._place(here)
            for uuid, spec in here:
                if spec.hardware.has_nvram and not spec.fresh:
                    with suppress(LucError):  # moving, or the store is down: the next round retries
                        self._disks.ask(protocol.SaveNvram(uuid, spec.id, spec.image))

        while True:
            await asyncio.sleep(POLL_S)
            with suppress(LucError):
                await self._call("saving", save)

    async def _save(self, uuid: str, spec: VmSpec) -> None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        if began_s < self._due_s[uuid]:
            return

        def save() -> None:
            for disk, (owner, image) in lasting(uuid, spec).items():
                self._disks.ask(protocol.Save(disk, owner, image))

        try:
            await loop.run_in_executor(self._threads, save)
        except UnknownObject:  # the VM is arriving or leaving
            pass
        except LucError as error:
            log.warning("the store did not get the disks of %s: %s", spec.id, error)
            self._due_s[uuid] = began_s + RETRY_S
        else:
            self._due_s[uuid] = began_s + every_s(spec.durability)
