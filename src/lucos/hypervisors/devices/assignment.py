"""Gives a host's devices to VMs, and changes its classes.

No assignment is stored. A device belongs to the domain that has it, so a crash leaves nothing to clean up.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Protocol, TypeVar, runtime_checkable

from lucos.api.requests.nodes import AddDevices, DeviceRow, RemoveDevices
from lucos.common.backoff import Backoff
from lucos.common.child_processes import run_program
from lucos.common.errors import LucError, Refused, Unreachable
from lucos.common.retries import Attempts, retry
from lucos.hypervisors.devices import binding, classes
from lucos.hypervisors.devices.classes import Member
from lucos.hypervisors.devices.discovery import Device, read
from lucos.hypervisors.devices.host_use import HostUse
from lucos.hypervisors.devices.survey import BUSY, Holder, Survey
from lucos.model import VmSpec
from lucos.model.vm.counted import count_text, device_resource

Holders = Callable[[], Mapping[str, Holder]]
# A large guest takes long to unpin its memory, and has its devices until then.
_RELEASE_S = 120.0
_POLL = Backoff(0.2, 2.0)

T = TypeVar("T")

log = logging.getLogger(__name__)
_STOP_S = 30.0


@runtime_checkable
class Passthrough(Protocol):
    """A hypervisor that gives devices to VMs."""

    async def on_devices(self, call: Callable[[HostDevices, Holders], T]) -> T:
        """Run `call` in a thread."""


# Deactivates the LVM volumes and RAID arrays that the host has found on drives for VMs.
# The initramfs activates all that it finds, before any service can take the drives. No data is changed.
def deactivate(root: Path, drives: Collection[str]) -> None:
    """Leave alone every stack of volumes that the host uses, or that includes another drive."""
    blocks, use = root / "sys/class/block", HostUse(root)
    for drive in (it for it in drives if not (blocks / it / "partition").exists()):
        volumes = _above(blocks, drive)
        below = {it.name for name in volumes for it in blocks.glob(f"{name}/slaves/*")}
        theirs = {*drives, *(name for it in drives for name in _above(blocks, it))}
        if not volumes or not below <= theirs:
            continue
        if any(_is_foreign(blocks / it) or use.of_volume(it) for it in {*volumes, *below}):
            continue
        try:
            for name in volumes:
                _stop(blocks / name)
        except LucError as error:
            log.warning("the volumes on %s stay active: %s", drive, error.message)


def _above(blocks: Path, name: str) -> list[str]:
    """The partitions and volumes on a block device, each before those that it lies on."""
    nearest = [it.parent.name for it in blocks.glob(f"{name}/*/partition")]
    nearest += [it.name for it in blocks.glob(f"{name}/holders/*")]
    return [*dict.fromkeys(it for near in nearest for it in (*_above(blocks, near), near))]


def _is_foreign(block: Path) -> bool:
    """Other mappings, such as dm-crypt, exist only if the administrator has set them up."""
    return (block / "dm").exists() and not read(block / "dm/uuid").startswith("LVM-")


def _stop(block: Path) -> None:
    """The kernel refuses both commands for a volume that is open."""
    if name := read(block / "dm/name"):
        run_program("dmsetup", "remove", "--retry", "--", name, timeout_s=_STOP_S)
    elif (block / "md").exists():
        run_program("mdadm", "--stop", f"/dev/{block.name}", timeout_s=_STOP_S)
    else:
        return
    log.warning("deactivated %s, which is on a drive for VMs", name or block.name)


class HostDevices:
    """`counts` has the usable devices of each class, including those that the cluster's VMs have."""

    def __init__(self, state_dir: Path, root: Path = Path("/")) -> None:
        self._state_dir, self._root = state_dir, root
        self._lock = threading.Lock()
        self._starting: dict[str, Holder] = {}
        self._failures: dict[str, str] = {}
        self.counts: dict[str, int] = {}

    @contextmanager
    def _locked(self) -> Iterator[None]:
        if not self._lock.acquire(timeout=_RELEASE_S):
            raise Unreachable("the driver of a device hangs", hint="journalctl -k on that host may say why")
        try:
            yield
        finally:
            self._lock.release()

    def _survey(self, holders: Holders) -> Survey:
        starting = self._starting.copy()  # first, as a start that ends meanwhile must be in one of both
        members = classes.load(self._state_dir)
        survey = Survey(self._root, members, {**holders(), **starting}, self._failures)
        if survey.members != members:
            classes.save(self._state_dir, survey.members)
        return survey

    def refresh(self, holders: Holders) -> None:
        """Create the virtual functions that a reboot removed, claim devices, and count them."""
        with self._locked():
            if not classes.load(self._state_dir):
                self.counts = {}
                return
            survey = self._survey(holders)
            for member, device in survey.present.items():
                if member.vfs and not device.vfs and device.driver:
                    with self._noting_failure(device):
                        binding.set_vfs(device, member.vfs)
                        for function in device.virtual_functions():
                            if not survey.problem(function, member):
                                binding.detach(function)
            self.counts = self._claim(holders, survey).counts()

    def claim_at_boot(self, *, only_gpus: bool) -> list[str]:
        """Returns the failures. `only_gpus`: drivers are not loaded yet, and nothing can be saved."""
        if only_gpus:
            survey = Survey(self._root, classes.load(self._state_dir), {}, self._failures)
            self._detach(survey, [it for it in survey.claimable() if it[1].kind in ("gpu", "accelerator")])
        else:
            self._claim(dict, self._survey(dict))
        return [f"{address} {why}" for address, why in self._failures.items()]

    def _claim(self, holders: Holders, survey: Survey) -> Survey:
        """Take back from the host what it took at boot. Returns the state after that."""
        if not (units := survey.claimable()):
            return survey
        if drives := [name for _, device in units for name in survey.drives(device)]:
            deactivate(self._root, drives)
            survey = self._survey(holders)
        self._detach(survey, survey.claimable())
        return self._survey(holders)

    def _detach(self, survey: Survey, units: Iterable[tuple[Member, Device]]) -> None:
        for member, device in units:
            if not survey.problem(device, member):
                with self._noting_failure(device):
                    binding.detach(device)

    @contextmanager
    def _noting_failure(self, device: Device) -> Iterator[None]:
        try:
            yield
        except LucError as error:
            self._failures[device.address] = f"has failed: {error.message}"

    def rows(self, holders: Holders, *, only_members: bool = False) -> list[DeviceRow]:
        with self._locked():
            survey = self._survey(holders)
            self.counts = survey.counts()
            return survey.rows(only_members=only_members)

    def add(self, holders: Holders, request: AddDevices, *, dry_run: bool = False) -> None:
        with self._locked(), ExitStack() as undo:
            survey = self._survey(holders)
            if not (added := survey.additions(request)) or dry_run:
                return
            for member, device in added.items():
                if member.vfs and not device.vfs:
                    binding.set_vfs(device, member.vfs)
                    undo.callback(binding.set_vfs, device, 0)
                for it in (device, *device.virtual_functions()):
                    self._failures.pop(it.address, None)
            slots = {member.slot for member in added}
            classes.save(self._state_dir, [*(it for it in survey.members if it.slot not in slots), *added])
            undo.pop_all()
            survey = self._survey(holders)
            units = [it for it in survey.units() if it[0].slot in slots and not survey.holder(it[1])]
            self._detach(survey, units)

    def remove(self, holders: Holders, request: RemoveDevices, *, dry_run: bool = False) -> list[DeviceRow]:
        with self._locked():
            survey = self._survey(holders)
            removed = survey.removals(request)
            if removed and not dry_run:
                # Decide first: a returned virtual function gets a NIC, which may look used.
                parents = (it for member, it in survey.present.items() if member in removed and member.vfs)
                unused = [it for it in parents if not any(map(survey.obstacle, it.virtual_functions()))]
                for device in (device for member, device in survey.units() if member in removed):
                    binding.reattach(device)
                    self._failures.pop(device.address, None)
                for device in unused:
                    binding.set_vfs(device, 0)
                classes.save(self._state_dir, [it for it in survey.members if it not in removed])
                self.counts = self._survey(holders).counts()
            return [it.row() for it in removed]

    @contextmanager
    def assigned(self, holders: Holders, spec: VmSpec) -> Iterator[list[Device]]:
        """Reset the devices for a VM, and reserve them while the caller creates its domain."""
        take = partial(self._take, holders, spec)
        devices = retry(take, _Releasing, Attempts(_POLL, _RELEASE_S)) if spec.devices else {}
        try:
            yield [*devices.values()]
        finally:
            for source in devices:
                del self._starting[source]

    def is_starting(self, vm: str) -> bool:
        return Holder(vm) in self._starting.copy().values()

    def _take(self, holders: Holders, spec: VmSpec) -> dict[str, Device]:
        with self._locked():
            survey = self._survey(holders)
            ready: set[str] = set()
            try:
                while True:  # each round readies a device, or marks it as failed
                    units = [
                        it for name, count in spec.devices or () for it in _pick(survey, spec, name, count)
                    ]
                    if not (unit := next((it for it in units if it.address not in ready), None)):
                        break
                    with self._noting_failure(unit):
                        binding.detach(unit)
                        binding.reset(unit)
                        ready.add(unit.address)
                    survey = self._survey(holders)
            finally:
                self.counts = survey.counts()
            devices = {it.source: it for unit in units for it in unit.group}
            self._starting.update(dict.fromkeys(devices, Holder(spec.id)))
            return devices


class _Releasing(Refused):
    """A device may be free soon."""


def _pick(survey: Survey, spec: VmSpec, name: str, count: int) -> list[Device]:
    """Free devices of a class, from the fullest NUMA node that has enough."""
    free, reasons, is_releasing = [], [], False
    for member, device in (unit for unit in survey.units() if unit[0].name == name):
        holder = survey.holder(device)
        if why := f"is used by {holder.vm}" if holder else survey.problem(device, member):
            reasons.append(f"; {device.address} {why}")
            is_releasing |= holder.stopping if holder else why == BUSY
        else:
            free.append(device)
    if len(free) < count:
        why = (
            f"{spec.id} needs {count_text(count, device_resource(name))}, and this host has {len(free)} free"
        )
        kind = _Releasing if is_releasing else Refused
        raise kind(why + "".join(reasons[:3]), hint=f"luc device ls {name}")
    sizes = Counter(it.numa_node for it in free)
    nodes = sorted(sizes, key=lambda node: (sizes[node] < count, abs(sizes[node] - count)))
    return sorted(free, key=lambda it: nodes.index(it.numa_node))[:count]
