"""Wake-on-LAN: arms this host's NIC with ethtool, and sends magic packets to others; blocks."""

from __future__ import annotations

import json
import socket
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface
from typing import Any

from msgspec.structs import replace

from lucos.common.child_processes import run_program
from lucos.common.errors import InputError, Refused, Unreachable
from lucos.power.bmc.records import Bmc, Probe

TIMEOUT_S = 10.0
PORT, COPIES = 9, 3


def probe(bmc: Bmc) -> Probe:
    _interface_towards(bmc)
    return Probe(bmc)


def is_on(bmc: Bmc) -> None:
    _interface_towards(bmc)


def watts(_bmc: Bmc) -> None:
    return None


def switch_on(bmc: Bmc) -> None:
    interface = _interface_towards(bmc)
    packet = b"\xff" * 6 + bytes.fromhex(bmc.mac.replace(":", "")) * 16
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
            for _ in range(COPIES):
                sender.sendto(packet, ("255.255.255.255", PORT))
    except OSError as error:
        raise Unreachable(f"{interface} cannot send the magic packet for {bmc.node}: {error}") from None


def identify(bmc: Bmc, host_address: str) -> Bmc:
    """On the host itself: add the NIC's addresses."""
    nic = _own_nic(bmc)
    addresses = [str(each.ip) for each in _addresses(nic)]
    return replace(bmc, mac=_mac(nic), lan_address="" if host_address in addresses else [*addresses, ""][0])


def arm(bmc: Bmc) -> None:
    """On the host itself. Most drivers forget the setting at each boot."""
    name = (nic := _own_nic(bmc))["ifname"]
    if _mac(nic) != bmc.mac:
        raise Refused(f"{name} of {bmc.node} has a new MAC address", hint=f"repeat {bmc.set_command}")
    command = ("ethtool", "-s", name, "wol", "g")
    install = f"apt install ethtool on {bmc.node}"
    if run_program(*command, timeout_s=TIMEOUT_S, check=False, install_hint=install).returncode:
        raise Refused(
            f"ethtool cannot enable Wake-on-LAN for {name} of {bmc.node}",
            hint="name a physical NIC, and enable Wake-on-LAN in the firmware",
        )


def _interfaces() -> dict[str, Any]:
    found = json.loads(run_program("ip", "-json", "address", timeout_s=TIMEOUT_S).stdout)
    return {each["ifname"]: each for each in found if each.get("link_type") == "ether"}


def _addresses(interface: Any) -> list[IPv4Interface | IPv6Interface]:
    found = (each for each in interface["addr_info"] if each["scope"] == "global")
    return [ip_interface((each["local"], each["prefixlen"])) for each in found]


def _mac(nic: Any) -> str:
    """A bond changes the address of its ports only while the host runs."""
    return str(nic.get("permaddr", nic["address"]))


def _own_nic(bmc: Bmc) -> Any:
    name, interfaces = bmc.address.removeprefix("wol://"), _interfaces()
    if name not in interfaces:
        raise InputError(f"{bmc.node} has no NIC {name}", hint=f"ip link on {bmc.node} lists its NICs")
    return interfaces[name]


def _interface_towards(bmc: Bmc) -> str:
    for name, interface in _interfaces().items():
        if any(ip_address(bmc.lan_address) in each.network for each in _addresses(interface)):
            return name
    raise Unreachable(
        f"a magic packet cannot reach {bmc.node}: the sender is not in the subnet of {bmc.lan_address}",
        hint="Wake-on-LAN needs a running host in the same subnet",
    )
