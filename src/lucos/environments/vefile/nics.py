"""Reads the VMs' NICs from a VE file: LANs, addresses and MACs. Errors name their line."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from ipaddress import IPv4Address, IPv4Interface
from typing import Any

import msgspec

from lucos.common.errors import InputError
from lucos.common.tomlfile import Places
from lucos.model import LanLink
from lucos.model.safe_strings import LanName
from lucos.model.vm.hardware import NIC_SLOTS
from lucos.model.vm.lan_filter import GRANTED_MAX, parse_prefix, parse_vlans

NICS_MAX = 10
# VE networks use the first prefix for their VMs. libvirt uses the second for the host side of a NIC.
RESERVED_MACS = ("02:00:", "fe:")
_BROADCAST = IPv4Address("255.255.255.255")

Fault = Callable[[str, str, str], InputError]
"""Builds an error from a field, a reason and a hint."""


class CardTable(msgspec.Struct, forbid_unknown_fields=True):
    lan: LanName | None = None
    address: str = ""
    gateway: str = ""
    mac: str = ""
    extra_addresses: list[str] = []
    vlans: list[int | str] = []
    filter: bool = True
    slot: int = 0


class Nics:
    """`groups` has the NICs of each [[vm]], the main NIC first. `vms` maps each VM to its [[vm]]'s index.

    The results are by VM: `lan` has the main NIC, `further` the other NICs, and `macs` the MAC address in the
    VE's own network, if there is a `network`.
    """

    def __init__(
        self, groups: Sequence[Sequence[CardTable]], vms: Mapping[str, int], places: Places, *, network: bool
    ) -> None:
        self.lan: dict[str, LanLink] = {}
        self.further: dict[str, list[LanLink]] = {}
        self.macs: dict[str, str] = {}
        self._owners: dict[tuple[str, str], str] = {}
        members: dict[int, list[str]] = {}
        for vm, number in vms.items():
            members.setdefault(number, []).append(vm)

        def fault_at(table: str, index: int, field: str, why: str, hint: str) -> InputError:
            return places.error(why, table, index, field, hint=hint)

        for number, (group, *further) in enumerate(groups):
            fault = partial(fault_at, "vm", number)
            if (nics := network + bool(group.lan) + len(further)) > NICS_MAX:
                why = f"{members[number][0]} has {nics} NICs, and a VM may have {NICS_MAX}"
                raise fault("card", why, "the NICs in the VE's network and on its lan count, too")
            _check_gateway(group, fault)
            _grants(group, fault)
            if group.lan:
                self.lan |= self._links(group, members[number], fault)
            elif group.mac and not network:
                raise fault("mac", "vm.mac needs a network", "add [network], or give the VM a lan")
            elif group.mac:
                self.macs[members[number][0]] = self._mac(group.mac, members[number], fault)
            for index, nic in enumerate(further):
                fault = partial(fault_at, f"vm.{number}.card", index)
                if nic.address and not nic.lan:
                    raise fault("address", "a NIC without a LAN has no address", 'add lan = "office"')
                _check_gateway(nic, fault)
                for vm, link in self._links(nic, members[number], fault).items():
                    self.further.setdefault(vm, []).append(link)

    def _links(self, nic: CardTable, vms: Sequence[str], fault: Fault) -> dict[str, LanLink]:
        lan, mac = nic.lan or "", nic.mac and self._mac(nic.mac, vms, fault)
        grants = _grants(nic, fault)
        if not nic.address:
            return dict.fromkeys(vms, LanLink(lan, mac=mac, **grants))
        first, found = _address(nic, fault), {}
        for turn, vm in enumerate(vms):
            address, hosts = first.ip + turn, first.network
            # RFC 3021: a /31 has no addresses for the network and for broadcasts.
            reserved = (hosts.network_address, hosts.broadcast_address) if hosts.num_addresses > 2 else ()
            if address not in hosts or address in reserved:
                raise fault("address", f"{address}, for {vm}, is no address of a machine in {hosts}", "")
            self._take("address", lan, str(address), vm, fault)
            found[vm] = LanLink(lan, f"{address}/{hosts.prefixlen}", nic.gateway, mac, **grants)
        return found

    def _mac(self, text: str, vms: Sequence[str], fault: Fault) -> str:
        mac, leave = parse_mac(text), "without mac, each VM gets one"
        if not mac:
            raise fault("mac", f"{text!r} is no MAC address", 'one is like "52:54:00:12:34:56"')
        if not is_assignable(mac):
            raise fault("mac", f"{mac} is a multicast or reserved address", leave)
        if len(vms) > 1:
            raise fault("mac", f"{len(vms)} VMs cannot share a MAC address", leave)
        self._take("mac", "", mac, vms[0], fault)
        return mac

    def _take(self, field: str, lan: str, address: str, vm: str, fault: Fault) -> None:
        if other := self._owners.get((lan, address)):
            raise fault(field, f"{other} already has {address}", "")
        self._owners[lan, address] = vm


def _grants(nic: CardTable, fault: Fault) -> dict[str, Any]:
    """The fields of `LanLink` that widen the filter."""
    grants: dict[str, Any] = {} if nic.filter else {"filter": False}
    for field, parse in (("extra_addresses", parse_prefix), ("vlans", parse_vlans)):
        if len(entries := getattr(nic, field)) > GRANTED_MAX:
            raise fault(field, f"{field} has at most {GRANTED_MAX} entries", "use prefixes and ranges")
        try:
            grants |= {field: tuple(dict.fromkeys(map(parse, entries)))} if entries else {}
        except InputError as error:
            raise fault(field, f"{field}: {error.message}", error.hint) from None
    if grants and not nic.lan:
        raise fault(min(grants), f"{min(grants)} is for a NIC on a LAN", 'add lan = "office"')
    return grants


def checked_slots(
    nics: Sequence[CardTable], machine: str | None, number: int, places: Places
) -> tuple[int, ...]:
    """`VmSpec.nic_slots` for the [[vm]] with this index."""
    slots = [nic.slot for nic in nics]
    for index, slot in (each for each in enumerate(slots) if each[1]):
        place = (f"vm.{number}.card", index - 1) if index else ("vm", number)
        # Without `machine`, the image may choose either.
        if slot not in (possible := NIC_SLOTS[machine or "pc"]):
            hint = "" if machine == "q35" else 'machine = "q35" has more slots'
            raise places.error(f"slot must be {possible[0]} to {possible[-1]}", *place, "slot", hint=hint)
        if slot in slots[:index]:
            raise places.error(f"another NIC has slot {slot}", *place, "slot")
    if nics[0].lan:
        slots.insert(0, 0)
    while slots and not slots[-1]:
        slots.pop()
    return tuple(slots)


def checked_link(nic: CardTable, vm: str) -> LanLink:
    """Validate a NIC that comes from no file."""

    def fault(_field: str, why: str, hint: str) -> InputError:
        return InputError(why.removeprefix("vm."), hint=hint)

    _check_gateway(nic, fault)
    return Nics((), {}, Places("", ""), network=False)._links(nic, [vm], fault)[vm]


def parse_mac(text: str) -> str:
    """Normalise a MAC address in the notation of Linux, Windows or switches; "" if it is invalid."""
    digits = re.sub(r"[-:.]", "", text.strip())
    return bytes.fromhex(digits).hex(":") if re.fullmatch(r"[0-9A-Fa-f]{12}", digits) else ""


def is_assignable(mac: str) -> bool:
    """Whether a NIC may use this MAC address: unicast, not zero and not reserved."""
    return bool(mac.strip("0:")) and not int(mac[:2], 16) & 1 and not mac.startswith(RESERVED_MACS)


def _address(nic: CardTable, fault: Fault) -> IPv4Interface:
    try:
        if "/" not in nic.address:
            raise ValueError
        return IPv4Interface(nic.address)
    except ValueError:
        text = f"must be an IPv4 address with its prefix length, not {nic.address!r}"
        hint = 'on a LAN it is like address = "192.0.2.50/24"; without it DHCP gives one'
        raise fault("address", f"vm.address: {text}", hint) from None


def _check_gateway(nic: CardTable, fault: Fault) -> None:
    if not nic.gateway:
        return
    if not (nic.lan and nic.address):
        hint = "otherwise DHCP or network.uplink provides the gateway"
        raise fault("gateway", "gateway needs lan and address", hint)
    own = _address(nic, fault)
    try:
        gateway = IPv4Address(nic.gateway)
    except ValueError:
        raise fault("gateway", f"{nic.gateway!r} is no IPv4 address", "") from None
    if own.network.num_addresses == 1:
        if gateway == own.ip or not _is_unicast(gateway):
            raise fault("gateway", f"{gateway} cannot be the router of {own}", "")
    elif gateway not in own.network:
        hint = f'if it is on the LAN all the same, as with some hosters, write address = "{own.ip}/32"'
        raise fault("gateway", f"{nic.gateway!r} is no address in {own.network}", hint)


def _is_unicast(address: IPv4Address) -> bool:
    return not (address.is_unspecified or address.is_multicast or address == _BROADCAST)
