"""The members of a host's device classes, and how they are recognised."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Literal

import msgspec
from msgspec.structs import replace

from lucos.api.requests.nodes import DeviceRow
from lucos.common.atomic_files import write_durably
from lucos.common.errors import OperationFailed
from lucos.hypervisors.devices.discovery import Device
from lucos.model.ready import ready

# What chips report if the maker of the device has set no number. PCI devices have their function after it.
_DEFAULT_SERIAL = re.compile(r"(0*1?|0?12345(6(7(8(90?(AB(CDEF?)?)?)?)?)?)?)(\.\d)?", re.IGNORECASE)


@ready
class Member(msgspec.Struct, frozen=True, omit_defaults=True):
    """A device of a class with its IOMMU group, whose models are `group`. `address` is the last known one.

    With `vfs`, the class has the device's virtual functions instead. `any_slot`: the class took all devices
    of this model, so the model identifies one that has no serial number.
    `source`: what a domain calls the USB device. It outlasts a replug while that domain runs.
    `identifiers`: those of the group's NICs and drives when it was added.
    `shared_serial`: other devices have its serial number, so only its slot identifies it.
    """

    name: str
    bus: Literal["pci", "usb"]
    model: str
    address: str
    slot: str
    serial: str = ""
    group: tuple[str, ...] = ()
    any_slot: bool = False
    vfs: int = 0
    allow_no_reset: bool = False
    source: str = ""
    identifiers: frozenset[str] = frozenset()
    shared_serial: bool = False
    product: str = ""

    def row(self) -> DeviceRow:
        return DeviceRow(self.address, self.bus, self.model, device_class=self.name)


def noting_twins(member: Member, members: Sequence[Member], devices: Sequence[Device]) -> Member:
    """Evidence that has once fitted another device never counts again."""
    alike = _of_model(member, devices)
    if member.serial:
        is_shared = (
            _DEFAULT_SERIAL.fullmatch(member.serial) or sum(it.serial == member.serial for it in alike) > 1
        )
        return replace(member, shared_serial=True) if is_shared else member
    if not member.any_slot:
        return member
    units = {it.address if member.vfs else it.group[0].address for it in alike}
    peers = sum((it.name, it.model) == (member.name, member.model) for it in members)
    return replace(member, any_slot=len(units) <= peers)


def _of_model(member: Member, devices: Sequence[Device]) -> list[Device]:
    return [it for it in devices if (it.bus, it.model) == (member.bus, member.model)]


def _is_in_place(member: Member, device: Device) -> bool:
    """New firmware may rename a product, so the name counts here only among twins."""
    is_same = member.slot == device.slot and member.serial == device.serial
    return is_same and (not member.shared_serial or member.product in ("", device.product))


def _has_moved(member: Member, device: Device) -> bool:
    is_unique = bool(member.serial) and not member.shared_serial
    return is_unique and member.serial == device.serial and member.product in ("", device.product)


_EVIDENCE: tuple[Callable[[Member, Device], bool], ...] = (
    _is_in_place,
    _has_moved,
    lambda member, device: member.slot == device.slot and device.serial is None,
    lambda member, device: member.any_slot and not member.serial and not device.serial,
)


def recognise(members: Sequence[Member], devices: Sequence[Device]) -> dict[Member, Device]:
    """The device of each member that is present, strongest evidence first. No two share an IOMMU group."""
    found: dict[Member, Device] = {}
    taken: set[str] = set()
    for fits in _EVIDENCE:
        for member in (it for it in members if it not in found):
            alike = _of_model(member, devices)
            if device := next((it for it in alike if it.address not in taken and fits(member, it)), None):
                found[member] = device
                taken |= {it.address for it in ([device] if member.vfs else device.group)}
    return found


def is_selected(device: Device | Member | DeviceRow, selectors: Collection[str]) -> bool:
    names = device.model, device.address, device.address.removeprefix("0000:")
    return any(selector.lower() in names for selector in selectors)


def load(state_dir: Path) -> list[Member]:
    file = state_dir / "devices.json"
    try:
        return msgspec.json.decode(file.read_bytes(), type=list[Member])
    except FileNotFoundError:
        return []
    except (OSError, msgspec.DecodeError) as error:
        hint = "delete the file, and repeat luc device add"
        raise OperationFailed(f"cannot read {file}: {error}", hint=hint) from None


def save(state_dir: Path, members: Sequence[Member]) -> None:
    try:
        write_durably(state_dir / "devices.json", msgspec.json.encode(members))
    except OSError as error:
        raise OperationFailed(f"cannot save the device classes in {state_dir}: {error.strerror}") from None
