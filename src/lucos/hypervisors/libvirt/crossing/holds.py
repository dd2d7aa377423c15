"""The durable holds on this host's VMs: one file for each."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec

from lucos.actors.crossing import Crossing, Machine
from lucos.common.atomic_files import sync_folder, write_durably
from lucos.common.thread_pool import ThreadPool

_SUFFIX = ".crossing"


class Holds:
    """`machines` has the arrivals whose QEMU is about to start. Worker threads may read both mappings."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._writer = ThreadPool(1, "crossing-holds")  # one thread keeps the order
        files = folder.glob(f"*{_SUFFIX}")
        self.by_vm = {file.stem: msgspec.json.decode(file.read_bytes(), type=Crossing) for file in files}
        self.machines: dict[str, Machine] = {}

    def awaits(self, vm: str) -> bool:
        crossing = self.by_vm.get(vm)
        return crossing is not None and bool(crossing.source)

    def forbids_resume(self, vm: str) -> bool:
        crossing = self.by_vm.get(vm)
        return crossing is not None and (crossing.begun or bool(crossing.source))

    async def add(self, vm: str, crossing: Crossing) -> None:
        self.by_vm[vm] = crossing
        await self.save(vm)

    async def drop(self, vm: str) -> None:
        self.by_vm.pop(vm, None)
        await self.save(vm)

    async def save(self, vm: str) -> None:
        await asyncio.shield(asyncio.wrap_future(self._writer.submit(self._write, vm)))

    def _write(self, vm: str) -> None:
        file = self._folder / f"{vm}{_SUFFIX}"
        if crossing := self.by_vm.get(vm):
            write_durably(file, msgspec.json.encode(crossing))
        elif file.exists():
            file.unlink()
            sync_folder(self._folder)

    def close(self) -> None:
        self._writer.shutdown()
