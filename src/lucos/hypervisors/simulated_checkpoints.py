"""Checkpoints in the simulated fleet: the VMs held for one, and the versions in the store."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from copy import copy

import msgspec

from lucos.actors.ports import LAST, LEFT
from lucos.errors import LucError, OperationFailed, Refused, UnknownObject
from lucos.hypervisors.simulated_guests import Guests
from lucos.hypervisors.simulated_host import Disk, Domain, Host
from lucos.hypervisors.simulated_progress import LongActions, Tell
from lucos.model import VmSpec, VmState
from lucos.model.durability import REPLICATED, every_s

HELD = "held"


class Instant(msgspec.Struct, frozen=True):
    """A version holds the disk as it was from `since_s` to `until_s`, while its VM was not running."""

    since_s: float
    until_s: float


class _Hold(msgspec.Struct):
    number: int
    since_s: float = -1.0
    saving: bool = False


class Checkpoints:
    """The simulated store, which outlives all hosts.

    `versions` are the published ones, by VM and number. `memories` are by image, and `disks` by VM.
    """

    def __init__(self, guests: Guests, upload_s: float, long: LongActions) -> None:
        self._long = long
        self._guests = guests
        self._simulation = guests.simulation
        self._upload_s = upload_s
        self._holds: dict[Domain, _Hold] = {}
        self._published: Counter[str] = Counter()
        self.versions: dict[str, dict[int, Instant]] = {}
        self.memories: dict[str, Domain] = {}
        self.disks: dict[str, Disk] = {}
        self._lives: dict[str, Disk] = {}
        guests.ended = self.end

    def equip(self, domain: Domain, image: str) -> None:
        """Give a VM its disk before it boots. Raises `UnknownObject` for an unknown version."""
        if image in (LEFT, LAST):
            domain.disk = copy(self.disks.get(domain.spec.id, domain.disk))
            domain.image = domain.disk.image
        elif image:
            self.check(image)
            domain.image, domain.disk = image, Disk(image)

    def begin(self, domain: Domain) -> None:
        """Make this the VM's only current disk, and save its present state in the store."""
        self._lives[domain.spec.id], self.disks[domain.spec.id] = domain.disk, copy(domain.disk)
        self._save(domain.spec, domain.disk)

    def _save(self, spec: VmSpec, disk: Disk) -> None:
        """Save the disk in the store as often as its durability asks, while it is the VM's current disk."""
        if spec.durability == REPLICATED:
            self.disks[spec.id] = disk
        elif (pause_s := every_s(spec.durability)) and self._lives.get(spec.id) is disk:
            self.disks[spec.id] = copy(disk)
            self._simulation.schedule(pause_s, lambda: self._save(spec, disk))

    def end(self, domain: Domain) -> None:
        """Save the disk of a VM that has ended, unless the VM has a newer disk by now."""
        vm = domain.spec.id
        if self._lives.get(vm) is domain.disk:
            del self._lives[vm]
            self.disks[vm] = domain.disk
            if domain.spec.fresh:
                del self.disks[vm]

    def discard(self, vms: tuple[str, ...], *, keep: bool) -> tuple[str, ...]:
        """Delete the disks of VMs. With `keep`, return the names of the images that they become."""
        for vm in vms:
            self._lives.pop(vm, None)
        gone = [self.disks.pop(vm, None) for vm in vms]
        names = (vm.replace(".", "-") if disk else "" for vm, disk in zip(vms, gone, strict=True))
        return tuple(names) if keep else ()

    def hold(self, host: Host, vm: str, number: int, still: bool) -> None:
        """Hold a VM, paused if `still`. Raises `UnknownObject`, or `Refused` if the VM is busy."""
        domain = host.domain(vm)
        held = self._holds.get(domain)
        if held is None or held.number != number:
            domain = host.idle_domain(vm)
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
        tell: Tell = lambda _: None,
    ) -> None:
        """Publish the disks as they are now. `done` gets the fields of `Performed`. Raises like `hold`."""
        now_s = self._simulation.now_s
        domain = host.domain(vm) if number else host.idle_domain(vm)
        instant = Instant(now_s, now_s)
        if number:
            held = self._holds.get(domain)
            if held is None or held.number != number or held.since_s < 0.0:
                raise Refused(f"{vm} resumed before its disk was saved", hint="try again")
            instant = Instant(held.since_s, now_s)
        saved = domain.saved(host) if memory or domain.state is VmState.SLEEPING else None
        copies = memory and domain.state is not VmState.SLEEPING
        if number:
            self._holds[domain].saving = True

        def copied(stall: LucError | None) -> None:
            if domain in self._holds and host.domains.get(vm) is domain:
                self._release(domain)
            domain.busy = "checkpoint"
            if stall:
                stored(stall)
            else:
                self._long.transfer(domain, ("storing",) if saved else (), tell, stored)

        def stored(stall: LucError | None) -> None:
            if stall:
                domain.busy = ""
                done(0, (), stall)
            else:
                self._simulation.schedule(self._upload_s, published)

        def published() -> None:
            if host.domains.get(vm) is not domain:
                done(0, (), OperationFailed(f"{vm} ended on {host.name} during its checkpoint"))
                return
            domain.busy = ""
            version = self._publish(vm, instant)
            data = tuple(f"{disk.kept}@{self._publish(disk.kept, instant)}" for disk in domain.spec.disks)
            self.disks[vm] = domain.disk if domain.spec.durability == REPLICATED else copy(domain.disk)
            if saved:
                self.memories[f"{vm}@{version}"] = saved
            done(version, data, None)

        self._long.transfer(domain, ("saving",) if copies else (), tell, copied)

    def _publish(self, image: str, instant: Instant) -> int:
        self._published[image] += 1
        self.versions.setdefault(image, {})[self._published[image]] = instant
        return self._published[image]

    def check(self, image: str) -> None:
        """Raise `UnknownObject` unless the version is in the store."""
        vm, _, number = image.partition("@")
        if int(number) not in self.versions.get(vm, {}):
            raise UnknownObject(f"image {vm} has no version {number}")

    def wake(self, image: str, host: Host) -> Domain:
        """The VM saved in that version, suspended on `host`. Raises `UnknownObject` without its memory."""
        self.check(image)
        if image not in self.memories:
            raise UnknownObject(f"{image} has no memory")
        return self.memories[image].saved(host)

    def forget(self, images: tuple[str, ...]) -> None:
        for image in images:
            self.memories.pop(image, None)
        for vm, _, number in (image.partition("@") for image in images):
            self.versions.get(vm, {}).pop(int(number), None)

    def _release(self, domain: Domain) -> None:
        del self._holds[domain]
        if domain.busy == HELD:
            self._guests.enter(domain, VmState.RUNNING)
        domain.busy = ""
