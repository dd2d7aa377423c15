"""Writes the VE file for an imported VM, and lists the differences from the original."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Mapping
from hashlib import sha256
from itertools import count
from typing import NamedTuple

from lucos.environments.vefile.network_cards import is_assignable, parse_mac
from lucos.environments.vefile.writer import Rows, Table, toml_of
from lucos.errors import InputError
from lucos.images.machines.machine import Machine
from lucos.model import HOST_CPU
from lucos.plain import one_line

# Guests of other controllers may have no virtio drivers, and nearly all have one for SATA.
_BUSES = {"virtio": "virtio", "virtio-scsi": "scsi", "sata": "sata"}
_DISK_NAME_MAX = 20


class Converted(NamedTuple):
    """`notes` are also in the comments of `text`."""

    text: str
    notes: list[str]


def convert(
    machine: Machine, name: str, source: str, lans: Mapping[str, str], restart: str = ""
) -> Converted:
    """The disks are the images `name`, `name-2` and so on.

    `lans` has the LAN for each network of the description; that of "" is for all others.
    """
    networks = dict.fromkeys(card.network for card in machine.cards)
    for network in lans.keys() - {"", *networks}:
        hint = f"its cards are on: {', '.join(networks) or 'nothing'}"
        raise InputError(f"--lan: the VM has no card on {network!r}", hint=hint)
    first = next(disk for disk in machine.disks if disk.source)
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
    tables: list[Table] = [("[ve]", {"name": name, "image": name}), ("[[vm]]", vm)]
    tables += _cards(machine, vm, lans, changed)
    tables += _data_disks(machine, name)
    if restart:
        tables.append(("[reliability]", {"restart": restart}))
    left_out = list(dict.fromkeys(machine.left_out))
    if machine.firmware in ("uefi", "secure-boot"):
        left_out.append("UEFI variables (boot entries, own keys)")
    if machine.tpm:
        left_out.append("the secrets in the TPM: BitLocker will ask for its recovery key")
    notes = [one_line(f"changed: {note}") for note in changed]
    notes += [one_line(f"left out: {note}") for note in left_out]
    unused = one_line(", ".join(dict.fromkeys(machine.unused)))
    head = _comment([one_line(f"Imported from {source}."), *notes])
    foot = "\n" + _comment(textwrap.wrap(f"Settings that were not used: {unused}", 108)) if unused else ""
    return Converted(f"{head}\n{toml_of(tables)}{foot}", notes)


def _comment(lines: list[str]) -> str:
    return "".join(f"# {line}\n" for line in lines)


def _cards(machine: Machine, vm: Rows, lans: Mapping[str, str], changed: list[str]) -> list[Table]:
    """The tables for the cards. The first card is described in `vm`."""
    if not machine.cards:
        return []
    model = "virtio" if any("virtio" in card.model for card in machine.cards) else "e1000e"
    vm["card_model"] = model
    further: list[Table] = []
    network: list[Table] = []
    for number, card in enumerate(machine.cards, 1):
        lan = lans.get(card.network, lans.get("")) if card.connected else None
        rows: Rows = {"mac": mac if is_assignable(mac := parse_mac(card.mac)) else None, "lan": lan}
        was = f"card {number} was on {card.network or 'a network'}"
        if model not in card.model:
            changed.append(f"card {number} is now {model}, not {card.model or 'the default model'}")
        if not rows["mac"]:
            why = f"{card.mac!r} is reserved or not valid" if card.mac else "the description has none"
            changed.append(f"card {number} gets a new MAC address: {why}")
        if number == 1 and card.connected:
            vm |= rows
            if not lan:
                network.append(("[network]", {"uplink": True}))
                changed.append(f"{was}, and is now in the VE's own network (see --lan)")
        else:
            further.append(("[[vm.card]]", rows))
            if not card.connected:
                changed.append(
                    f"{was} with its link down, and is now unplugged (write lan in its [[vm.card]])"
                )
            elif not lan:
                changed.append(f"{was}, and is now unplugged (see --lan)")
    return further + network


def _data_disks(machine: Machine, name: str) -> Iterator[Table]:
    first, images = next(disk for disk in machine.disks if disk.source), count(2)
    for number, disk in enumerate((disk for disk in machine.disks if disk is not first), 2):
        rows: Rows = {"name": _disk_name(name, number), "vm": name}
        if disk.source:
            rows["image"] = f"{name}-{next(images)}"
        else:
            rows["size_gib"] = -(-disk.size_bytes // 2**30)
        yield "[[disk]]", rows


def _disk_name(vm: str, number: int) -> str:
    """A hash stands for what does not fit, since all VEs share the names of data disks."""
    if len(whole := f"{vm}-{number}") <= _DISK_NAME_MAX:
        return whole
    end = f"-{sha256(vm.encode()).hexdigest()[:6]}-{number}"
    return vm[: _DISK_NAME_MAX - len(end)].rstrip("-_") + end
