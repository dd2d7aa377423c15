"""Checkpoints of this host's VMs: prepare a VM, pause it together with others, save it, and resume it.

A VM that was paused for a checkpoint always resumes, even if the requester or this agent dies. For that, a
marker file in the folder of suspended VMs tells the next agent to resume it.
"""

from __future__ import annotations

import asyncio
import os
import threading
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import NamedTuple

import msgspec

from lucos.actors.disks import Forget
from lucos.actors.ports import Checkpoint, Hold
from lucos.common.errors import LucError, Refused, UnknownObject, Unreachable
from lucos.common.tasks import Tasks, cancel_and_wait, in_thread
from lucos.common.thread_pool import ThreadPool
from lucos.hypervisors.common.guest.agent import Guests
from lucos.hypervisors.common.guest.fsfreeze import Freezes
from lucos.hypervisors.common.machines import Call, Machines
from lucos.hypervisors.common.memory_files import (
    memory_folder,
)
from lucos.hypervisors.disk_client import Disks, names_of
from lucos.model import Pause, Unpause, VmSpec, VmState
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import sealed
from lucos.storage import protocol

MARK = ".held"
"""Suffix of the marker file of a VM that must be resumed."""
COPY = ".memory"
"""Suffix of the file that holds a VM's memory until its checkpoint has it."""
_FROZEN = "frozen"
"""Content of the marker file when the guest's file systems must be thawed, too."""
_ALONE = -1  # the hold number of a checkpoint of a single VM. It needs no timer: this host ends it
_LAPSED = "it was released while it waited for the other VMs"
_RETRY_S = 0.2
_STEPS = 16  # VMs that are stopped or marked at once

RETRY_S = 1.0


class Kept(NamedTuple):
    """A checkpoint's version, the data disks' `NAME@NUMBER`, and a note if the guest was not frozen."""

    version: int = 0
    images: tuple[str, ...] = ()
    note: str = ""


class _Held(msgspec.Struct):
    """A hold on a VM. `still`: the VM is not running. `stopped`: this hold paused it.

    `unfrozen` says why the guest's file systems are not frozen. `turn` keeps a thaw behind the freeze.
    """

    number: int
    timer: asyncio.TimerHandle
    for_s: float
    prepared: bool = False
    still: bool = False
    stopped: bool = False
    ending: bool = False
    unfrozen: str = ""
    turn: asyncio.Lock = msgspec.field(default_factory=asyncio.Lock)


class PendingDeletions:
    """The files pending deletion. Only `reuse` may be called from other threads."""

    def __init__(self) -> None:
        self._files: set[Path] = set()
        self._lock = threading.Lock()
        self._timer: asyncio.TimerHandle | None = None

    def __contains__(self, file: Path) -> bool:
        return file in self._files

    def delete(self, file: Path) -> None:
        """Delete the file now, or as soon as its drive is writable. Never raises."""
        with self._lock:
            self._files.add(file)
        self._sweep()

    def reuse(self, file: Path) -> Path:
        """Finish a pending deletion before the file is written again. Raises `OSError` if that fails."""
        with self._lock:
            if file in self._files:
                self._unlink(file)
        return file

    def close(self) -> None:
        if self._timer:
            self._timer.cancel()

    def _unlink(self, file: Path) -> None:
        if os.path.lexists(file):  # a read-only drive refuses even to delete what is not there
            file.unlink()
        self._files.discard(file)

    def _sweep(self) -> None:
        self.close()
        with self._lock:
            for file in [*self._files]:
                with suppress(OSError):
                    self._unlink(file)
            if self._files:
                self._timer = asyncio.get_running_loop().call_later(RETRY_S, self._sweep)


class Checkpoints:
    """Takes checkpoints. `quick` is the thread pool for calls that must not wait behind others."""

    def __init__(self, folder: Path, call: Call, disks: Disks, quick: ThreadPool, agents: Guests) -> None:
        self.freezes = Freezes(agents, self.holder)
        self._folder = folder
        self._call = call
        self._disks = disks
        self._quick = quick
        self._steps = ThreadPool(_STEPS, "checkpoint")
        # These threads only wait. The disk service uploads even while a call is still queued here.
        self._uploads = ThreadPool(4, "checkpoint-upload")
        self._held: dict[str, _Held] = {}
        self._deletions = PendingDeletions()
        self._concealed: set[str] = set()
        self._ends = Tasks()

    def holder(self, vm: str) -> int:
        """The number of the hold on the VM, or 0 if there is none."""
        return self._held[vm].number if vm in self._held else 0

    @property
    def stopped(self) -> set[str]:
        """The VMs that are briefly paused for a checkpoint."""
        return {vm for vm, held in self._held.items() if held.stopped}

    def conceals(self, vm: str, change: str) -> bool:
        """Whether this pause or resume is part of a checkpoint, and so must not be reported."""
        if vm not in self._concealed or change not in ("paused", "resumed"):
            return False
        if change == "resumed":
            self._concealed.discard(vm)
        return True

    def start(self) -> None:
        """Resume the VMs that a previous agent left paused, and delete its memory copies."""
        for mark in self._folder.glob(f"*{MARK}"):
            self._ends.spawn(self._resume(mark.name.removesuffix(MARK)))
        for copy in self._folder.glob(f"*{COPY}"):
            self._deletions.delete(copy)

    async def close(self) -> None:
        for vm, held in list(self._held.items()):
            await self.let_go(vm, held.number)
        await cancel_and_wait(*self._ends)
        self.freezes.close()
        self._deletions.close()
        self._steps.shutdown(wait=False, cancel_futures=True)
        self._uploads.shutdown(wait=False, cancel_futures=True)

    async def take(self, request: Hold | Checkpoint | Forget) -> Kept:
        match request:
            case Hold():
                await self._hold(request)
            case Checkpoint():
                return await self._keep(request)
            case Forget(images=images):
                await self._call(
                    images[0], lambda _: self._disks.ask(protocol.Forget([*images])), self._steps
                )
        return Kept()

    async def _hold(self, request: Hold) -> None:
        vm, number = request.vm, request.hold
        if vm in self._held and self._held[vm].ending:
            raise Refused(f"{vm} resumed before its disk was saved", hint="try again")
        timer = asyncio.get_running_loop().call_later(request.for_s, self._expire, vm, number)
        held = self._held.setdefault(vm, _Held(number, timer, request.for_s))
        if held.timer is not timer:
            held.timer.cancel()
            held.timer, held.for_s = timer, request.for_s
        elif request.still and request.freeze:
            held.unfrozen = _LAPSED
        try:
            if request.still and not held.still:
                async with held.turn:
                    await self._stop(vm, held)
            elif not request.still:
                state = await self._call(vm, lambda d: self._prepare(d, vm), self._steps)
                held.prepared = True
                if request.freeze and state is VmState.RUNNING:
                    held.unfrozen = await self._freeze(vm, held)
                elif request.freeze and state is VmState.PAUSED:
                    held.unfrozen = "it is paused"
        except BaseException:
            await self.let_go(vm, number)
            raise

    def renew(self, vm: str, number: int) -> None:
        held = self._held.get(vm)
        if held is not None and held.number == number and not held.timer.cancelled():
            held.timer.cancel()
            held.timer = asyncio.get_running_loop().call_later(held.for_s, self._expire, vm, number)

    async def let_go(self, vm: str, number: int) -> None:
        """Release the VM if its hold has this number."""
        held = self._held.get(vm)
        if held is not None and held.number == number:
            held.timer.cancel()
            held.ending = True
            async with held.turn:
                lapse = await self._resume(vm)
            held.unfrozen = held.unfrozen or lapse
            if self._held.get(vm) is held:
                del self._held[vm]

    async def halt(self, vm: str) -> None:
        """Pause a VM briefly, which makes QEMU flush its pending writes to the disks."""
        await self._hold(Hold(0, vm, _ALONE, inf, still=True))
        await self.let_go(vm, _ALONE)

    async def _keep(self, request: Checkpoint) -> Kept:
        """Save the disks as new versions and return these. The VM resumes even on failure."""
        vm, number = request.vm, request.hold or _ALONE
        spec, disks = await self._call(
            vm, lambda d: (d.spec_of(vm), _disks_of(d, vm, request.disk)), self._quick
        )
        if request.boot_only:
            disks = {disk: image for disk, image in disks.items() if not image.endswith(OF_DISK)}
        if not request.hold:
            await self._hold(Hold(0, vm, number, inf))
            if len(disks) > 1:  # snapshot all disks at the same instant
                await self._hold(Hold(0, vm, number, inf, still=True))
        held = self._held.get(vm)
        if held is None or held.number != number or held.ending or not (held.still or number == _ALONE):
            raise Refused(f"{vm} resumed before its disk was saved", hint="try again")
        held.timer.cancel()
        copy = self._folder / f"{vm}{COPY}"
        try:
            try:
                if request.memory:
                    copy = await self._call(vm, lambda d: self._copy_path(d, vm), self._steps)
                if not held.prepared:  # otherwise the versions would belong to no image
                    await self._call(vm, lambda d: self._prepare(d, vm), self._steps)
                memory = await self._call(vm, lambda d: _memory(d, request, copy), self._steps)
                seals = request.seals if memory in (None, copy) or request.volumes else {}
                done = await self._call(vm, lambda _: self._mark_disks(disks, seals, request), self._steps)
            finally:
                await self.let_go(vm, number)
            threads = self._steps if len(done) == len(disks) and not memory else self._uploads
            kept = await self._call(vm, lambda _: self._finish(request, spec, disks, done, memory), threads)
            return Kept(*kept, held.unfrozen and f"not frozen: {held.unfrozen}")
        finally:
            if copy.parent == self._folder:
                self._deletions.delete(copy)
            else:  # a pool may hang, which must not block the event loop
                with suppress(OSError):
                    await in_thread(copy.unlink)

    def _copy_path(self, machines: Machines, vm: str) -> Path:
        folder = memory_folder(self._folder, self._disks.pool_key(machines.spec_of(vm)))
        return self._deletions.reuse(folder / f"{vm}{COPY}")

    def _mark_disks(
        self, disks: dict[str, str], seals: dict[str, str], request: Checkpoint
    ) -> dict[str, str]:
        """Seal each disk, or else start its upload. Returns the references of the sealed disks."""
        done = {}
        for disk, volume in disks.items():
            if volume in seals and self._disks.ask(
                protocol.Seal(disk, seals[volume], request.temporary, request.degraded)
            ):
                done[disk] = sealed(volume, seals[volume])
            else:
                self._disks.ask(protocol.Mark(disk, request.note))
        return done

    def _finish(
        self,
        request: Checkpoint,
        spec: VmSpec,
        disks: dict[str, str],
        done: dict[str, str],
        memory: Path | None,
    ) -> tuple[int, tuple[str, ...]]:
        first, *others = disks
        version = 0 if first in done else self._disks.ask(protocol.Kept(first))
        if memory:
            image = done.get(first, f"{spec.id}@{version}")
            self._disks.copy_memory(spec, image, request.volumes, memory, save=True)
        uploaded = (
            f"{disks[disk]}@{self._disks.ask(protocol.Kept(disk))}" for disk in others if disk not in done
        )
        return version, (*done.values(), *uploaded)

    def _prepare(self, machines: Machines, vm: str) -> VmState:
        """Prepare the disks for a checkpoint, and return the VM's state."""
        for disk, whose in names_of(machines.uuid(vm), machines.spec_of(vm)).items():
            self._disks.ask(protocol.Prepare(disk, *whose))
        if (state := machines.state(vm)) is VmState.RUNNING:
            machines.next_state(Pause(vm, ""))  # raises if the VM cannot be paused
        return state

    async def _freeze(self, vm: str, held: _Held) -> str:
        """Freeze the guest's file systems. Return why that was not possible, or ""."""
        if why := await self.freezes.obstacle(vm):
            return why
        async with held.turn:
            if held.ending:
                raise Refused(f"{vm} was released before its guest was frozen", hint="try again")
            self._deletions.reuse(self._mark(vm)).write_text(_FROZEN)
            return await self.freezes.freeze(vm, lambda: not held.ending)

    async def _stop(self, vm: str, held: _Held) -> None:
        def stop(machines: Machines) -> bool:
            if machines.state(vm) is not VmState.RUNNING:
                return False
            machines.next_state(Pause(vm, ""))
            self._deletions.reuse(self._mark(vm)).touch()
            machines.pause(vm)
            return True

        self._concealed.add(vm)
        held.stopped = True  # the VM may pause before the call returns
        held.stopped = await self._call(vm, stop, self._steps)
        held.still = True
        if not held.stopped:
            self._concealed.discard(vm)

    async def _resume(self, vm: str) -> str:
        """Resume and thaw a VM that has a marker file, as soon as possible. Return as `Freezes.thaw`."""

        def resume(machines: Machines) -> None:
            if machines.state(vm) is VmState.PAUSED:
                machines.next_state(Unpause(vm, ""))
                machines.unpause(vm)

        mark, lapse = self._mark(vm), ""
        while mark.exists() and mark not in self._deletions:
            frozen = mark.read_text() == _FROZEN
            try:
                await self._call(vm, resume, self._quick)
                if frozen:
                    lapse = await self.freezes.thaw(vm)
                break
            except (Unreachable, Refused):  # libvirtd is down, or the host has no lease
                pass
            except UnknownObject:
                break
            except LucError:  # libvirt is busy, as with a copy of the memory that nobody waits for any more
                with suppress(LucError):
                    await self._call(vm, lambda d: d.abort(vm), self._quick)
            await asyncio.sleep(_RETRY_S)
        self._deletions.delete(mark)
        return lapse

    def _expire(self, vm: str, number: int) -> None:
        self._ends.spawn(self.let_go(vm, number))

    def _mark(self, vm: str) -> Path:
        return self._folder / f"{vm}{MARK}"


def _disks_of(machines: Machines, vm: str, data: str) -> dict[str, str]:
    """Map disk name -> image for all disks of the VM, its boot disk first, or for one `data` disk."""
    names = names_of(machines.uuid(vm), machines.spec_of(vm))
    found = {disk: image for disk, (image, _) in names.items() if not data or image == data + OF_DISK}
    if not found:
        raise UnknownObject(f"{vm} has no disk {data}", hint="luc disk ls shows which VM has it")
    return found


def _memory(machines: Machines, request: Checkpoint, copy: Path) -> Path | None:
    """The memory file of a suspended VM. For a paused VM, write it to `copy` if requested."""
    saved = None if request.disk or request.temporary else machines.saved_memory(request.vm)
    if saved or not request.memory:
        return saved
    machines.copy_memory(request.vm, copy)
    return copy
