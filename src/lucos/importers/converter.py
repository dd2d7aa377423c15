"""Writes the VE file for an imported VM, and lists the differences from the original."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from itertools import count
from typing import NamedTuple

from lucos.common.errors import InputError
from lucos.common.plain import one_line
from lucos.environments.vefile.nics import NICS_MAX, is_assignable, parse_mac
from lucos.environments.vefile.writer import Rows, Table, toml_of
from lucos.importers.machine import CD, DISK, NETWORK, OTHER, Card, Disk, Machine
from lucos.model import HOST_CPU
from lucos.model.vm.data_disk import DISKS_MAX

# Guests of other controllers may have no virtio drivers, and nearly all have one for SATA.
_BUSES = {"virtio": "virtio", "virtio-scsi": "scsi", "sata": "sata"}
_DISK_NAME_MAX = 20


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

    `lans` has the LAN for each network of the description; that of "" is for all others.
    Unless NICs are `filtered`, the guest may use any address, as it did: descriptions name no addresses.
    """
    networks = dict.fromkeys(nic.network for nic in machine.cards)
    for network in lans.keys() - {"", *networks}:
        hint = f"its NICs are on: {', '.join(networks) or 'nothing'}"
        raise InputError(f"--lan: the VM has no NIC on {network!r}", hint=hint)
    for what, has, most in (
        ("NICs", len(machine.cards), NICS_MAX),
        ("disks", len(machine.disks), DISKS_MAX + 1),
    ):
        if has > most:
            why = f"it has {has} {what}, and a VM of LUC OS may have {most}"
            raise InputError(why, file=source, hint="take some out of a copy of the file, and import that")
    first = machine.system_disk or next(iter(machine.disks), Disk("", "sata"))
    bus = _BUSES.get(first.bus, "sata")
    moved = dict.fromkeys(disk.bus for disk in machine.disks if _BUSES.get(disk.bus) != bus)
    changed = [f"disks on {old} are now on {bus}" for old in moved] + machine.changed
    chipset = machine.chipset
    if (chipset, machine.firmware) == ("pc", "secure-boot"):
        chipset = "q35"
        changed.append("the machine is now q35, which secure boot needs")
    vm: Rows = {
        "name": name,
        "cpu": machine.cpu,
        "sockets": machine.sockets if machine.sockets > 1 else None,
        "threads": machine.threads if machine.threads > 1 else None,
        "cpu_model": HOST_CPU if machine.host_cpu else None,
        "memory_mib": machine.memory_mib,
        "os": "windows" if machine.windows else None,
        "firmware": machine.firmware or None,
        "machine": chipset or None,
        "tpm": machine.tpm,
        "clock": "local" if machine.local_time else "utc",
        "disk_bus": bus,
        "uuid": machine.uuid or None,
        **{f"limits.{field}": amount for field, amount in machine.limits.items() if amount},
    }
    left_out = list(dict.fromkeys(machine.left_out))
    plugged = [lans.get(nic.network, lans.get("")) if nic.connected else None for nic in machine.cards]
    vm["network_boot"] = network_boot(machine, [*map(bool, plugged)], changed, left_out) or None
    _add_first_disk(machine, first, vm, changed)
    tables: list[Table] = [("[ve]", {"name": name, "image": name if first.source else None}), ("[[vm]]", vm)]
    tables += _nics(machine, vm, plugged, changed, filtered)
    tables += _data_disks(machine, first, name, changed)
    if restart:
        tables.append(("[reliability]", {"restart": restart}))
    if machine.firmware in ("uefi", "secure-boot"):
        left_out.append("UEFI variables (boot entries, own keys)")
    if machine.tpm:
        left_out.append("the secrets in the TPM: BitLocker will ask for its recovery key")
    notes = [one_line(f"changed: {note}") for note in changed]
    notes += [one_line(f"left out: {note}") for note in left_out]
    if any(plugged) and not filtered:
        notes.append("filter = false keeps static addresses working, and needs an admin (see --filter)")
    unused = one_line(", ".join(dict.fromkeys(machine.unused)))
    head = _comment([one_line(f"Imported from {source}."), *notes])
    foot = "\n" + _comment(textwrap.wrap(f"Settings that were not used: {unused}", 108)) if unused else ""
    return Converted(f"{head}\n{toml_of(tables)}{foot}", notes)


def _comment(lines: list[str]) -> str:
    return "".join(f"# {line}\n" for line in lines)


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


def _nics(
    machine: Machine, vm: Rows, lans: Sequence[str | None], changed: list[str], filtered: bool
) -> list[Table]:
    """The tables for the NICs, whose LANs are `lans`. The first NIC is described in `vm`."""
    if not machine.cards:
        return []
    model = "virtio" if any("virtio" in nic.model for nic in machine.cards) else "e1000e"
    vm["card_model"] = model
    further: list[Table] = []
    network: list[Table] = []
    macs = [parse_mac(nic.mac) for nic in machine.cards]
    for number, (nic, mac, lan) in enumerate(zip(machine.cards, macs, lans, strict=True), 1):
        repeated = bool(mac) and mac in macs[: number - 1]
        rows: Rows = {"mac": mac if is_assignable(mac) and not repeated else None, "lan": lan}
        was = f"NIC {number} was on {nic.network or 'a network'}"
        if lan:
            rows |= {"vlans": [*nic.vlans] or None, "filter": None if filtered else False}
            if filtered:
                changed.append(f"NIC {number} is filtered: a guest with a static address needs address = ...")
        elif nic.vlans:
            changed.append(f"NIC {number} no longer carries the VLANs {', '.join(nic.vlans)} (see --lan)")
        if model not in nic.model:
            changed.append(f"NIC {number} is now {model}, not {nic.model or 'the default model'}")
        if not rows["mac"]:
            why = f"{nic.mac!r} is reserved or not valid" if nic.mac else "the description has none"
            why = f"NIC {macs.index(mac) + 1} has the same" if repeated else why
            changed.append(f"NIC {number} gets a new MAC address: {why}")
        if number == 1 and nic.connected:
            vm |= rows
            if not lan:
                network.append(("[network]", {"uplink": True}))
                changed.append(f"{was}, and is now in the VE's own network (see --lan)")
                changed.append("that network needs DHCP in the guest: with a static address, use --lan")
        else:
            further.append(("[[vm.card]]", rows))
            if not nic.connected:
                changed.append(
                    f"{was} with its link down, and is now unplugged (write lan in its [[vm.card]])"
                )
            elif not lan:
                changed.append(f"{was}, and is now unplugged (see --lan)")
    return further + network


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
