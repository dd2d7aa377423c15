"""The state of a host's devices at one instant. It decides, and changes nothing."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from lucos.api.requests.nodes import AddDevices, DeviceRow, RemoveDevices
from lucos.common.errors import Refused
from lucos.common.plain import listed
from lucos.hypervisors.devices.binding import can_reset, is_open
from lucos.hypervisors.devices.classes import Member, is_selected, noting_twins, recognise
from lucos.hypervisors.devices.discovery import VFIO, Device, discover
from lucos.hypervisors.devices.host_use import HostUse
from lucos.model.vm.counted import device_resource

MEMBERS_MAX = 1024
ENABLE_IOMMU = "enable VT-d or AMD-Vi in the firmware, and boot Intel hosts with intel_iommu=on"
BUSY = "is open in another process"
_NO_IOMMU, _NO_RESET = "has no IOMMU", "cannot be reset"
_OTHER_HARDWARE = "has other MAC addresses or drives than when it was added"
_HINTS = {
    _NO_IOMMU: ENABLE_IOMMU,
    _NO_RESET: "--allow-no-reset accepts that a VM may read what the previous VM left in the device",
}


class Holder(NamedTuple):
    """A domain that has a device. `managed`: it is a VM of the cluster."""

    vm: str
    managed: bool = True
    stopping: bool = False


class Survey:
    """`holders` are by `Device.source`, and `failures` by address."""

    def __init__(
        self,
        root: Path,
        members: Sequence[Member],
        holders: Mapping[str, Holder],
        failures: Mapping[str, str],
    ) -> None:
        self._holders, self._failures, self._use = dict(holders), failures, HostUse(root)
        self._devices = discover(root)
        self._usb = [it for it in self._devices if it.bus == "usb"]
        members = [noting_twins(it, members, self._devices) for it in members]
        found = recognise(members, self._devices)
        moved = {old: self._located(old, it) for old, it in found.items()}
        # A detached drive is known only by its slot, so a missing member must not keep that slot.
        taken = {it.slot for it in moved.values() if it.bus == "pci"}
        self.members = [
            moved.get(it) or (replace(it, slot="") if it.serial and it.slot in taken else it)
            for it in members
        ]
        self.present = {moved[member]: device for member, device in found.items()}
        self._member_at = {it.address: member for member, unit in self.units() for it in unit.group}
        self._member_at |= {member.address: member for member in self.present}

    def _located(self, member: Member, device: Device) -> Member:
        """A USB device gets a new number when it is replugged, but still belongs to its VM."""
        source = device.source if device.bus == "usb" else ""
        if member.source in self._holders and all(it.source != member.source for it in self._usb):
            self._holders.setdefault(source, self._holders[member.source])
            source = member.source
        return replace(
            member, address=device.address, slot=device.slot, source=source, product=device.product
        )

    def units(self) -> Iterator[tuple[Member, Device]]:
        """Each device that counts as one of its class."""
        for member, device in self.present.items():
            yield from ((member, it) for it in (device.virtual_functions() if member.vfs else [device]))

    def claimable(self) -> list[tuple[Member, Device]]:
        """The free units that the host still has, and that cannot be its own disk controller or NIC.

        A slot does not prove that: the host's own device of that model may have moved there.
        """
        return [
            (member, device)
            for member, device in self.units()
            if not (member.vfs or self.holder(device) or all(it.driver == VFIO for it in device.group))
            and member.group == _models(device)
            and not self._is_other_hardware(device, member)
            and all(self._use.identifiers(it) for it in _carriers(device, member))
        ]

    def drives(self, device: Device) -> list[str]:
        return [name for it in device.group for name in self._use.drives(it)]

    def _identifiers(self, device: Device) -> frozenset[str]:
        return frozenset[str]().union(*map(self._use.identifiers, device.group))

    def _is_other_hardware(self, device: Device, member: Member) -> bool:
        return not self._identifiers(device) <= member.identifiers

    def holder(self, device: Device) -> Holder | None:
        return next(filter(None, (self._holders.get(it.source) for it in device.group)), None)

    def problem(self, device: Device, member: Member | None) -> str:
        """Why no VM of the cluster may have the device; "" if one may, or has it."""
        if holder := self.holder(device):
            return "" if holder.managed else f"is used by libvirt's VM {holder.vm}"
        return self._failures.get(device.address) or next(self._problems(device, member), "")

    def _problems(self, device: Device, member: Member | None) -> Iterator[str]:
        if own := self.obstacle(device):
            yield own
        for other in device.group:
            if other.address != device.address and (why := self.obstacle(other)):
                yield f"shares its IOMMU group with {other.address}, which {why}"
        if device.bus == "pci" and not device.iommu_group:
            yield _NO_IOMMU
        if member and member.vfs and device.group[1:]:
            yield "has no IOMMU group of its own"
        if member and not member.vfs and member.group != _models(device):
            yield "has other devices in its IOMMU group than when it was added"
        if member and not member.vfs and self._is_other_hardware(device, member):
            yield _OTHER_HARDWARE
        if not (member and member.allow_no_reset) and not can_reset(device):
            yield _NO_RESET

    def obstacle(self, device: Device) -> str:
        """What needs this one function where it is."""
        if device.kind in ("bridge", "chipset"):
            return "is part of the host's chipset or buses"
        if use := self._use.of(device):
            return f"is used by the host: {use}"
        if device.vfs:
            return "has virtual functions"
        for it in self._usb:
            if device.real_path in it.real_path.parents and (
                it.address in self._member_at or self.holder(it)
            ):
                return f"connects the USB device {it.address} for VMs"
        return BUSY if is_open(device) else ""

    def counts(self) -> dict[str, int]:
        counts = {device_resource(member.name): 0 for member in self.members}
        for member, device in self.units():
            counts[device_resource(member.name)] += not self.problem(device, member)
        return counts

    def rows(self, *, only_members: bool) -> list[DeviceRow]:
        rows = [
            self._row(it)
            for it in self._devices
            if it.address in self._member_at or not (only_members or it.kind == "bridge")
        ]
        return rows + [
            replace(it.row(), problem="is missing") for it in self.members if it not in self.present
        ]

    def _row(self, device: Device) -> DeviceRow:
        member, holder = self._member_at.get(device.address), self.holder(device)
        if member and member.vfs and member.address == device.address:
            lack = f"has {device.vfs} of {member.vfs} virtual functions" if device.vfs != member.vfs else ""
            problem = lack and self._failures.get(device.address, lack)
        else:
            problem = self.problem(device, member)
        name, vm = member.name if member else "", holder.vm if holder else ""
        return replace(device.row(), device_class=name, vm=vm, problem=problem)

    def additions(self, request: AddDevices) -> dict[Member, Device]:
        """The members that the request adds or renews. Raises `Refused`."""
        chosen = [it for it in self._devices if is_selected(it, request.devices)]
        added: dict[str, tuple[Member, Device]] = {}
        for device in chosen:
            lead = device if request.vfs else device.group[0]
            known = self._member_at.get(lead.address)
            has_twins = any(it.model == lead.model and it not in chosen for it in self._devices)
            hidden = known.identifiers if known and any(it.is_detached for it in lead.group) else ()
            member = Member(
                request.name,
                lead.bus,
                lead.model,
                lead.address,
                lead.slot,
                serial=lead.serial or (known.serial if known else ""),
                group=_models(lead),
                any_slot=not has_twins and lead.kind not in ("storage", "network"),
                source=known.source if known else "",
                identifiers=self._identifiers(lead).union(hidden),
                shared_serial=bool(known and known.shared_serial),
                vfs=request.vfs,
                allow_no_reset=request.allow_no_reset,
            )
            self._check_unclassed(device, member)
            if member.vfs:
                self._check_vfs(device, member.vfs)
            else:
                self._check_group(device, member, chosen)
            added[lead.address] = member, lead
        if len({*self.members, *dict(added.values())}) > MEMBERS_MAX:
            raise Refused(f"a host has at most {MEMBERS_MAX} devices in classes", hint="luc device rm")
        return dict(added.values())

    def _check_unclassed(self, device: Device, new: Member) -> None:
        related = [device, *device.virtual_functions()] if new.vfs else device.group
        for address in (*(it.address for it in related), *(it.name for it in device.real_path.parents)):
            known = self._member_at.get(address)
            if known and (known.name, known.address, known.vfs) != (new.name, new.address, new.vfs):
                hint = f"luc device rm {known.name} {known.address} takes it out"
                raise Refused(f"{address} is in the class {known.name} already", hint=hint)

    def _check_vfs(self, device: Device, count: int) -> None:
        if count > device.vfs_max:
            raise Refused(f"{device.address} supports {device.vfs_max or 'no'} virtual functions")
        if not device.iommu_group:
            raise Refused(f"{device.address} {_NO_IOMMU}", hint=ENABLE_IOMMU)
        if device.vfs not in (0, count):
            hint = f"--vfs {device.vfs} takes them all, or add some by their addresses"
            raise Refused(f"{device.address} has {device.vfs} virtual functions already", hint=hint)

    def _check_group(self, device: Device, member: Member, chosen: Sequence[Device]) -> None:
        why = (
            self.problem(device, member) if self.holder(device) else next(self._problems(device, member), "")
        )
        if why:
            hint = _HINTS.get(why, "name other devices by their addresses, which luc device ls shows")
            raise Refused(f"{device.address} {why}", hint=hint)
        cards = {it.address[:-1] for it in chosen}
        if others := [it.address for it in device.group if it.address[:-1] not in cards]:
            hint = "a VM gets the whole group: name these devices too, or use another slot"
            raise Refused(f"{device.address} shares its IOMMU group with {listed(others, 8)}", hint=hint)

    def removals(self, request: RemoveDevices) -> list[Member]:
        """The members that the request removes. Raises `Refused`."""
        members = [it for it in self.members if it.name == request.name]
        members = [it for it in members if not request.devices or is_selected(it, request.devices)]
        for device in (device for member, device in self.units() if member in members):
            if holder := self.holder(device):
                raise Refused(f"{device.address} is used by {holder.vm}", hint="stop that VM first")
            if is_open(device):
                raise Refused(
                    f"{device.address} {BUSY}", hint=f"fuser /dev/vfio/{device.iommu_group} names it"
                )
        return members


def _carriers(device: Device, member: Member) -> list[Device]:
    """The functions of a group through which a host may reach its drives or its network."""
    if device.kind == "gpu":  # whose own USB controller serves a display
        others = [it for it in device.group if it.address[:-1] != device.address[:-1]]
    else:
        others = device.group
    carriers = [it for it in others if it.kind in ("storage", "network", "usb")]
    return carriers or ([device] if member.identifiers else [])


def _models(device: Device) -> tuple[str, ...]:
    return tuple(sorted(it.model for it in device.group))
