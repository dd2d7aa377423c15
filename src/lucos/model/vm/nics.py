"""All NICs of a VM in one form, whether they are on its VE's network or on LANs."""

from __future__ import annotations

from itertools import count
from typing import NamedTuple

from msgspec.structs import replace

from lucos.model.entities import VmSpec

VE_NIC = "ve"
"""Stands for the NIC on the VE's network in `CloudInit.nic_numbers`."""


class Nic(NamedTuple):
    """`network` is a LAN's name or the number of the VE's network. A disconnected NIC has ""."""

    mac: str
    network: str | int
    addresses: tuple[str, ...]
    gateway: str


def nics_of(spec: VmSpec) -> list[Nic]:
    """The NICs in the order in which a boot creates them."""
    found = [Nic(it.mac, it.lan, (it.address,) if it.address else (), it.gateway) for it in spec.links]
    own = spec.interface
    return [Nic(own.card_mac, own.network, own.addresses, own.gateway), *found] if own else found


def slots_by_mac(spec: VmSpec) -> dict[str, int]:
    """The NICs whose slot the VE file names."""
    macs = (spec.interface.card_mac if spec.interface else "", *(link.mac for link in spec.links))
    return {mac: slot for mac, slot in zip(macs, spec.nic_slots or (), strict=False) if mac and slot}


def with_nics_of(source: VmSpec, spec: VmSpec) -> VmSpec:
    """`spec` with the NICs of `source`. Firewall rules and grants stay those of `spec` where possible."""
    interface = source.interface
    if interface and spec.interface:
        interface = replace(interface, allow=spec.interface.allow)
    allow = spec.lan_allow if spec.lan_names else source.lan_allow
    return replace(
        spec, interface=interface, lan=source.lan, cards=source.cards, lan_allow=allow
    ).with_grants_of(spec)


def kept_leases(running: VmSpec, wanted: VmSpec) -> tuple[tuple[str, str], ...]:
    """The DHCP addresses of the NICs that do not change."""
    same = {nic.mac for nic in {*nics_of(running)} & {*nics_of(wanted)}}
    return tuple(lease for lease in running.leases if lease[0] in same)


def nic_numbers(spec: VmSpec) -> dict[str, int]:
    """The N of each NIC's name ethN in a cloud guest, by MAC address or `VE_NIC`."""
    pinned = dict(spec.cloud_init.nic_numbers) if spec.cloud_init else {}
    return _numbered(spec, pinned, has_network=bool(spec.interface))


def with_nic_numbers_of(recorded: VmSpec, spec: VmSpec, *, has_network: bool) -> VmSpec:
    """Keep the names of the remaining NICs, which the guest's firewall and servers may refer to."""
    if spec.cloud_init is None:
        return spec
    numbers = _numbered(spec, nic_numbers(recorded), has_network=has_network)
    pinned = () if [*numbers.values()] == [*range(len(numbers))] else tuple(numbers.items())
    return replace(spec, cloud_init=replace(spec.cloud_init, nic_numbers=pinned))


def _numbered(spec: VmSpec, pinned: dict[str, int], *, has_network: bool) -> dict[str, int]:
    keys = ([VE_NIC] if has_network else []) + [link.mac for link in spec.links]
    free = (number for number in count() if number not in map(pinned.get, keys))
    return {key: pinned[key] if key in pinned else next(free) for key in keys}
