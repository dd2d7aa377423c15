"""Keeps a VM's devices in their slots, from which guests derive names such as enp7s0.

1. A VM without `slots` has the layout that libvirt gives a domain without addresses, as up to 0.4.0.
2. The write that changes its devices also records all slots, so a failover finds them.
3. A device keeps its slot. A new one takes that of a device that it replaces, or else the first free one.
4. Hosts report the slots of their domains. Those override the record.

A device's name is KIND or KIND:WHICH, such as `boot`, `scsi:0`, `disk:data` or `nic:` and a MAC address.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import count
from string import ascii_lowercase

from msgspec.structs import replace

from lucos.model.entities import VmSpec
from lucos.model.vm.data_disk import DataDisk
from lucos.model.vm.hardware import NIC_SLOTS, Hardware
from lucos.model.vm.nics import VE_NIC, nics_of, slots_by_mac
from lucos.model.vm.slot import Bus, Slot

Layout = dict[str, Slot]
BOOT, SEED, BRIDGE = "boot", "seed", "bridge"
DRIVE_LETTERS = [letter for letter in ascii_lowercase if letter not in "abef"]
"""By drive slot. The letter is the bus position: b is for cloud-init, e and f are for CDs."""
_DRIVES_PER_CONTROLLER = {"scsi": 7, "sata": 6}
FIXED_CONTROLLERS = {"pvscsi": 2, "lsi-sas": 3}
"""A VM always has enough of these for all the disks that it may get."""
_FIRST_NIC_MAX = 19  # pc has ten slots from there on


def nic_name(spec: VmSpec, mac: str) -> str:
    return f"nic:{VE_NIC if spec.interface and spec.interface.card_mac == mac else mac}"


def disk_name(disk: DataDisk) -> str:
    return f"disk:{disk.seen_as}"


def kind_of(name: str) -> str:
    return name.partition(":")[0]


def layout_of(spec: VmSpec, passed: Sequence[str] | None = None) -> Layout:
    """The slot of each device. Only the host knows the `passed` devices, of the kinds hostdev and xhci."""
    if not spec.slots:
        units = sum(number for _, number in spec.devices or ())
        return _first_layout(spec, [f"hostdev:{n}" for n in range(units)] if passed is None else passed)
    known = dict(spec.slots)
    return _next_layout(spec, _hardware_of(spec), [known], passed_in(known) if passed is None else passed)


def with_slots_of(recorded: VmSpec, wanted: VmSpec, running: VmSpec | None = None) -> VmSpec:
    """`wanted` with the slots that its devices have had, and with slots for its new devices."""
    if wanted.adopted or (
        not recorded.slots and _parts(recorded) == _parts(wanted) == _parts(running or wanted)
    ):
        return wanted
    known = [layout_of(recorded)]
    if running and running.slots:
        known.insert(0, dict(running.slots))
    elif running:  # its host may be one that reports no slots
        known.insert(1 if recorded.slots else 0, layout_of(running))
    layout = _next_layout(wanted, _hardware_of(running or wanted), known, passed_in(known[0]))
    wanted = replace(wanted, slots=recorded.slots)
    if not recorded.slots and layout == known[0] == layout_of(wanted):
        return wanted
    return replace(wanted, slots=tuple(layout.items()))


def with_disks(vm: VmSpec, disks: Iterable[DataDisk], running: VmSpec | None = None) -> VmSpec:
    return with_slots_of(vm, replace(vm, disks=tuple(disks)), running)


def _parts(spec: VmSpec) -> tuple[object, ...]:
    """All that a layout depends on. Comparing it is much faster than laying out a large VE."""
    devices = spec.links, spec.disks, spec.devices, bool(spec.interface), bool(spec.cloud_init), spec.cdroms
    return spec.slots, spec.nic_slots, spec.hardware, spec.image_hardware, devices


def _hardware_of(spec: VmSpec) -> Hardware:
    return replace(spec.image_hardware or Hardware(), **spec.hardware.chosen()).settled()


def passed_in(names: Iterable[str]) -> list[str]:
    return [name for name in names if kind_of(name) in ("hostdev", "xhci")]


def _first_layout(spec: VmSpec, passed: Sequence[str]) -> Layout:
    hardware = _hardware_of(spec)
    if _named_slots(spec, hardware):
        return _next_layout(spec, hardware, [], passed)
    drives = _in_order(_drive_names(spec, hardware), "drive")
    names = _pci_names(spec, hardware, drives, passed)
    bridged = []
    if hardware.machine == "q35" and hardware.disk_bus in _DRIVES_PER_CONTROLLER:
        # The controllers that libvirt added up to 0.4.0 were no PCI Express devices.
        bridged = [name for name in names if kind_of(name) == hardware.disk_bus and not name.endswith(":0")]
    if bridged:
        names = [BRIDGE, *(name for name in names if name not in bridged)]
    return _in_order(names, "pci") | _in_order(bridged, "bridge") | drives


def _named_slots(spec: VmSpec, hardware: Hardware) -> Layout:
    """The NICs that the VE file places. On q35, any port can have the number that it names."""
    numbers, named = NIC_SLOTS["pc"], slots_by_mac(spec) if hardware.machine == "pc" else {}
    return {nic_name(spec, mac): Slot("pci", numbers.index(it)) for mac, it in named.items() if it in numbers}


def _in_order(names: Iterable[str], bus: Bus) -> Layout:
    return {name: Slot(bus, number) for number, name in enumerate(names)}


def _next_layout(spec: VmSpec, hardware: Hardware, known: Iterable[Layout], passed: Sequence[str]) -> Layout:
    """The first of the `known` layouts has priority."""
    named = _named_slots(spec, hardware)
    had = [entry for layout in (named, *known) for entry in layout.items()]
    on_drives = [(name, it) for name, it in had if it.bus == "drive" and it.number < len(DRIVE_LETTERS)]
    on_pci = [(name, it) for name, it in had if it.bus != "drive"]
    drives = _assign(_drive_names(spec, hardware), on_drives, "drive")
    names = _pci_names(spec, hardware, drives, passed)
    if BRIDGE in dict(on_pci):  # even if empty: guests would renumber the buses after it
        names.append(BRIDGE)
    if BOOT in names and dict(on_pci).get(BOOT) in (None, *named.values()):  # other disks must follow it
        on_pci = [(name, it) for name, it in on_pci if kind_of(name) not in (SEED, "disk")]
    # With a hot-plugged disk, libvirt may put a controller in the first free slot. NICs are plugged later.
    names.sort(key=lambda name: kind_of(name) == "nic")
    # Names such as eth0 follow the order of the slots, so new NICs come after the named ones.
    last_named = max((slot.number for slot in named.values()), default=0)
    return _assign(names, on_pci, "pci", first_nic=min(last_named, _FIRST_NIC_MAX)) | drives


def _assign(names: Sequence[str], had: Sequence[tuple[str, Slot]], bus: Bus, first_nic: int = 0) -> Layout:
    layout: Layout = {}
    for name, slot in had:
        if name in names and name not in layout and slot not in layout.values():
            layout[name] = slot
    for name in (name for name in names if name not in layout):
        # Another kind's slot is not free yet: the removal of that device may be pending.
        taken = {*layout.values(), *(slot for old, slot in had if kind_of(old) != kind_of(name))}
        replaced = [slot for _, slot in had if slot not in taken]
        # Linux names virtio disks in the order of their slots, and may boot from /dev/vda.
        first = layout[BOOT].number if BOOT in layout and kind_of(name) in (SEED, "disk") else 0
        if kind_of(name) == "nic":
            first = first_nic
        free = (Slot(bus, number) for number in count(first) if Slot(bus, number) not in taken)
        layout[name] = replaced[0] if replaced else next(free)
    return {name: layout[name] for name in names}


def _drive_names(spec: VmSpec, hardware: Hardware) -> list[str]:
    return [] if hardware.disk_bus == "virtio" else [*map(disk_name, spec.disks)]


def _pci_names(spec: VmSpec, hardware: Hardware, drives: Layout, passed: Sequence[str]) -> list[str]:
    """In the order in which libvirt assigns addresses. pc has USB in its chipset, and q35 has SATA."""
    bus, is_q35 = hardware.disk_bus or "virtio", hardware.machine == "q35"
    controllers = _count_controllers(bus, drives)
    scsi, sata = (0, controllers) if bus == "sata" else (controllers, 1 if spec.cdroms else 0)
    seed = [SEED] if spec.cloud_init else []
    return [
        *(nic_name(spec, nic.mac or str(index)) for index, nic in enumerate(nics_of(spec))),
        *(["usb:0"] if is_q35 else []),
        *(name for name in passed if kind_of(name) == "xhci"),
        *(f"scsi:{index}" for index in range(scsi)),
        "virtio-serial:0",
        *(f"sata:{index}" for index in range(1 if is_q35 else 0, sata)),
        *([BOOT, *seed, *map(disk_name, spec.disks)] if bus == "virtio" else seed),
        *(name for name in passed if kind_of(name) == "hostdev"),
        "memballoon",
        "rng",
    ]


def _count_controllers(bus: str, drives: Mapping[str, Slot]) -> int:
    if bus not in _DRIVES_PER_CONTROLLER:
        return FIXED_CONTROLLERS.get(bus, 0)
    last = max((DRIVE_LETTERS[slot.number] for slot in drives.values()), default="a")
    return ascii_lowercase.index(last) // _DRIVES_PER_CONTROLLER[bus] + 1
