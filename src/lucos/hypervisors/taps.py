"""What the devices are called that connect VMs with bridges of their hosts, the same on every host.

The name of a VM's device follows from its MAC address: a host can have rules for it before the VM comes.
"""

from __future__ import annotations

from ipaddress import IPv6Address

VE_TAP = "lucv"
"""Begins the names of devices of VMs in networks of VEs; six hexadecimal digits of the network follow."""
LAN_TAP = "lucw"
"""The same for VMs on a LAN."""


def ve_tap(mac: str) -> str:
    """The device of the link with that `Interface.mac`."""
    return VE_TAP + mac[3:].replace(":", "")


def lan_tap(mac: str) -> str:
    """The device of the card on a LAN with that MAC address."""
    return LAN_TAP + mac[3:].replace(":", "")


def lan_bridge(lan: str) -> str:
    """A name of the bridge that leads to the LAN; one that existed before has its own name, too."""
    return f"lucl-{lan}"


def link_local(mac: str) -> IPv6Address:
    """The address that follows from a MAC address."""
    value = int(mac.replace(":", ""), 16) ^ 0x02 << 40
    return IPv6Address(0xFE80 << 112 | (value >> 24) << 40 | 0xFFFE << 24 | value & 0xFFFFFF)
