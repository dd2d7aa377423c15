"""The steps of `actors.cargo` on simulated disks. The first piece of a disk stands for all its content."""

from __future__ import annotations

from copy import copy
from hashlib import sha256

import msgspec

from lucos.actors.cargo import (
    PIECE_BYTES,
    Begin,
    CargoResult,
    CargoStep,
    Content,
    CreateCargoDisk,
    Describe,
    Fill,
    Finish,
    Hash,
    Read,
)
from lucos.common.errors import Refused, Stale, UnknownObject
from lucos.hypervisors.simulated.disks import SIZE_BYTES, Disks, HostDisk
from lucos.hypervisors.simulated.host import Disk, Host
from lucos.hypervisors.simulated.store import IN_POOL, Instant, Store, Version


class CargoDisks:
    def __init__(self, host: Host, disks: Disks, store: Store) -> None:
        self._host, self._disks, self._store = host, disks, store

    def create(self, order: CreateCargoDisk) -> None:
        self._store.require(self._host)
        disk = HostDisk(self._host, order.disk, order.volume, Disk(order.origin), Disk(IN_POOL), ended=True)
        self._disks.on.setdefault(self._host, {})[disk.name] = disk
        self._store.add(order.image, disk.saved)

    def step(self, request: CargoStep) -> tuple[CargoResult, float]:
        """Also returns the seconds that the data of the step takes to arrive."""
        call_id, name = request.call_id, request.disk
        match step := request.step:
            case Describe(content):
                self._piece(name, content)
                return CargoResult(call_id, size_bytes=SIZE_BYTES, chunk_bytes=PIECE_BYTES), 0.0
            case Hash(content, first=first):
                return CargoResult(call_id, {} if first else {0: _digest(self._piece(name, content))}), 0.0
            case Read(content):
                return CargoResult(call_id, pieces={0: self._piece(name, content)}), 0.0
            case _:
                before = (disk := self._ended(name)).data.written
                result = CargoResult(call_id, self._change(disk, step))
                return result, abs(disk.data.written - before) / self._host.receiving.capacity_mibps

    def _change(self, disk: HostDisk, step: Begin | Fill | Finish) -> dict[int, bytes]:
        self._store.changes += 1
        if isinstance(step, Begin):
            disk.cargo_token = step.token
        elif step.token != disk.cargo_token:
            raise Stale(f"the copy of {disk.volume} was interrupted")
        elif isinstance(step, Fill):
            if self._host.name in self._disks.full:
                raise Refused("the drive of the target host is nearly full")
            if _digest(piece := step.pieces.get(0, b"")) == step.hashes[0]:
                disk.data = Disk(
                    disk.data.image, *msgspec.json.decode(piece, type=tuple[int, frozenset[int]])
                )
            return {} if _digest(self._piece(disk.name, Content())) == step.hashes[0] else step.hashes
        elif step.seal:
            disk.seals.setdefault(step.seal, Version(0, copy(disk.data), 0.0, Instant(0.0, 0.0)))
        return {}

    def _ended(self, name: str) -> HostDisk:
        if not (disk := self._disks.find(self._host, name)).ended:
            raise Refused(f"the disk {name} is in use")
        return disk

    def _piece(self, name: str, content: Content) -> bytes:
        if content.image:
            self._store.require(self._host)
            data = self._store.get(content.image).data
        else:
            disk = self._disks.find(self._host, name)
            if content.seal and content.seal not in disk.seals:
                raise UnknownObject(f"the disk {name} has no seal {content.seal}")
            data = disk.seals[content.seal].data if content.seal else disk.data
        return msgspec.json.encode((data.written, sorted(data.writes)))


def _digest(piece: bytes) -> bytes:
    return sha256(piece).digest()
