"""PCI and USB devices in sysfs. Attributes are read on demand, as some reads wake a device."""

from __future__ import annotations

import os
import re
from abc import ABC, abstractmethod
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Literal

from msgspec.structs import replace

from lucos.api.requests.nodes import DeviceRow

VFIO = "vfio-pci"
# By prefix of the PCI class code.
_KINDS = {
    "storage": ("01", "0c04", "0805"),
    "network": ("02", "0c06", "0d"),
    "gpu": ("03",),
    "media": ("04",),
    "bridge": ("0600", "0604", "0609"),
    "chipset": ("0601", "0c05", "0c07", "080"),
    "system": ("08", "1101", "13"),
    "usb": ("0c03",),
    "accelerator": ("0b", "12"),
}
_USB_KINDS = {"09": "bridge", "08": "storage"}
_NVME = "0x0108"
_EXTENDED_CAPABILITIES, _SERIAL_NUMBER = 0x100, 3


def read(path: Path) -> str:
    """The text of a file; "" if it is absent, as a device may be unplugged at any time."""
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""


def link_name(path: Path) -> str:
    try:
        return path.readlink().name
    except OSError:
        return ""


def _route(path: Path) -> str:
    """The way from the root bus to a PCI device, without the bus numbers that other cards shift."""
    return "/".join(re.findall(r"(?<=/pci)\w+:\w+|(?<=:)\w\w\.\d(?=/|$)", str(path)))


class Device(ABC):
    bus: Literal["pci", "usb"]

    def __init__(self, root: Path, address: str) -> None:
        self.root, self.address = root, address
        self.path = root / f"sys/bus/{self.bus}/devices/{address}"

    @cached_property
    @abstractmethod
    def model(self) -> str: ...

    @cached_property
    @abstractmethod
    def kind(self) -> str: ...

    @cached_property
    @abstractmethod
    def slot(self) -> str:
        """Where the device is plugged in."""

    @cached_property
    @abstractmethod
    def serial(self) -> str | None:
        """Empty if the device has none. None if it is unreadable while VMs have the device."""

    @property
    def source(self) -> str:
        """What a domain calls the device."""
        return self.address

    @property
    def product(self) -> str:
        """The name that a USB device gives itself. Products with the same chip may differ only in this."""
        return "".join(filter(str.isprintable, read(self.path / "product")))

    @cached_property
    def real_path(self) -> Path:
        return self.path.resolve()

    @cached_property
    def group(self) -> list[Device]:
        """The devices that a VM gets together, including this one."""
        return [self]

    @property
    def iommu_group(self) -> str:
        return link_name(self.path / "iommu_group")

    @property
    def driver(self) -> str:
        return link_name(self.path / "driver")

    @property
    def is_nvme(self) -> bool:
        return read(self.path / "class").startswith(_NVME)

    @property
    def is_detached(self) -> bool:
        return VFIO in (self.driver, read(self.path / "driver_override"))

    @property
    def numa_node(self) -> int | None:
        return int(node) if (node := read(self.path / "numa_node")).isdigit() else None

    @property
    def vfs(self) -> int:
        return int(read(self.path / "sriov_numvfs") or 0)

    @property
    def vfs_max(self) -> int:
        return int(read(self.path / "sriov_totalvfs") or 0)

    def virtual_functions(self) -> list[Device]:
        return [PciDevice(self.root, name) for name in sorted(map(link_name, self.path.glob("virtfn*")))]

    def row(self) -> DeviceRow:
        return DeviceRow(self.address, self.bus, self.model, self.kind)


class PciDevice(Device):
    bus = "pci"

    @cached_property
    def model(self) -> str:
        return f"{read(self.path / 'vendor')[2:]}:{read(self.path / 'device')[2:]}"

    @cached_property
    def kind(self) -> str:
        code = read(self.path / "class")[2:]
        return next((kind for kind, prefixes in _KINDS.items() if code.startswith(prefixes)), "other")

    @cached_property
    def slot(self) -> str:
        for link in self.path.glob("physfn/virtfn*"):
            if link_name(link) == self.address:
                return f"{_route(link.parent.resolve())}/{link.name}"
        return _route(self.real_path)

    @cached_property
    def serial(self) -> str | None:
        if link_name(self.path / "physfn"):
            return ""
        if self.is_nvme:
            number = None if self.is_detached else "".join(map(read, self.path.glob("nvme/*/serial")))
        else:
            number = self._serial_number()
        return number and f"{number}.{self.address[-1]}"  # the ports of a card share the number

    def _serial_number(self) -> str:
        with suppress(OSError), (self.path / "config").open("rb", buffering=0) as config:
            offset, seen = _EXTENDED_CAPABILITIES, set()
            while offset >= _EXTENDED_CAPABILITIES and offset not in seen:
                seen.add(offset)
                header = int.from_bytes(os.pread(config.fileno(), 4, offset), "little")
                if header & 0xFFFF == _SERIAL_NUMBER:
                    number = os.pread(config.fileno(), 8, offset + 4)
                    return number[::-1].hex() if number.strip(b"\0\xff") else ""
                offset = header >> 20 & ~3
        return ""

    @cached_property
    def group(self) -> list[Device]:
        members = (PciDevice(self.root, it.name) for it in sorted(self.path.glob("iommu_group/devices/*")))
        return [device for device in members if device.kind != "bridge"] or [self]

    def row(self) -> DeviceRow:
        udev = read(self.root / f"run/udev/data/+pci:{self.address}")
        return replace(
            super().row(),
            description="".join(re.findall(r"ID_MODEL_FROM_DATABASE=(.*)", udev)),
            driver=self.driver,
            iommu_group=int(group) if (group := self.iommu_group) else None,
            numa_node=self.numa_node,
            parent=link_name(self.path / "physfn"),
            vfs=self.vfs,
            vfs_max=self.vfs_max,
        )


class UsbDevice(Device):
    bus = "usb"

    @cached_property
    def model(self) -> str:
        return f"{read(self.path / 'idVendor')}:{read(self.path / 'idProduct')}"

    @cached_property
    def kind(self) -> str:
        classes = {*map(read, self.path.glob("*:*/bInterfaceClass"))}
        return next((kind for code, kind in _USB_KINDS.items() if code in classes), "other")

    @cached_property
    def slot(self) -> str:
        return f"{_route(self.real_path)}/usb{self.address.partition('-')[2]}"

    @cached_property
    def serial(self) -> str | None:
        return read(self.path / "serial")

    @property
    def source(self) -> str:
        return f"{read(self.path / 'busnum'):0>3}/{read(self.path / 'devnum'):0>3}"

    def row(self) -> DeviceRow:
        return replace(super().row(), description=self.product)


def has_iommu(root: Path = Path("/")) -> bool:
    return any(root.glob("sys/kernel/iommu_groups/*"))


def discover(root: Path) -> list[Device]:
    """All devices, including bridges and hubs."""
    pci, usb = (sorted(it.name for it in root.glob(f"sys/bus/{bus}/devices/*")) for bus in ("pci", "usb"))
    plugged = (name for name in usb if re.fullmatch(r"\d+-[\d.]+", name))
    return [*(PciDevice(root, name) for name in pci), *(UsbDevice(root, name) for name in plugged)]
