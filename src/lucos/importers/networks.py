"""The NICs of an imported VM: their LANs, and their tables in the VE file."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence

from lucos.common.errors import InputError
from lucos.environments.vefile.nics import is_assignable, parse_mac
from lucos.environments.vefile.writer import Rows, Table
from lucos.importers.machine import Card, Machine
from lucos.model.vm.hardware import NIC_SLOTS


def network_names(nics: Sequence[Card]) -> list[str]:
    """What `--lan` calls the network of each NIC. Only NICs on one segment share a name."""
    names = []
    for number, nic in enumerate(nics, 1):
        is_split = len({each.segment for each in nics if each.network == nic.network}) > 1
        name = f"{nic.network}/{nic.segment}" if is_split and nic.segment else nic.network
        names.append(name or f"nic{number}")
    return names


def lans_of(nics: Sequence[Card], lans: Mapping[str, str]) -> list[str | None]:
    """The LAN of each NIC. `lans` is by network; that of "" is for the first other one."""
    names = network_names(nics)
    for network in lans.keys() - {"", *names}:
        hint = f"its NICs are on: {', '.join(dict.fromkeys(names)) or 'nothing'}"
        raise InputError(f"--lan: the VM has no NIC on {network!r}", hint=hint)
    connected = [name if nic.connected else None for name, nic in zip(names, nics, strict=True)]
    first = next((name for name in connected if name and name not in lans), None)
    return [name and lans.get("" if name == first else name) for name in connected]


def nic_tables(
    machine: Machine, vm: Rows, lans: Sequence[str | None], changed: list[str], filtered: bool
) -> list[Table]:
    """The tables for the NICs, whose LANs are `lans`. The first NIC is described in `vm`."""
    if not (nics := machine.cards):
        return []
    vm["card_model"] = _model(nics, changed)
    further: list[Table] = []
    network: list[Table] = []
    macs, slots = _macs(nics, changed), _slots(machine, str(vm["machine"] or "q35"), changed)
    if any(slots) and not vm["machine"]:
        vm["machine"] = "q35"
    for index, (nic, name, lan) in enumerate(zip(nics, network_names(nics), lans, strict=True)):
        rows: Rows = {"mac": macs[index], "slot": slots[index], "lan": lan}
        title = f"NIC {index + 1}"
        was, option = f"{title} was on {name}", f"--lan {shlex.quote(name)}=LAN"
        if lan:
            rows |= {"address": nic.address or None, "gateway": nic.gateway or None}
            rows |= {"vlans": [*nic.vlans] or None, "filter": None if filtered else False}
            if filtered and not nic.address:
                changed.append(f"{title} is filtered: a guest with a static address needs address = ...")
        elif nic.vlans:
            changed.append(f"{title} no longer carries the VLANs {', '.join(nic.vlans)} (see --lan)")
        if index == 0 and nic.connected:
            vm |= rows
            if not lan:
                network.append(("[network]", {"uplink": True}))
                changed.append(f"{was}, and is now in the VE's own network (see --lan)")
                changed.append("that network needs DHCP in the guest: with a static address, use --lan")
            continue
        further.append(("[[vm.card]]", rows))
        if not nic.connected:
            changed.append(f"{was} with its link down, and is now unplugged (write lan in its [[vm.card]])")
        elif not lan:
            changed.append(f"{was}, and is now unplugged ({option} connects it)")
    return further + network


def _model(nics: Sequence[Card], changed: list[str]) -> str:
    kept = (model for model in ("virtio", "vmxnet3") if any(model in nic.model for nic in nics))
    model = next(kept, "e1000e")
    for number, nic in enumerate(nics, 1):
        if model not in nic.model:
            changed.append(f"NIC {number} is now {model}, not {nic.model or 'the default model'}")
    return model


def _macs(nics: Sequence[Card], changed: list[str]) -> list[str | None]:
    macs: list[str | None] = []
    for number, nic in enumerate(nics, 1):
        mac, why = parse_mac(nic.mac), ""
        if mac in macs:
            why = f"NIC {macs.index(mac) + 1} has the same"
        elif not is_assignable(mac):
            why = f"{nic.mac!r} is reserved or not valid" if nic.mac else "the description has none"
        if why:
            changed.append(f"NIC {number} gets a new MAC address: {why}")
        macs.append(None if why else mac)
    return macs


def _slots(machine: Machine, chipset: str, changed: list[str]) -> list[int | None]:
    if machine.windows:  # it knows a NIC by the whole path of bridges
        changed.append("Windows may see new NICs: if so, set static addresses again in luc screen")
        return [None for _ in machine.cards]
    slots: list[int | None] = []
    for nic in machine.cards:
        slots.append(nic.slot if nic.slot in NIC_SLOTS[chipset] and nic.slot not in slots else None)
    if moved := ", ".join(str(number) for number, slot in enumerate(slots, 1) if not slot):
        changed.append(
            f"Linux may rename NIC {moved}, and then lose its address: "
            "slot = N keeps a name ensN; for other names, match the MAC address in the guest"
        )
    return slots
