"""Names of the tap devices that connect VMs to bridges. They are the same on every host.

A tap's name follows from the VM's MAC address, so a host can load rules for it before the VM arrives.
"""

from __future__ import annotations

from ipaddress import IPv6Address

VE_TAP = "lucv"
"""The prefix of taps in networks of VEs. The network's number follows, in six hexadecimal digits."""
LAN_TAP = "lucw"
"""The prefix of taps on a LAN."""


def ve_tap(mac: str) -> str:
    """The tap device of the NIC with this `Interface.mac`."""
    return VE_TAP + mac[3:].replace(":", "")


def ve_taps(network: int) -> str:
    """The pattern by which nftables matches all taps of the network with that number."""
    return f"{VE_TAP}{network:06x}*"


def lan_tap(mac: str) -> str:
    """The tap device of the LAN NIC with this MAC address."""
    return LAN_TAP + mac[3:].replace(":", "")


def lan_bridge(lan: str) -> str:
    """The name of a LAN's bridge. A bridge that existed before has it as an alternative name."""
    return f"lucl-{lan}"


def link_local(mac: str) -> IPv6Address:
    """The IPv6 link-local address of a MAC address (EUI-64)."""
    value = int(mac.replace(":", ""), 16) ^ 0x02 << 40
    return IPv6Address(0xFE80 << 112 | (value >> 24) << 40 | 0xFFFE << 24 | value & 0xFFFFFF)
