"""Writes the VE file for an imported VM, and lists the differences from the original."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from itertools import count
from typing import NamedTuple

import msgspec

from lucos.common.errors import InputError
from lucos.common.plain import one_line
from lucos.environments.vefile.nics import NICS_MAX
from lucos.environments.vefile.writer import Rows, Table, toml_of
from lucos.importers.machine import CD, DISK, NETWORK, OTHER, Card, Disk, Machine
from lucos.importers.networks import lans_of, nic_tables
from lucos.model import HOST_CPU, Hardware
from lucos.model.tags import TAGS_MAX
from lucos.model.vm.data_disk import DISKS_MAX
from lucos.model.vm.fields import SHUTDOWN_MAX_S
from lucos.model.vm.hardware import BIOS_ONLY_BUSES
from lucos.model.vm.tuning import pool_folder, tuning_fault

# Guests of other controllers may have no virtio drivers, and nearly all have one for SATA.
_BUSES = {"virtio": "virtio", "virtio-scsi": "scsi", "sata": "sata", "pvscsi": "pvscsi", "lsi-sas": "lsi-sas"}
_DISK_NAME_MAX = 20
_NOTES_MAX = 4096
_RANGES = {
    "shutdown_timeout_s": (1, SHUTDOWN_MAX_S),
    "downtime_max_ms": (50, 10_000),
    "limits.cpu_pct": (1, 25_600),
    "limits.cpu_shares": (2, 10_000),
    "limits.disk_shares": (2, 10_000),
    "limits.disk_iops": (1, 10_000_000),
    "limits.disk_mibps": (1, 10_000_000),
    "limits.network_mbps": (1, 100_000),
}


class Converted(NamedTuple):
    """`notes` are also in the comments of `text`."""

    text: str
    notes: list[str]


def network_boot(machine: Machine, on_lan: Sequence[bool], changed: list[str], left_out: list[str]) -> str:
    """The value of `network_boot`, or "". `on_lan` says for each NIC whether it has a LAN now."""
    has_system = machine.system_disk is not None
    order = machine.boot or ([DISK] if has_system else [DISK, NETWORK])
    kinds = [DISK if isinstance(e, Disk) else NETWORK if isinstance(e, Card) else e for e in order]
    before = kinds[: kinds.index(DISK)] if DISK in kinds else kinds
    if has_system and DISK not in kinds:
        changed.append("its disk was not in its boot order, and now is")
    if has_system and CD in before and any(machine.cds):
        changed.append("it booted from its CD first, which it no longer has")
    if OTHER in before:
        changed.append("it booted first from a device that it no longer has")
    if sum(isinstance(each, Disk) for each in order) > 1:
        changed.append("its boot order had several disks, and now has only the first")
    if NETWORK not in kinds or not machine.cards:
        return ""
    if has_system and NETWORK not in before:  # as nearly every VM of Proxmox VE, by default
        left_out.append('booting from the network if its disk has no system (network_boot = "last")')
        return ""
    asked = [each for each in order if isinstance(each, Card)]
    asked = machine.cards if NETWORK in order else asked
    now = [nic for nic, plugged in zip(machine.cards, on_lan, strict=True) if plugged]
    if not now:
        changed.append("it boots from the network only when a NIC is on a LAN (see --lan)")
    elif now != [nic for nic in asked if nic.connected]:
        was, tried = (", ".join(str(machine.cards.index(nic) + 1) for nic in each) for each in (asked, now))
        changed.append(f"the NICs in its boot order were {was}, and are now {tried}")
    return "first" if NETWORK in before else "last"


def convert(
    machine: Machine,
    name: str,
    source: str,
    lans: Mapping[str, str],
    restart: str = "",
    *,
    filtered: bool = False,
) -> Converted:
    """The disks are the images `name`, `name-2` and so on.

    `lans` has the LAN for each network of the description; that of "" is for the first other one.
    Unless NICs are `filtered`, the guest may use any address, as it did: descriptions name no addresses.
    """
    plugged = lans_of(machine.cards, lans)
    for what, has, most in (
        ("NICs", len(machine.cards), NICS_MAX),
        ("disks", len(machine.disks), DISKS_MAX + 1),
    ):
        if has > most:
            why = f"it has {has} {what}, and a VM of LUC OS may have {most}"
            raise InputError(why, file=source, hint="take some out of a copy of the file, and import that")
    first = machine.system_disk or next(iter(machine.disks), Disk("", "sata"))
    changed = [*machine.changed]
    chipset = machine.chipset
    if (chipset, machine.firmware) == ("pc", "secure-boot"):
        chipset = "q35"
        changed.append("the machine is now q35, which secure boot needs")
    vm: Rows = {
        "name": name,
        "cpu": machine.cpu,
        "cpu_max": machine.cpu_max or None,
        "sockets": machine.sockets if machine.sockets > 1 or machine.tuning.get("numa_nodes") else None,
        "threads": machine.threads if machine.threads > 1 else None,
        "cpu_model": machine.cpu_model or None,
        "memory_mib": machine.memory_mib,
        "memory_max_mib": machine.memory_max_mib or None,
        "os": "windows" if machine.windows else None,
        "firmware": machine.firmware or None,
        "machine": chipset or None,
        "tpm": machine.tpm,
        "clock": "local" if machine.local_time else "utc",
        "disk_bus": _bus(machine, first, changed),
        "uuid": machine.uuid or None,
        "notes": _notes(machine, changed) or None,
        "protected": machine.protected or None,
        **_amounts(machine, changed),
    }
    left_out = list(dict.fromkeys(machine.left_out))
    vm |= _tuning(machine, left_out)
    vm["network_boot"] = network_boot(machine, [*map(bool, plugged)], changed, left_out) or None
    _add_first_disk(machine, first, vm, changed)
    ve: Rows = {
        "name": name,
        "image": name if first.source else None,
        "tags": _tags(machine, changed) or None,
    }
    tables: list[Table] = [("[ve]", ve), ("[[vm]]", vm)]
    tables += nic_tables(machine, vm, plugged, changed, filtered)
    tables += _data_disks(machine, first, name, changed)
    if restart or machine.fails_over:
        tables.append(("[reliability]", {"restart": restart or "on-failure"}))
    if machine.firmware in ("uefi", "secure-boot"):
        left_out.append("UEFI variables (boot entries, own keys)")
    if machine.tpm:
        left_out.append("the secrets in the TPM: BitLocker will ask for its recovery key")
    notes = [one_line(f"changed: {note}") for note in changed]
    notes += [one_line(f"left out: {note}") for note in left_out]
    notes += _needs(vm)
    if any(plugged) and not filtered:
        notes.append("filter = false keeps static addresses working, and needs an admin (see --filter)")
    unused = one_line(", ".join(dict.fromkeys(machine.unused)))
    head = _comment([one_line(f"Imported from {source}."), *notes])
    foot = "\n" + _comment(textwrap.wrap(f"Settings that were not used: {unused}", 108)) if unused else ""
    return Converted(f"{head}\n{toml_of(tables)}{foot}", notes)


def _comment(lines: list[str]) -> str:
    return "".join(f"# {line}\n" for line in lines)


def _bus(machine: Machine, first: Disk, changed: list[str]) -> str:
    bus = _BUSES.get(first.bus, "sata")
    if bus in BIOS_ONLY_BUSES and machine.firmware in ("uefi", "secure-boot"):
        changed.append(f"its new UEFI firmware cannot boot from {bus}")
        bus = "sata"
    moved = dict.fromkeys(disk.bus for disk in machine.disks if _BUSES.get(disk.bus) != bus)
    changed += [f"disks on {old} are now on {bus}" for old in moved]
    if first.source and first.bus in moved and not machine.windows:
        changed.append("Linux now needs ahci in its initramfs: if it lacks that, add it in the old VM first")
    return bus


def _notes(machine: Machine, changed: list[str]) -> str:
    text = "\n".join(filter(None, dict.fromkeys(map(str.strip, machine.notes))))
    text = re.sub(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\ufffe\uffff]", "", text)
    if len(text) > _NOTES_MAX:
        changed.append(f"its notes end after {_NOTES_MAX} characters")
    return text[:_NOTES_MAX]


def _tags(machine: Machine, changed: list[str]) -> list[str]:
    tags: dict[str, None] = {}
    for old in machine.tags:
        new = re.sub(r"[^a-z0-9_.-]", "-", old.lower()).lstrip("_.-")[:63] if len(tags) < TAGS_MAX else ""
        if new != old:
            changed.append(f"its tag {old} is now {new or 'gone'}")
        if new:
            tags[new] = None
    return list(tags)


def _amounts(machine: Machine, changed: list[str]) -> Rows:
    rows: Rows = {}
    for key, (least, most) in _RANGES.items():
        if amount := machine.amounts.get(key):
            rows[key] = min(max(amount, least), most)
            if rows[key] != amount:
                changed.append(f"{key} is {rows[key]}, the nearest possible to {amount}")
    return rows


def _tuning(machine: Machine, left_out: list[str]) -> Rows:
    """The tuning keys that fit the VM's size."""
    rows: Rows = {}
    for key, value in (each for each in machine.tuning.items() if each[1]):
        try:
            hardware = msgspec.convert({**rows, key: value, "threads": machine.threads}, Hardware)
            fault = tuning_fault(hardware, machine.cpu, machine.memory_mib, grows=False)
        except msgspec.ValidationError:
            fault = key, f"cannot be {value}"
        if fault:
            left_out.append(f"{key}, which {fault[1]}")
        else:
            rows[key] = value
    return rows


def _needs(vm: Rows) -> Iterator[str]:
    """What the VM asks of its host, and a new cluster may lack."""
    if size := vm.get("huge_pages"):
        yield f"huge_pages needs reserved pages on a host: echo COUNT >{pool_folder(str(size))}/nr_hugepages"
    if vm.get("dedicated_cores"):
        yield "dedicated_cores needs an admin, and a host with enough free cores"
    if vm["cpu_model"] not in (None, HOST_CPU):
        yield f"cpu_model needs a host that can run {vm['cpu_model']}; without that line, any host can"


def _add_first_disk(machine: Machine, first: Disk, vm: Rows, changed: list[str]) -> None:
    if first.transient:
        vm["disk"] = "fresh"
    if machine.disks and first is not machine.disks[0]:
        changed.append(f"an empty disk came before {first.source}, which is now the first")
    if first.source:
        return
    vm["disk_gib"] = _gib(first)
    if not machine.disks:
        changed.append("it had no disk, and gets an empty one")
    if machine.cds or not vm["network_boot"]:
        vm["cdrom"] = ""
        changed.append("its CD drive is empty: luc image import an ISO file, and write its name in cdrom")


def _gib(disk: Disk) -> int:
    return max(1, -(-disk.size_bytes // 2**30))


def _data_disks(machine: Machine, first: Disk, name: str, changed: list[str]) -> Iterator[Table]:
    images = count(2)
    for number, disk in enumerate((disk for disk in machine.disks if disk is not first), 2):
        rows: Rows = {"name": _disk_name(name, number), "vm": name}
        if disk.source:
            rows["image"] = f"{name}-{next(images)}"
        else:
            rows["size_gib"] = _gib(disk)
        if disk.transient:
            changed.append(f"the disk {rows['name']} forgot at power-off what was written, and now keeps it")
        yield "[[disk]]", rows


def _disk_name(vm: str, number: int) -> str:
    """The name of a data disk. A truncated name gets a hash, because all VEs share one namespace."""
    if len(whole := f"{vm}-{number}") <= _DISK_NAME_MAX:
        return whole
    end = f"-{sha256(vm.encode()).hexdigest()[:6]}-{number}"
    return vm[: _DISK_NAME_MAX - len(end)].rstrip("-_") + end
