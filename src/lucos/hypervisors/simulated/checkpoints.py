"""Checkpoints in the simulated fleet: holds on VMs, and uploads to the store."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy

import msgspec

from lucos.actors.disks import Attachment
from lucos.common.errors import LucError, OperationFailed, Refused, UnknownObject
from lucos.hypervisors.simulated.disks import Disks
from lucos.hypervisors.simulated.guests import Guests
from lucos.hypervisors.simulated.host import Domain, Host
from lucos.hypervisors.simulated.progress import LongActions, OnProgress
from lucos.hypervisors.simulated.store import Instant, Store
from lucos.model import VmState
from lucos.model.vm.volume import memory_volume, seal_of, sealed

HELD = "held"


class _Hold(msgspec.Struct):
    number: int
    since_s: float = -1.0
    saving: bool = False


class Checkpoints:
    """Takes simulated checkpoints. `memories` maps `NAME@NUMBER` to the saved memory."""

    def __init__(
        self, guests: Guests, store: Store, disks: Disks, upload_s: float, long: LongActions
    ) -> None:
        self._long = long
        self._guests = guests
        self._store = store
        self._disks = disks
        self._simulation = guests.simulation
        self._upload_s = upload_s
        self._holds: dict[Domain, _Hold] = {}
        self.memories = store.memories
        self._pooled: dict[str, Domain] = {}  # what the memory volumes stand for, by seal

    @property
    def versions(self) -> dict[str, dict[int, Instant]]:
        """The versions that checkpoints made, by image and number."""
        return {
            name: {number: version.instant for number, version in image.versions.items() if version.instant}
            for name, image in self._store.images.items()
        }

    def hold(self, host: Host, vm: str, number: int, still: bool) -> None:
        """Hold a VM, paused if `still`. Raises `UnknownObject`, or `Refused` if the VM is busy."""
        domain = host.domain(vm)
        held = self._holds.get(domain)
        if held is None or held.number != number:
            domain = host.idle_domain(vm, uploaded=True, checkpoint=True)
            domain.busy = "checkpoint"
            held = self._holds[domain] = _Hold(number)
        if still and held.since_s < 0.0:
            held.since_s = self._simulation.now_s
            if domain.state is VmState.RUNNING:
                domain.busy = HELD
                self._guests.enter(domain, VmState.PAUSED)

    def let_go(self, host: Host, vm: str, number: int) -> None:
        """Release the VM if its hold has this number."""
        domain = host.domains.get(vm)
        if domain is not None and domain in self._holds and self._holds[domain].number == number:
            if self._holds[domain].saving:  # its checkpoint releases it
                return
            self._release(domain)

    def let_all_go(self, host: Host) -> None:
        """Release all holds on a host, because its agent has restarted."""
        for domain in list(host.domains.values()):
            if domain in self._holds:
                self._release(domain)

    def keep(
        self,
        host: Host,
        vm: str,
        number: int,
        done: Callable[[int, tuple[str, ...], LucError | None], None],
        *,
        memory: bool = False,
        only: str = "",
        boot_only: bool = False,
        seals: Mapping[str, str] | None = None,
        temporary: bool = False,
        volumes: Mapping[str, Attachment] = {},
        degraded: bool = False,
        tell: OnProgress = lambda _: None,
    ) -> None:
        """Publish the disks as they are now, or `only` that data disk. Raises like `hold`.

        `done` gets the fields of `Performed`.
        """
        now_s = self._simulation.now_s
        domain = host.domain(vm) if number else host.idle_domain(vm, uploaded=True, checkpoint=True)
        instant = Instant(now_s, now_s)
        if number:
            held = self._holds.get(domain)
            if held is None or held.number != number or held.since_s < 0.0:
                raise Refused(f"{vm} resumed before its disk was saved", hint="try again")
            instant = Instant(held.since_s, now_s)
        names = [disk.kept for disk in domain.spec.disks if only in ("", disk.name) and not boot_only]
        if only and not names:
            raise UnknownObject(f"{vm} has no disk {only}")
        names = names if only else [vm, *names]
        disks = {disk.volume: disk for disk in self._disks.of(domain) if disk.volume in names}
        data = {name: copy(disks[name].data if name in disks else domain.disk) for name in names}
        asleep = domain.state is VmState.SLEEPING and not (only or temporary)
        saved = domain.saved(host) if asleep or (memory and not only) else None
        images = {}
        for name, seal in seals.items() if seals and (volumes or not asleep) else ():
            if name in disks and self._disks.seal(
                disks[name], seal, instant, temporary=temporary, degraded=degraded
            ):
                images[name] = sealed(name, seal)
                del disks[name]
        copies = memory and domain.state is not VmState.SLEEPING
        if number:
            self._holds[domain].saving = True

        def copied(stall: LucError | None) -> None:
            if domain in self._holds and host.domains.get(vm) is domain:
                self._release(domain)
            domain.uploading = True
            if stall:
                stored(stall)
            else:
                self._long.transfer(domain, ("storing",) if saved else (), tell, remembered)

        def remembered(stall: LucError | None) -> None:
            if stall:
                stored(stall)
            else:
                self._disks.upload([*disks.values()], tell, stored)

        def stored(stall: LucError | None) -> None:
            if stall:
                domain.uploading = False
                done(0, (), stall)
            else:
                self._simulation.schedule(self._upload_s, published)

        def published() -> None:
            if host.domains.get(vm) is not domain:
                done(0, (), OperationFailed(f"{vm} ended on {host.name} during its checkpoint"))
                return
            domain.uploading = False
            try:
                self._store.require(host)
                for disk in disks.values():
                    if disk.vm != vm:  # as `Mirror.close` does, so that versions keep their order
                        raise OperationFailed("the upload was aborted")
                    self._disks.check(disk)
                if how := volumes.get(pooled := memory_volume(images.get(vm, ""))):
                    self._disks.copy_memory(host, domain.spec, pooled, how, save=True)
            except LucError as error:
                done(0, (), error)
                return
            version, *others = (0 if name in images else publish(name) for name in names)
            if saved and how:
                self._pooled[seal_of(images[vm])] = saved
            elif saved:
                self.memories[images.get(vm, f"{vm}@{version}")] = saved
            uploaded = (f"{name}@{n}" for name, n in zip(names[1:], others, strict=True) if n)
            done(version, (*images.values(), *uploaded), None)

        def publish(name: str) -> int:
            if name in disks:
                return self._disks.commit(disks[name], data[name], instant).number
            return self._store.add(name, data[name], instant).number

        self._long.transfer(domain, ("saving",) if copies else (), tell, copied)

    def check(self, image: str) -> None:
        """Raise `UnknownObject` unless the version is in the store."""
        self._store.get(image)

    def wake(self, image: str, host: Host, volumes: Mapping[str, Attachment]) -> Domain:
        """The VM saved in that version, suspended on `host`. Raises `UnknownObject` without its memory."""
        self._store.require(host)
        if how := volumes.get(name := memory_volume(image)):
            saved = self._pooled[seal_of(image)]
            self._disks.copy_memory(host, saved.spec, name, how, save=False)
            return saved.saved(host)
        if not seal_of(image):
            self.check(image)
        if image not in self.memories:
            raise UnknownObject(f"{image} has no memory")
        return self.memories[image].saved(host)

    def _release(self, domain: Domain) -> None:
        del self._holds[domain]
        if domain.busy == HELD:
            self._guests.enter(domain, VmState.RUNNING)
        domain.busy = ""
