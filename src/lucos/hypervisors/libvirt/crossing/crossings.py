"""The crossings from and to this host: who may send, and when a held VM runs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, closing
from functools import partial
from hmac import compare_digest
from typing import Any, Literal, NamedTuple, TypeVar
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from lucos.actors.crossing import Arrival, ContinueVm, Crossing, SendVm
from lucos.actors.ports import DomainChanged, VmSample
from lucos.common.errors import Forbidden, OperationFailed, Refused
from lucos.common.streams import ByteStream
from lucos.hypervisors.disk_client import Disks
from lucos.hypervisors.libvirt.crossing import qemu
from lucos.hypervisors.libvirt.crossing.holds import Holds
from lucos.hypervisors.libvirt.crossing.transfer import Transfer
from lucos.hypervisors.libvirt.domains import Call
from lucos.hypervisors.libvirt.xml.arrival import addresses_of
from lucos.hypervisors.settings import HypervisorSettings
from lucos.hypervisors.timeouts import Step
from lucos.model import Platform, VmState

_ABORTED = "the migration was aborted"
_POLL_S = 0.25

T = TypeVar("T")


class Opening(msgspec.Struct, frozen=True):
    """The first message on each stream."""

    vm: str
    key: str
    stream: Literal["memory", "disks"]


class _Running(NamedTuple):
    key: str
    task: asyncio.Task[Any]


async def _no_link(request: SendVm, _opening: Opening) -> ByteStream:
    raise Refused(f"this host has no link to the site {request.cell}")


class Crossings:
    """The agent sets `connect`, and passes the streams of other cells to `accept`."""

    def __init__(
        self,
        settings: HypervisorSettings,
        call: Call,
        disks: Disks,
        publish: Callable[[DomainChanged], None],
        steps: dict[str, Step],
        in_checkpoint: Callable[[str], bool],
    ) -> None:
        self._settings, self._call, self._disks = settings, call, disks
        self._publish, self._steps, self._in_checkpoint = publish, steps, in_checkpoint
        self.holds = Holds(settings.saved_dir)
        self.connect: Callable[[SendVm, Opening], Awaitable[ByteStream]] = _no_link
        self.on_broken: Callable[[str, Crossing], None] = lambda _vm, _crossing: None
        """Hears of an arrival that can never be complete, so that its source cannot commit."""
        self._running: dict[str, _Running] = {}
        self._disk_streams: dict[str, asyncio.Future[ByteStream]] = {}
        self._killed: dict[str, Crossing] = {}  # until libvirt reports the end
        self._releases = WeakValueDictionary[str, asyncio.Lock]()

    async def close(self) -> None:
        for vm in [*self._running]:
            await self.abort(vm)
        self.holds.close()

    # --- The source -------------------------------------------------------------------------------------

    async def send(self, request: SendVm, platform: Platform) -> float:
        """Returns for how many ms the guest has been paused."""
        return await self._run(request.vm, request.key, self._send(request, platform))

    async def _send(self, request: SendVm, platform: Platform) -> float:
        vm, crossing = request.vm, Crossing(request.key)

        def tell(step: Step) -> None:
            self._steps[vm] = step
            if self._in_checkpoint(vm):  # its upload counts as progress
                del self._steps[vm]

        async def begin() -> None:
            while self._in_checkpoint(vm):
                await asyncio.sleep(_POLL_S)
            crossing.begun = True
            await self.holds.save(vm)

        crossing.paused = (await self._call(vm, lambda d: qemu.describe(d, vm, platform))).paused
        await self.holds.add(vm, crossing)
        async with AsyncExitStack() as stack:
            stack.callback(self._steps.pop, vm, None)
            transfer = stack.enter_context(closing(await self._transfer(vm)))
            memory = await self.connect(request, Opening(vm, request.key, "memory"))
            stack.push_async_callback(memory.close)
            await transfer.heartbeat(memory)  # the target is ready for the second stream
            disks = await self.connect(request, Opening(vm, request.key, "disks"))
            stack.push_async_callback(disks.close)
            paused_ms = await transfer.send(memory, disks, begin, tell)
        await self._complete(vm, crossing)
        return paused_ms

    # --- The target -------------------------------------------------------------------------------------

    async def expect(
        self, vm: str, arrival: Arrival, platform: Platform, boot: Callable[[], Awaitable[None]]
    ) -> None:
        """Hold a VM, and let `boot` start a QEMU that waits for its memory."""
        machine, node = arrival.machine, self._settings.node
        lacks = platform.lacks(machine.cpu_model, machine.machine, machine.processor, vendor=machine.vendor)
        if lacks or machine.accel != platform.accel:
            raise Refused(f"{vm} needs {lacks or f'the accelerator {machine.accel}'}, which {node} lacks")
        await self._call(vm, lambda d: d.check_new(vm))
        self.holds.machines[vm] = machine
        try:
            await self.holds.add(vm, arrival.hold())
            await boot()
        except Exception:
            await self.holds.drop(vm)
            raise
        finally:
            del self.holds.machines[vm]
        if addresses_of(await self._call(vm, lambda d: d.xml(vm))) != machine.addresses:
            await self._call(vm, lambda d: d.kill(vm))
            await self.killed(vm)
            hint = f"luc stop {vm} and luc start {vm} give it those of its VE's record"
            raise Refused(f"{vm} runs with other devices than it would get on {node}", hint=hint)

    async def accept(self, cell: str, opening: Opening, stream: ByteStream) -> None:
        """Serve a stream of the authenticated `cell`. Each stream of an arrival is accepted once."""
        vm, crossing = opening.vm, self.holds.by_vm.get(opening.vm)
        if (
            crossing
            and crossing.source == cell
            and compare_digest(crossing.key.encode(), opening.key.encode())
        ):
            if opening.stream == "memory" and not crossing.begun:
                crossing.begun = True
                return await self._run(vm, crossing.key, self._receive(vm, crossing, stream))
            if opening.stream == "disks" and (awaited := self._disk_streams.get(vm)) and not awaited.done():
                awaited.set_result(stream)
                await _outcome(self._running[vm].task)
                return None
        raise Forbidden(f"{self._settings.node} awaits no such migration from {cell}")

    async def _receive(self, vm: str, crossing: Crossing, memory: ByteStream) -> None:
        disks = self._disk_streams[vm] = asyncio.get_running_loop().create_future()
        try:
            await self.holds.save(vm)
            with closing(await self._transfer(vm)) as transfer:
                await transfer.receive(
                    memory, disks, crossing.leftovers, partial(self._complete, vm, crossing)
                )
        finally:
            del self._disk_streams[vm]
            if not crossing.complete:
                self.on_broken(vm, crossing)

    # --- Both -------------------------------------------------------------------------------------------

    async def release(self, request: ContinueVm) -> None:
        """The decision and a reminder may come at once, and libvirt refuses to resume a guest twice."""
        async with self._releases.setdefault(request.vm, asyncio.Lock()):
            await self._release(request)

    async def _release(self, request: ContinueVm) -> None:
        vm = request.vm
        if vm in self._running and self._running[vm].key == request.key and not self.holds.awaits(vm):
            await self.abort(vm)
        spec, cold = await self._call(vm, lambda d: (d.spec_of(vm), vm in d.sleeping))
        if crossing := self.holds.by_vm.get(vm):
            crossing.check_release(request)
            if crossing.begun and not cold:
                try:
                    await self._call(
                        vm, lambda d: qemu.run(d, vm, arrived=bool(crossing.source), paused=crossing.paused)
                    )
                except Refused as error:  # unlike the refusal of `check_release`, this one passes
                    raise OperationFailed(error.message, hint=error.hint) from None
            if self.holds.by_vm.pop(vm, None) and crossing.source and not cold:
                self._publish(DomainChanged(vm, "arrived", crossing.source, spec, paused=crossing.paused))
        await self.holds.save(vm)

    async def abort(self, vm: str, why: str = _ABORTED) -> None:
        if running := self._running.get(vm):
            running.task.cancel(why)
            await asyncio.wait({running.task})

    async def killed(self, vm: str) -> None:
        if crossing := self.holds.by_vm.pop(vm, None):
            self._killed[vm] = crossing
            await self.abort(vm)
            await self.holds.save(vm)

    async def prune(self) -> None:
        """Drop the holds of VMs that ended while no events came."""
        held = self.holds.by_vm.keys() - self.holds.machines.keys()
        for vm in held - {spec.id for _, spec in await self._call("holds", lambda d: d.machines())}:
            await self.holds.drop(vm)

    async def reported(self, vm: str, change: str) -> str:
        """What subscribers hear of a change; "" for nothing."""
        crossing = self._killed.pop(vm, None)
        if change in ("stopped", "crashed"):
            if not crossing and vm not in self.holds.machines and (crossing := self.holds.by_vm.get(vm)):
                log = f"/var/log/libvirt/qemu/{vm}.log"
                await self.abort(vm, f"QEMU has ended on {self._settings.node}; {log} there says why")
                await self.holds.drop(vm)
            return crossing.ending(change) if crossing else change
        if change == "started" and self.holds.awaits(vm):
            return "incoming"
        return "" if change in ("paused", "resumed") and self.holds.forbids_resume(vm) else change

    def marked(self, sample: VmSample) -> VmSample:
        if (crossing := self.holds.by_vm.get(sample.spec.id)) is None:
            return sample
        incoming = bool(crossing.source) and sample.state is not VmState.SLEEPING
        return replace(sample, incoming=incoming, migrating=True)

    async def _complete(self, vm: str, crossing: Crossing) -> None:
        crossing.complete = True
        await self.holds.save(vm)

    async def _transfer(self, vm: str) -> Transfer:
        uuid, spec = await self._call(vm, lambda d: (d.uuid(vm), d.spec_of(vm)))
        return Transfer(self._settings, self._call, self._disks, uuid, spec)

    async def _run(self, vm: str, key: str, work: Coroutine[Any, Any, T]) -> T:
        task = asyncio.create_task(work)
        self._running[vm] = _Running(key, task)
        task.add_done_callback(lambda _: self._running.pop(vm))
        return await _outcome(task)


async def _outcome(task: asyncio.Task[T]) -> T:
    try:
        await asyncio.wait({task})
    finally:
        task.cancel()
    try:
        return task.result()
    except asyncio.CancelledError as error:
        raise OperationFailed(str(error) or _ABORTED) from None
