"""Watches long actions on VMs: measures how far each is, reports that, and gives up on one that stalls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from lucos.common.errors import LucError, OperationFailed, UnknownObject
from lucos.common.thread_pool import ThreadPool
from lucos.hypervisors.common.machines import Call
from lucos.hypervisors.common.migration import Migrations
from lucos.hypervisors.common.power import PowerControl
from lucos.hypervisors.disk_client import Disks, names_of
from lucos.hypervisors.timeouts import StallDetector, Step, report_pause_s
from lucos.model.events import UNDER_WAY

_THREADS = 4
_READING_S = 4.0
ABORT_S = 20.0
_MIB = 2**20
# Aborting these actions leaves the guest unchanged.
_ABORTABLE = ("suspend", "checkpoint")
_NAMES = {
    "suspend": "saving its memory",
    "resume": "loading its memory",
    "checkpoint": "taking its checkpoint",
    "migrate": "being prepared",
    "boot": "starting",
    "shutdown": "being switched off",
    "kill": "being switched off",
    "reboot": "rebooting",
}


class ProgressMonitor:
    """Monitors the progress of one host's actions. `what` names an action, as in `Adapter._busy`."""

    def __init__(
        self,
        call: Call,
        disks: Disks,
        endings: PowerControl,
        migrations: Migrations,
    ) -> None:
        self._call, self._disks = call, disks
        self._endings, self._migrations = endings, migrations
        self._threads = ThreadPool(_THREADS, "hypervisor-gauge")

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def attend(
        self, work: asyncio.Future[Any], vm: str, what: str, memory_mib: int, tell: Callable[[str], None]
    ) -> OperationFailed | None:
        """Wait for `work`, and `tell` its progress. If it stalls, try to abort it and return why.

        `memory_mib` is the size of a VM that is not on this host yet.
        """
        watch = asyncio.create_task(self._watch(vm, what, memory_mib, tell))
        try:
            await asyncio.wait({work, watch}, return_when=asyncio.FIRST_COMPLETED)
            if work.done():
                return None
            stall = watch.result()
        finally:
            watch.cancel()
        with suppress(TimeoutError):
            async with asyncio.timeout(ABORT_S):
                if what == "migrate":
                    await self._migrations.abort(vm)
                elif what in _ABORTABLE:
                    with suppress(LucError):  # no memory transfer is running
                        await self._call(vm, lambda d: d.abort(vm), self._threads)
                await asyncio.wait({work})
        return None if work.done() and work.exception() is None else stall

    async def _watch(
        self, vm: str, what: str, memory_mib: int, tell: Callable[[str], None]
    ) -> OperationFailed:
        now_s = asyncio.get_running_loop().time
        began_s, names = now_s(), [vm]
        await asyncio.sleep(report_pause_s(0.0))
        plain = step = Step(_NAMES.get(what, UNDER_WAY))
        detector, known = StallDetector(began_s, memory_mib), False
        while True:
            with suppress(LucError, TimeoutError):  # keep the previous reading
                async with asyncio.timeout(_READING_S):
                    if not known:
                        with suppress(UnknownObject):  # it is not here yet
                            uuid, spec = await self._call(
                                vm, lambda d: (d.uuid(vm), d.spec_of(vm)), self._threads
                            )
                            detector, names = (
                                StallDetector(began_s, spec.memory_mib),
                                [vm, *names_of(uuid, spec)],
                            )
                        known = True
                    step = await self._read(vm, what, names) or plain
            try:
                tell(detector.poll(now_s(), step))
            except OperationFailed as stall:
                return stall
            await asyncio.sleep(report_pause_s(now_s() - began_s))

    async def _read(self, vm: str, what: str, names: list[str]) -> Step | None:
        if what in ("shutdown", "kill", "reboot"):
            return self._endings.step(vm)
        if what == "migrate" and (step := self._migrations.waiting.get(vm)):
            return step
        if what in ("suspend", "checkpoint") and (step := await self._saving(vm)):
            return step
        if what == "resume" and (step := await self._loading(vm)):
            return step
        if what == "suspend":
            return None
        return await asyncio.get_running_loop().run_in_executor(self._threads, self._disks.step, names)

    async def _saving(self, vm: str) -> Step | None:
        with suppress(LucError):  # it is suspended
            if job := await self._call(vm, lambda d: d.progress(vm), self._threads):
                total_mib = job.memory_total_mib
                return Step(_NAMES["suspend"], total_mib - job.memory_remaining_mib, total_mib)
        return None

    async def _loading(self, vm: str) -> Step | None:
        found = await self._call(vm, lambda d: d.loading(vm), self._threads)
        return Step(_NAMES["resume"], found[0] / _MIB, found[1] / _MIB) if found else None
