"""OVF, the XML that describes a VM: its hardware items, and which files are its disks.

Source: DMTF DSP0243, and for vendors' additions the files that their programs write.
"""

from __future__ import annotations

import posixpath
from typing import NamedTuple
from xml.etree.ElementTree import Element

# The values of ResourceType in CIM_ResourceAllocationSettingData.
CD_DRIVES, DISK_DRIVES = ("15", "16"), ("17", "31")
_BUSES = {"5": "ide", "6": "scsi"}


class Drive(NamedTuple):
    """A disk's elements. An empty disk has no `file`; some programs write no `item` or no `disk`."""

    item: Element | None
    disk: Element | None
    file: Element | None
    controller: Element | None = None

    @property
    def href(self) -> str:
        return "" if self.file is None else posixpath.normpath(attribute(self.file, "href"))

    @property
    def bus(self) -> str:
        nvme = "nvme" in text(self.controller, "ResourceSubType").lower()
        return "nvme" if nvme else _BUSES.get(text(self.controller, "ResourceType"), "sata")

    @property
    def address(self) -> str:
        """The drive's address in VMware's notation, such as scsi0:1."""
        return f"{self.bus}{text(self.controller, 'Address') or 0}:{text(self.item, 'AddressOnParent')}"


class Description:
    """The first VM of an envelope, in its default configuration: an appliance may come in several sizes."""

    def __init__(self, root: Element) -> None:
        self.root = root
        self.hardware = next(iter(sections(root, "VirtualHardwareSection")), Element(""))
        sizes = [size for each in sections(root, "DeploymentOptionSection") for size in each]
        sizes = [size for size in sizes if kind_of(size) == "Configuration"]
        sizes.sort(key=lambda size: attribute(size, "default").lower() not in ("true", "1"))
        self.configuration, *self.other_configurations = [attribute(size, "id") for size in sizes] or [""]
        self.items = self._items()
        self.disks = {attribute(disk, "diskId"): disk for disk in root.iterfind(".//{*}Disk")}
        self.drives = self._drives()

    def applies(self, element: Element) -> bool:
        only = attribute(element, "configuration").split()
        return (not only or self.configuration in only) and attribute(element, "bound") not in ("min", "max")

    def config(self, key: str) -> Element | None:
        """The element with a setting of VMware."""
        return config_of(self.hardware, key)

    def boot_order(self) -> list[Element]:
        """Items in boot order, by VMware's sections or oVirt's numbers.

        A section replaces its missing item.
        """
        by_id = {text(item, "InstanceID"): item for item in reversed(self.items)}
        if named := [each for each in sections(self.root, "BootOrderSection") if self.applies(each)]:
            return [by_id.get(attribute(each, "instanceId") or "#", each) for each in named]
        numbered = [item for item in self.items if _number(text(item, "BootOrder"))]
        return sorted(numbered, key=lambda item: _number(text(item, "BootOrder")))

    def boot_drives(self) -> list[Drive]:
        """The drives that the OVF names as bootable, in boot order."""
        by_item = {drive.item: drive for drive in self.drives}
        by_address = {drive.address: drive for drive in self.drives}
        addresses = attribute(self.config("bios.hddOrder"), "value").lower().replace(",", " ").split()
        return (
            [by_item[item] for item in self.boot_order() if item in by_item]
            or [by_address[address] for address in addresses if address in by_address]
            or [drive for drive in self.drives if attribute(drive.disk, "boot").lower() == "true"]  # oVirt
        )

    def _items(self) -> list[Element]:
        """The hardware items. A configuration's items merge into those with the same id; later values win."""
        items: list[Element] = []
        places: dict[tuple[str, str], int] = {}
        configured: set[tuple[str, str]] = set()
        for item in self.hardware:
            if not kind_of(item).endswith("Item") or not self.applies(item):
                continue
            key = text(item, "InstanceID"), text(item, "ResourceType")
            if attribute(item, "configuration"):
                configured.add(key)
            if key[0] and key in places and key in configured:
                merged, own = Element(item.tag), {_name_of(each) for each in item}
                merged.extend([*item, *(each for each in items[places[key]] if _name_of(each) not in own)])
                items[places[key]] = merged
            else:
                places[key] = len(items)
                items.append(item)
        return items

    def _drives(self) -> list[Drive]:
        """The drives, ordered by controller and port."""
        files = {attribute(file, "id"): file for file in self.root.iterfind(".//{*}References/{*}File")}
        disk_of_file = {attribute(disk, "fileRef"): disk for disk in self.disks.values()}
        numbers = {text(item, "InstanceID"): n for n, item in reversed(list(enumerate(self.items)))}
        numbers.pop("", None)

        def drive(item: Element | None, name: str) -> Drive:
            """An item names a disk, or its file. A disk without a file may begin as its parent."""
            disk = self.disks.get(name, disk_of_file.get(name or "#"))
            parent = self.disks.get(attribute(disk, "parentRef") or "#")
            file = (
                (attribute(disk, "fileRef") or attribute(parent, "fileRef")) if name in self.disks else name
            )
            number = numbers.get(text(item, "Parent"))
            found = files.get(file, files.get(_last(file))) if file else None
            return Drive(item, disk, found, None if number is None else self.items[number])

        def place(item: Element) -> tuple[int, int]:
            return numbers.get(text(item, "Parent"), 0), _number(text(item, "AddressOnParent"))

        named = {resource_of(item) for item in self.hardware if text(item, "ResourceType") in DISK_DRIVES}
        if named.isdisjoint({*self.disks, *files} - {""}) and self.disks:
            cds = {resource_of(item) for item in self.hardware if text(item, "ResourceType") in CD_DRIVES}
            found = [drive(None, name) for name in self.disks if name not in cds]
        else:
            items = (item for item in self.items if text(item, "ResourceType") in DISK_DRIVES)
            found = [drive(item, resource_of(item)) for item in sorted(items, key=place)]
        # oVirt has an item for each snapshot of a disk.
        parents = {attribute(each.disk, "parentRef") for each in found} - {"", *self.disks}
        return [each for each in found if attribute(each.disk, "fileRef") not in parents]


def drives(root: Element) -> list[Drive]:
    """The VM's drives, boot drive first."""
    description = Description(root)
    first = next((drive for drive in description.boot_drives() if drive.href), None)
    return sorted(description.drives, key=lambda drive: drive is not first)


def resource_of(item: Element | None) -> str:
    """The id of the disk or file in a drive."""
    return _last(text(item, "HostResource"))


def config_of(element: Element | None, key: str) -> Element | None:
    children = () if element is None else reversed(element)
    return next((each for each in children if attribute(each, "key").lower() == key.lower()), None)


def sections(root: Element, kind: str) -> list[Element]:
    return [element for element in root.iter() if kind_of(element) == kind]


def kind_of(element: Element) -> str:
    """Its name without namespace. oVirt gives all sections one name, and their kind in an attribute."""
    name = _last(element.tag, "}")
    if name in ("Section", "Content"):
        return _last(attribute(element, "type"), ":").removesuffix("_Type") or name
    return name


def attribute(element: Element | None, name: str) -> str:
    """An attribute, whatever its namespace."""
    pairs = () if element is None else element.items()
    return next((value for key, value in pairs if _last(key, "}") == name), "")


def child(element: Element | None, name: str) -> Element | None:
    """The first child with this name, ignoring case: OVF 0.9 writes InstanceId for InstanceID."""
    children = () if element is None else element
    return next((each for each in children if kind_of(each).lower() == name.lower()), None)


def text(element: Element | None, name: str) -> str:
    """The text of the child element `name`; "" if it is missing."""
    found = child(element, name)
    return "" if found is None else (found.text or "").strip()


def _name_of(element: Element) -> str:
    return attribute(element, "key") or kind_of(element).lower()


def _number(digits: str) -> int:
    return int(digits[:9]) if digits.isdecimal() else 0


def _last(name: str, after: str = "/") -> str:
    return name.rpartition(after)[2]
