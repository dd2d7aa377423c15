"""OVF, the XML that describes a VM: its hardware items, and which files are its disks."""

from __future__ import annotations

import posixpath
from typing import NamedTuple
from xml.etree.ElementTree import Element

DISK_DRIVE = "17"


class Drive(NamedTuple):
    """A disk's elements. An empty disk has no `file`; some programs write no `item` or no `disk`."""

    item: Element | None
    disk: Element | None
    file: Element | None

    @property
    def href(self) -> str:
        return "" if self.file is None else posixpath.normpath(attribute(self.file, "href"))


def drives(root: Element) -> list[Drive]:
    """In the order of their places on the VM's controllers."""
    files = {attribute(file, "id"): file for file in root.iterfind(".//{*}References/{*}File")}
    disks = {attribute(disk, "diskId"): disk for disk in root.iterfind(".//{*}Disk")}
    disk_of_file = {attribute(disk, "fileRef"): disk for disk in disks.values()}
    items = [item for section in sections(root, "VirtualHardwareSection") for item in section]
    controllers = {text(item, "InstanceID"): number for number, item in reversed(list(enumerate(items)))}
    item_of = {
        _last(text(item, "HostResource")): item for item in items if text(item, "ResourceType") == DISK_DRIVE
    }

    def place(disk: str) -> tuple[bool, int, int]:
        parent, address = (text(item_of[disk], name) for name in ("Parent", "AddressOnParent"))
        boots = attribute(disks.get(disk), "boot").lower() == "true"  # oVirt says so
        return not boots, controllers.get(parent, 0), int(address[:9]) if address.isdecimal() else 0

    def drive(name: str) -> Drive:
        """An item names a disk, or its file."""
        file = attribute(disks[name], "fileRef") if name in disks else name
        return Drive(
            item_of.get(name),
            disks.get(name, disk_of_file.get(name)),
            files.get(file, files.get(_last(file))),
        )

    found = [drive(name) for name in sorted(item_of, key=place)]
    return found if any(each.href for each in found) else [drive(name) for name in disks]


def sections(root: Element, kind: str) -> list[Element]:
    return [element for element in root.iter() if kind_of(element) == kind]


def kind_of(element: Element) -> str:
    """Its name without namespace. oVirt gives all sections one name, and their kind in an attribute."""
    name = _last(element.tag, "}")
    if name in ("Section", "Content"):
        return _last(attribute(element, "type"), ":").removesuffix("_Type")
    return name


def attribute(element: Element | None, name: str) -> str:
    """An attribute, whatever its namespace."""
    pairs = () if element is None else element.items()
    return next((value for key, value in pairs if _last(key, "}") == name), "")


def text(element: Element | None, name: str) -> str:
    """Of a child. OVF 0.9 writes InstanceId for InstanceID."""
    children = () if element is None else element
    return next(((e.text or "").strip() for e in children if kind_of(e).lower() == name.lower()), "")


def _last(name: str, after: str = "/") -> str:
    return name.rpartition(after)[2]
