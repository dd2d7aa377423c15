"""Protection: no command deletes a protected VM, or takes away or replaces one of its disks."""

from __future__ import annotations

from collections.abc import Container

from msgspec import UNSET
from msgspec.structs import replace

from lucos.common.errors import Refused
from lucos.model import RestartFrom, VeCheckpoint, VeState, VirtualEnvironment


def check_unprotected(ve: VirtualEnvironment | None, vms: Container[str] | None, what: str) -> None:
    """Raise `Refused` if one of the `vms` (None: all) is protected. `what` follows the word "cannot"."""
    if ve is None or ve.state is VeState.TERMINATED:  # a failed creation is being rolled back
        return
    for vm in ve.vms:
        if vm.protected and (vms is None or vm.id in vms):
            raise refusal(vm.id, what)


def check_restorable(ve: VirtualEnvironment | None, checkpoint: VeCheckpoint) -> None:
    """A checkpoint of boot disks leaves the disks of its other VMs alone."""
    spared = {vm.id for vm in checkpoint.ve.vms if checkpoint.boot_only and vm.id not in checkpoint.disks}
    check_unprotected(ve, {vm.id for vm in ve.vms} - spared if ve else None, "be rolled back")


def refusal(vm: str, what: str) -> Refused:
    hint = f"luc set {vm} --no-protect lifts the protection"
    return Refused(f"{vm} is protected, and cannot {what}", hint=hint)


def keep_protection(known: VirtualEnvironment | None, ve: VirtualEnvironment) -> VirtualEnvironment:
    """Only `protected = false` lifts a protection. Raises `Refused` if the file would violate one."""
    wanted = {vm.id: vm for vm in ve.vms}
    for had in (vm for vm in (known.vms if known else ()) if vm.protected is not UNSET):
        vm = wanted.get(had.id)
        if vm and vm.protected is UNSET:
            wanted[vm.id] = vm = replace(vm, protected=had.protected)
        if had.protected and vm is None:
            raise refusal(had.id, "be removed from its file")
        if had.protected and vm and vm.protected:
            for name in sorted({disk.name for disk in had.disks} - {disk.name for disk in vm.disks}):
                raise refusal(vm.id, f"lose its disk {name}")
    for vm in (vm for vm in wanted.values() if vm.protected):
        if vm.fresh or (vm.leased and ve.reliability.restart_from is RestartFrom.IMAGE):
            setting = 'disk = "fresh"' if vm.fresh else 'restart_from = "image"'
            why = f"{vm.id} cannot be protected with {setting}, which discards its disk"
            raise Refused(why, hint="take that line out of its file, or write protected = false")
    return replace(ve, vms=tuple(wanted.values()))


def check_same_protection(known: VirtualEnvironment, now: VirtualEnvironment | None) -> None:
    """Under the VE's lock: a change that was based on `known` must not lift a newer protection."""
    check_unprotected(now, {vm.id for vm in known.vms if not vm.protected}, "get this earlier change")
