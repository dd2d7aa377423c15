"""Tells switches where the MAC addresses behind a migrated NIC are, such as those of VRRP or containers."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Sequence

from lucos.actors.links import Station
from lucos.hostnet.firewall.lan_filter import recent_stations
from lucos.hostnet.programs import read, run
from lucos.hostnet.taps import LAN_TAP, lan_tap

_STATIONS_MAX = 4096
_PAUSES_S = (0.0, 0.15, 0.35)
_FRAME_MIN_BYTES = 60


async def stations_behind(macs: Sequence[str]) -> tuple[Station, ...]:
    """Omits addresses that a bridge has since seen on another port, as after a VRRP failover."""
    taps = {*map(lan_tap, macs)}
    moved = {entry["mac"] for entry in await read("bridge", "fdb", "show") if entry["ifname"] not in taps}
    return tuple(each for each in await recent_stations(macs) if each.mac not in moved)[-_STATIONS_MAX:]


async def announce(stations: Sequence[Station]) -> None:
    """Update this host's bridges, and broadcast a RARP request from each station on their uplinks."""
    ports = await read("bridge", "link", "show")
    bridges = {port["ifname"]: port.get("master") for port in ports if port.get("state") == "forwarding"}
    here = [station for station in stations if lan_tap(station.nic) in bridges]
    moves = {f"fdb replace {each.mac} dev {lan_tap(each.nic)} master dynamic\n" for each in here}
    await run("bridge", "-force", "-batch", "-", given="".join(moves))
    frames = [
        (port, _rarp(station))
        for port, bridge in bridges.items()
        if not port.startswith(LAN_TAP)
        for station in here
        if bridges[lan_tap(station.nic)] == bridge
    ]
    for pause_s in _PAUSES_S:
        await asyncio.sleep(pause_s)
        await asyncio.to_thread(_send, frames)


def _send(frames: Sequence[tuple[str, bytes]]) -> None:
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as wire:
        wire.settimeout(1.0)
        for port, frame in frames:
            wire.sendto(frame, (port, 0))


def _rarp(station: Station) -> bytes:
    """RFC 903."""
    mac = bytes.fromhex(station.mac.replace(":", ""))
    tag = struct.pack("!HH", 0x8100, station.vlan & 0xFFF) if station.vlan else b""
    request = struct.pack("!HHHBBH6s4x6s4x", 0x8035, 1, 0x0800, 6, 4, 3, mac, mac)
    return (b"\xff" * 6 + mac + tag + request).ljust(_FRAME_MIN_BYTES, b"\0")
