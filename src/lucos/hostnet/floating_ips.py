"""Puts addresses of published ports on this host's interfaces, with a lifetime that the kernel enforces.

The host probes by ARP whether an address is in use, and announces it after taking it (RFC 5227).
"""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface

from lucos.actors.links import FindPlace, HaveAddress, Place
from lucos.common.errors import LucError, OperationFailed
from lucos.hostnet.lan_bridges import FLOATING_METRIC
from lucos.hostnet.programs import read, run

_PROBES, _PROBE_S = 3, 0.2
_ETHERTYPE_ARP, _ETHERNET, _REQUEST = 0x0806, 1, 1
_ARP = struct.Struct("!HHBBH6s4s6s4s")
_ALL_HOSTS_MAC, _NOBODY = b"\xff" * 6, b"\0" * 6


async def find_place(request: FindPlace) -> Place:
    """Find the interface for the address. With `request.ask`, also probe whether it is in use."""
    place = await _place(request.call_id, request.address)
    if request.ask and place.device and not place.ours and not place.taken:
        return await _asked(place, request.address)
    return place


async def have_address(request: HaveAddress) -> Place:
    """Hold and announce the address for `lasts_s`, unless it is in use elsewhere. 0 releases it."""
    clock = asyncio.get_running_loop().time
    address, until_s = request.address, clock() + request.lasts_s
    place = await _place(request.call_id, address)
    if not place.ours and place.device and not place.taken and request.lasts_s:
        place = await _asked(place, address)
    # Subtract the time that the checks took. The kernel counts whole seconds.
    lasts_s = max(0, int(until_s - clock())) if request.lasts_s else 0
    if place.error or place.taken or not place.device or not (place.ours or lasts_s):
        return place
    there = f"{address}/32 dev {place.device}"
    lifetime = f"valid_lft {lasts_s} preferred_lft {lasts_s}"
    change = f"replace {there} metric {FLOATING_METRIC} {lifetime}" if lasts_s else f"del {there}"
    errors = (await run("ip", "address", *change.split()))[1]
    if errors:
        raise OperationFailed(f"ip address {change}: {errors.strip()}")
    if lasts_s:
        with suppress(OSError), _arp(place.device) as wire:
            _send(wire, IPv4Address(address).packed, address)
    return Place(request.call_id, place.device, ours=bool(lasts_s))


async def _place(call_id: int, address: str) -> Place:
    """Find the interface for the address from this host's configuration alone, without ARP."""
    wanted, found = IPv4Address(address), Place(call_id)
    for link in await read("ip", "address", "show", "up"):
        device = link["ifname"]
        if link.get("link_type") != "ether" or "LOWER_UP" not in link["flags"] or device.startswith("luc-"):
            continue
        for known in link["addr_info"]:
            if known["family"] != "inet":
                continue
            own = IPv4Interface(f"{known['local']}/{known['prefixlen']}")
            if own.ip == wanted and known.get("metric") == FLOATING_METRIC:
                return Place(call_id, device, ours=True)
            if own.ip == wanted:
                return Place(call_id, device, taken=f"{device} has it as a permanent address")
            if wanted in own.network and not found.device:
                found = Place(call_id, device)
    return found


async def _asked(place: Place, address: str) -> Place:
    """Probe by ARP. Return `place`, with `taken` set if another machine answers for the address."""
    try:
        with _arp(place.device) as wire:
            for _ in range(_PROBES):
                _send(wire, _NOBODY[:4], address)
                with suppress(TimeoutError):
                    async with asyncio.timeout(_PROBE_S):
                        mac = await _owner(wire, IPv4Address(address).packed)
                    taken = f"the machine {mac} answers for it on {place.device}"
                    return Place(place.call_id, place.device, taken=taken)
    except OSError as error:
        return Place(place.call_id, place.device, error=f"ARP failed on {place.device}: {error.strerror}")
    return place


def _arp(device: str) -> socket.socket:
    wire = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ETHERTYPE_ARP))
    wire.setblocking(False)
    wire.bind((device, _ETHERTYPE_ARP))
    return wire


def _send(wire: socket.socket, sender: bytes, address: str) -> None:
    """Broadcast an ARP request for the address. If `sender` is that address, this is an announcement."""
    device, *_, own = wire.getsockname()
    asked = IPv4Address(address).packed
    packet = _ARP.pack(_ETHERNET, 0x0800, 6, 4, _REQUEST, own, sender, _NOBODY, asked)
    wire.sendto(packet, (device, _ETHERTYPE_ARP, 0, _ETHERNET, _ALL_HOSTS_MAC))


async def _owner(wire: socket.socket, address: bytes) -> str:
    """The MAC address of the first machine that sends ARP from this IP address."""
    while True:
        packet = await asyncio.get_running_loop().sock_recv(wire, 1500)
        if len(packet) >= _ARP.size:
            *_, mac, sender, _, _ = _ARP.unpack_from(packet)
            if sender == address:
                return str(mac.hex(":"))


async def answer_place(request: FindPlace | HaveAddress) -> Place:
    """Carry out either request. A failure is returned in `Place.error`."""
    try:
        if isinstance(request, FindPlace):
            return await find_place(request)
        return await have_address(request)
    except (LucError, ValueError) as error:
        return Place(request.call_id, error=str(error))
