"""Answers the messages of `actors.disks` about disks and images, by way of the disk service.

They may take hours and come by the thousand, so they share no threads and no limits with actions on VMs.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from lucos.actors import Message, UnderWay
from lucos.actors.cargo import CargoStep, CreateCargoDisk
from lucos.actors.disks import (
    ChangeImage,
    CloneDisk,
    CloseDisk,
    CreateDisks,
    DisksListed,
    DiskStored,
    DropDisk,
    ImagesFound,
    ListDisks,
    LocalDisk,
    LookUpImages,
    ReclaimDisk,
    RelabelDisk,
    ReleaseSeal,
    RepairDisk,
    RevertDisk,
    SealDisk,
    StartScrub,
    StoreDisk,
    TakeDisk,
)
from lucos.actors.ports import Performed
from lucos.common.errors import LucError, OperationFailed, Refused
from lucos.common.tasks import Tasks, cancel_and_wait, in_thread
from lucos.common.thread_pool import ThreadPool
from lucos.disks.guest.locks import UPLOADS_MAX, size_class
from lucos.disks.service.control import Request
from lucos.hypervisors.common.machines import Call, Machine
from lucos.hypervisors.disk_client import Disks, labels_of, names_of
from lucos.hypervisors.timeouts import report_pause_s
from lucos.storage import protocol

_CALLS_MAX = 8
"""Maximum concurrent calls to the disk service, per request type."""
_HUNG_POLL_S = 10.0

log = logging.getLogger(__name__)

T = TypeVar("T")
StorageRequest = (
    ListDisks
    | StoreDisk
    | CargoStep
    | CreateCargoDisk
    | CloneDisk
    | CloseDisk
    | CreateDisks
    | DropDisk
    | RelabelDisk
    | ReleaseSeal
    | RepairDisk
    | RevertDisk
    | SealDisk
    | TakeDisk
    | StartScrub
    | ReclaimDisk
    | LookUpImages
    | ChangeImage
)


class Storage:
    """`call` reaches the host's VMs; None on a host without a hypervisor."""

    def __init__(self, call: Call | None, disks: Disks, deliver: Callable[[str, Message], None]) -> None:
        self._call = call
        self._disks = disks
        self._deliver = deliver
        self._thread = ThreadPool(1, "hypervisor-storage")
        self._turns = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(_CALLS_MAX))
        self._upload_turns: dict[int, asyncio.Semaphore] = {}  # by size class
        self._tasks = Tasks()
        self._uploads: dict[tuple[str, str], asyncio.Task[int]] = {}  # by disk and image
        self._queued: set[tuple[str, str]] = set()
        self._hung: set[str] = set()
        self._listed: dict[str, LocalDisk] = {}

    def receive(self, request: StorageRequest, sender: str) -> None:
        self._tasks.spawn(self._attend(request, sender))

    async def close(self) -> None:
        """Cancel the pending requests. The disk service continues the work that it has started."""
        await cancel_and_wait(*self._tasks)
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _attend(self, request: StorageRequest, sender: str) -> None:
        began_s, work = time.monotonic(), self._tasks.spawn(self._answer(request))
        while not (await asyncio.wait({work}, timeout=report_pause_s(time.monotonic() - began_s)))[0]:
            progress = self._step(request.disk) if isinstance(request, StoreDisk) else ""
            self._deliver(sender, UnderWay(request.call_id, progress))
        try:
            answer = work.result()
        except LucError as error:
            answer = _failed(request, error)
        except Exception as error:  # the caller must get an answer in any case
            log.exception("%s failed", request)
            answer = _failed(request, OperationFailed(f"internal error: {error}"))
        if isinstance(answer, Performed):
            answer = replace(answer, duration_s=time.monotonic() - began_s, time_s=time.time())
        self._deliver(sender, answer)

    async def _answer(self, request: StorageRequest) -> Message:
        call_id = request.call_id
        match request:
            case ListDisks():
                return await self._list(call_id)
            case StoreDisk():
                version = await self._store(request.disk, request.image)
                return DiskStored(call_id, version, superseded=not version)
            case CloseDisk(disk=disk):
                if holder := (await self._holders()).get(disk):
                    raise Refused(f"{holder.spec.id} has the disk {disk}", hint=f"luc stop {holder.spec.id}")
                for key in [key for key in self._queued if key[0] == disk]:
                    self._uploads[key].cancel()
                await self._change(protocol.Shut(disk))
            case CreateDisks():
                await in_thread(partial(self._disks.create_stopped, request.spec, request.volumes))
            case ReclaimDisk():
                await self._change(protocol.ReclaimDisk(request.disk, request.former))
            case RelabelDisk():
                await self._change(protocol.Relabel(request.disk, request.volume))
            case RepairDisk():
                await self._change(
                    protocol.RepairDisk(request.disk, request.other_site, request.host, request.image)
                )
            case CloneDisk():
                await self._ask(protocol.Clone(request))
            case CreateCargoDisk():
                await self._ask(protocol.CreateCargo(request))
            case CargoStep():
                return replace(await self._ask(protocol.Carry(request.disk, request.step)), call_id=call_id)
            case TakeDisk():
                await in_thread(lambda: self._disks.take_stopped(request))
            case SealDisk(disk=disk, seal=seal):
                await self._change(protocol.SealStopped(disk, seal, request.temporary, request.degraded))
            case ReleaseSeal(disk=disk, seal=seal, upload=upload, drop=drop):  # one for each disk at most
                await self._send(protocol.ReleaseSeal(disk, seal, upload, drop))
            case RevertDisk():
                share = await self._send(protocol.RevertDisk(request.disk, request.seal, request.dry_run))
                return Performed(call_id, True, space_share=share or 0.0)
            case StartScrub():
                await self._ask(protocol.StartScrub(request.disk, request.overwrite_replica))
            case DropDisk():
                await self._change(protocol.Drop(request.disk, request.left))
            case LookUpImages():
                return ImagesFound(call_id, *await self._ask(protocol.LookUp([*request.names])))
            case ChangeImage():
                version, images = await self._ask(protocol.Change(request.task))
                return Performed(call_id, True, version=version, images=images)
        return Performed(call_id, True)

    async def _list(self, call_id: int) -> DisksListed:
        replicas = (await self._ask(protocol.FetchStatus())).replicas
        holders = await self._holders()
        machines = {machine.disk: machine.spec for machine in holders.values() if machine.disk}
        labels = {name: label for found in machines.items() for name, label in labels_of(*found).items()}
        found, full, available_bytes = await self._ask(protocol.ListDisks(labels))
        if any(not (each.disk in holders or each.ended or each.left) for each in found):
            holders |= await self._holders()  # its VM may have started meanwhile
        self._listed = {each.disk: each for each in found}

        def joined(disk: LocalDisk) -> LocalDisk:
            if holder := holders.get(disk.disk):
                return replace(disk, vm=holder.spec.id, asleep=holder.asleep, leased=holder.spec.leased)
            return replace(disk, progress=self._step(disk.disk)) if disk.disk in waiting else disk

        waiting = {disk for disk, _ in self._queued}
        return DisksListed(
            call_id, tuple(map(joined, found)), full, room_bytes=available_bytes, replicas=replicas
        )

    async def _holders(self) -> dict[str, Machine]:
        """The VM that uses each disk.

        Reservations are read first, because a reservation ends once the driver knows the disk.
        """
        promised = {disk: Machine("", spec) for disk, spec in [*self._disks.promised.items()]}
        machines = await self._call("disks", lambda d: d.holders(), self._thread) if self._call else ()
        return promised | {name: each for each in machines for name in names_of(each.disk, each.spec)}

    async def _store(self, disk: str, image: str) -> int:
        key, listed = (disk, image), self._listed.get(disk)
        unsaved_bytes = listed.unsaved_bytes if listed else 0
        turns = self._upload_turns.setdefault(size_class(unsaved_bytes), asyncio.Semaphore(UPLOADS_MAX))

        def over(_: object) -> None:
            self._queued.discard(key)
            del self._uploads[key]

        async def upload() -> int:
            async with turns:
                self._queued.discard(key)
                return await self._send(protocol.Store(disk, image, unsaved_bytes))

        if (task := self._uploads.get(key)) is None:
            self._queued.add(key)
            task = self._uploads[key] = self._tasks.spawn(upload())
            task.add_done_callback(over)
        await asyncio.wait({task})
        if task.cancelled():
            raise OperationFailed(f"the upload of the disk {disk} was aborted")
        return task.result()

    def _step(self, disk: str) -> str:
        listed = self._listed.get(disk)
        return listed.progress if listed and listed.progress else "waiting for the store"

    async def _change(
        self,
        request: protocol.Shut
        | protocol.ReclaimDisk
        | protocol.Relabel
        | protocol.RepairDisk
        | protocol.SealStopped
        | protocol.Drop,
    ) -> None:
        """Like `_ask`. Fails once the disk's pool is unavailable, so that a hung call holds up no other."""
        disk = request.disk
        if disk not in self._hung:
            async with self._turns[request.op]:
                work = self._tasks.spawn(self._send(request))
                while not (await asyncio.wait({work}, timeout=_HUNG_POLL_S))[0]:
                    with suppress(LucError):
                        if any(it.disk == disk and it.unavailable for it in (await self._list(0)).disks):
                            break
                else:
                    work.result()
                    return
            self._hung.add(disk)
            self._tasks.spawn(self._outlast(disk, work))
        raise OperationFailed(f"the disk {disk} waits for its pool", hint="luc pool ls shows the pools")

    async def _outlast(self, disk: str, work: asyncio.Task[object]) -> None:
        await asyncio.gather(work, return_exceptions=True)
        self._hung.discard(disk)

    async def _ask(self, request: Request[T]) -> T:
        async with self._turns[request.op]:
            return await self._send(request)

    async def _send(self, request: Request[T]) -> T:
        return await in_thread(lambda: self._disks.ask(request))


def _failed(request: StorageRequest, error: LucError) -> Message:
    match request:
        case ListDisks():
            return DisksListed(request.call_id, error=error.in_full)
        case StoreDisk():
            return DiskStored(request.call_id, error=error.in_full)
        case LookUpImages():
            return ImagesFound(request.call_id, error=error.in_full)
        case CargoStep():
            return request.error_reply(error)
        case _:
            return Performed(request.call_id, False, error.in_full, error.kind)
