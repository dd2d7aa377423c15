"""Gives a starting VM its disk: a new one, or its stopped disk from this host or another."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from functools import partial
from typing import TypeVar

from lucos.common.errors import LucError
from lucos.disks.guest.cloud_init_seeds import seed_disk
from lucos.disks.guest.folders import Label
from lucos.disks.migration.destination import MigrationDestination
from lucos.disks.migration.disk_transfer import RemoteDisk
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.base import Base
from lucos.disks.pools.layout import is_shared
from lucos.disks.replicas.choice import Policy
from lucos.disks.replicas.state import State, read_state, write_state
from lucos.disks.service.control import Request, request
from lucos.disks.state.guest_disk import GuestDisk
from lucos.disks.state.served_disks import ServedDisks
from lucos.images.stores import StoreAway
from lucos.images.stores.outages import ride_out
from lucos.model.vm.pools import DEFAULT_POOL

T = TypeVar("T")


@request("attach")
class Attach(Request[dict[str, str]]):
    """Create and serve the disk of `vm`, which boots from `image`. Returns the image's metadata.

    Earlier disks of the VM are fenced. With `again`, the disk keeps its data: see `keeping.Attachment`. A
    `fresh` disk is deleted when the VM stops. The `seed` files are served on a small read-only disk. The
    disk has at least `size_bytes`. `source_address` is the address of `source`, as this service knows
    only the nearest hosts.
    """

    disk: str
    image: str
    vm: str
    seed: Mapping[str, str] | None = None
    again: bool = False
    fresh: bool = False
    size_bytes: int = 0
    replicated: bool = False
    former: str = ""
    force: bool = False
    least: int = 0
    source: str = ""
    other_site: bool = False
    group: str = ""
    source_address: str = ""
    pool: str = DEFAULT_POOL


class Attacher:
    def __init__(self, disks: ServedDisks, incoming: MigrationDestination) -> None:
        self._disks = disks
        self._incoming = incoming

    def attach(self, request: Attach) -> dict[str, str]:
        seed = seed_disk(request.seed, self._disks.root) if request.seed else b""
        folder, label = self._disks.folder(request.disk), Label(request.vm, request.image, request.fresh)
        revived = request.again and request.former and not request.source  # it starts where it lies
        key = "" if revived else self._disks.pools.choose(request.pool)
        record = label.record(pool=key, policy=Policy(group=request.group, pool=request.pool))
        if request.replicated or self._keeps_diskless_replica(request, key):
            policy = Policy(request.other_site, request.group, request.pool)
            record = label.record(owner=f"{request.vm}\n{request.image}", policy=policy, pool=key)
        self._disks.check_new(folder)  # before the lock aborts that disk's upload
        with self._disks.creating(folder, record):
            try:
                about, mirror = self._make(request, folder, label)
            except BaseException:
                self._disks.end(request.disk)  # no VM gets it
                raise
            self._disks.serve(request.disk, mirror, seed)
            return about

    def _keeps_diskless_replica(self, request: Attach, key: str) -> bool:
        if request.fresh or not (request.again and request.former):
            return False
        if not request.source:
            former = self._disks.folder(request.former).record
            key = former.pool if former.owner else ""
        return is_shared(key) and self._disks.generations.has_journal(request.vm)

    def _make(self, request: Attach, folder: GuestDisk, label: Label) -> tuple[dict[str, str], Mirror]:
        creator, size_bytes, alone = self._disks.creator, request.size_bytes, not folder.record.owner
        if not request.again:
            return creator.make(folder, label, size_bytes, alone=alone)
        if not request.former:
            return creator.make_again(
                folder, label, size_bytes, alone=alone, force=request.force, least=request.least
            )
        about = creator.about(request.vm, request.image)
        if request.source:
            address = self._disks.replication.address_of(request.source, request.source_address)
            return about, self._fetch(address, request.former, folder, label, size_bytes)
        return about, self._revive(self._disks.folder(request.former), folder, label, size_bytes, alone=alone)

    def _revive(
        self, former: GuestDisk, folder: GuestDisk, label: Label, size_bytes: int, *, alone: bool
    ) -> Mirror:
        """Rename a stopped disk, and open it. After a failure it exists under one of the two names."""
        vm, stored = label.volume, True
        self._disks.check_over(former)
        try:
            self._disks.check_latest(former, folder.name, vm)
        except StoreAway:
            if not alone:
                raise
            stored = False
        self._disks.rename(former, folder, label)
        try:
            if stored:
                self._disks.generations.begin(vm, folder.name, fresh=label.fresh, same=True)
                # A start without the registry has left its replica on record as in sync.
                if alone or (read_state(folder.path) or State()).is_asynchronous:
                    self._disks.creator.leave_replica_behind(folder, vm)
                folder.update(unclaimed="")
        except StoreAway:
            if not alone:
                raise
        return self._open_grown(folder, label, size_bytes)

    def _fetch(self, address: str, former: str, folder: GuestDisk, label: Label, size_bytes: int) -> Mirror:
        """Take over the stopped disk `former` of another host."""
        vm = label.volume
        self._disks.generations.check(vm, folder.name)
        stopped = RemoteDisk(self._disks.reach(address), former)
        files = self._despite_outage(vm, partial(stopped.rename, folder.name, label))
        self._disks.nvram.write(folder.name, files)
        replicated = bool(folder.record.owner)
        self._disks.generations.begin(vm, folder.name, fresh=label.fresh, same=True)
        there = RemoteDisk(self._disks.reach(address), folder.name)
        try:
            frozen = self._despite_outage(vm, there.freeze)
            mirror, inherited = self._incoming.take_over(folder, there, frozen, address)
        except BaseException:
            if not folder.exists:
                with suppress(LucError):  # on failure, the source's copy goes to the trash
                    there.thaw()
            raise
        try:
            if not replicated:
                self._disks.creator.leave_replica_behind(folder, vm)
            folder.update(unclaimed="")
            if size_bytes <= mirror.size_bytes:
                self._disks.apply_replication(folder, mirror, inherited)
                return mirror
            if replicated:
                write_state(folder.path, inherited)
        except BaseException:
            mirror.close()
            raise
        mirror.close()
        return self._open_grown(folder, label, size_bytes)

    def _despite_outage(self, vm: str, ask: Callable[[], T]) -> T:
        """Repeat an idempotent request until the former host answers."""
        with self._disks.images.transfer(vm, "taking its disk over"):
            return ride_out(ask)

    def _open_grown(self, folder: GuestDisk, label: Label, size_bytes: int) -> Mirror:
        if size_bytes > Base(folder.path, self._disks.blobs).state.size_bytes:
            with closing(self._disks.open(folder)) as mirror:
                self._disks.creator.prepare(folder, mirror, label.volume, label.origin)
            Base(folder.path, self._disks.blobs).grow(size_bytes)
        return self._disks.open(folder)
