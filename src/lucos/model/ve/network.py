"""The virtual network of a VE, and the link of a VM to it."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Interface
from typing import Annotated, Final, Literal

import msgspec

from lucos.common.plain import listed
from lucos.model.safe_strings import (
    Address,
    AddressOrPrefix,
    LanOrNothing,
    MacAddress,
    MacOrNothing,
    VlanRange,
    WithPrefix,
)
from lucos.model.ve.allow_rules import Allow


def mac_of(network: int, number: int) -> str:
    """The MAC address for a VM's number in its network. Number 1 is the gateway."""
    return "02:" + (network << 16 | number).to_bytes(5, "big").hex(":")


def mac_at(network: int, address: str) -> str:
    """The MAC address that goes with an IPv4 address (and its prefix length) in a network."""
    link = IPv4Interface(address)
    return mac_of(network, int(link.ip) - int(link.network.network_address))


def lan_mac(number: int) -> str:
    """A MAC address for a LAN. `number` has 40 random bits, to avoid the LAN's other devices."""
    return f"06:{number.to_bytes(5, 'big').hex(':')}"


TcpPort = Annotated[int, msgspec.Meta(ge=1, le=65535)]
Protocol = Literal["tcp", "udp"]
TCP: Final = "tcp"
UDP: Final = "udp"


def port_name(port: int, protocol: str, address: str = "") -> str:
    """Format a port as `443`, `53/udp` or `443 of 192.0.2.50`."""
    name = str(port) if protocol == TCP else f"{port}/{protocol}"
    return f"{name} of {address}" if address else name


class Row(msgspec.Struct, frozen=True, array_like=True):
    """`count` VMs with consecutive names and addresses, from `name` and `first` (None: no number)."""

    name: str
    first: int | None
    count: int
    address: str


class Interface(msgspec.Struct, frozen=True, omit_defaults=True):
    """A VM's NIC on the network of its VE. It is assigned once, and stays the same on every host.

    `network` is the VXLAN id. `addresses` have prefix lengths, IPv4 first. So has `gateway`, which routes
    outside if the network has an uplink. `mtu` is in bytes. `hosts` lists the network's VMs by short name, as
    of when this struct was written. `allow` restricts other VMs of the network (None: no restriction), but
    not the interfaces of hosts (`of_host`). Hosts identify the NIC by `mac`, even if it has an `own_mac`.
    """

    network: Annotated[int, msgspec.Meta(ge=0, lt=2**24)]
    mac: MacAddress
    addresses: tuple[WithPrefix, ...]
    gateway: WithPrefix = ""
    mtu: Annotated[int, msgspec.Meta(ge=0, le=65535)] = 1450
    hosts: tuple[Row, ...] = ()
    allow: tuple[Allow, ...] | None = None
    of_host: bool = False
    own_mac: MacOrNothing = ""

    @property
    def card_mac(self) -> str:
        """The MAC address that the guest uses."""
        return self.own_mac or self.mac


GRANTS = ("extra_addresses", "vlans", "filter")
"""The fields of `LanLink` that widen the anti-spoofing filter. Only admins set them. They change live."""


class LanLink(msgspec.Struct, frozen=True, omit_defaults=True):
    """A VM's NIC on the host LAN `lan`; "" means a disconnected NIC.

    `address` (IPv4, with prefix length) and `gateway` come from the VE file; without them the guest uses the
    LAN's DHCP. `mac` is assigned once, and is "" until then.
    The guest may also send from `extra_addresses`, use the tagged `vlans`, or have no `filter`.
    """

    lan: LanOrNothing
    address: WithPrefix = ""
    gateway: Address = ""
    mac: MacOrNothing = ""
    extra_addresses: tuple[AddressOrPrefix, ...] = ()
    vlans: tuple[VlanRange, ...] = ()
    filter: bool = True

    @property
    def granted(self) -> bool:
        return bool(self.extra_addresses or self.vlans or not self.filter)

    def with_grants_of(self, wanted: Iterable[LanLink]) -> LanLink:
        """This NIC with the grants that `wanted` has for the same MAC address and LAN."""
        same = next((link for link in wanted if (link.mac, link.lan) == (self.mac, self.lan)), self)
        return msgspec.structs.replace(self, **{field: getattr(same, field) for field in GRANTS})

    @property
    def grants_text(self) -> str:
        """The grants, each after a comma."""
        lists = {"also": self.extra_addresses, "VLANs": self.vlans}
        text = "".join(f", {name} {' '.join(values)}" for name, values in lists.items() if values)
        return text if self.filter else f"{text}, no filter"

    @property
    def gateway_is_outside(self) -> bool:
        """Whether the guest needs an on-link route to its gateway, as with a provider's /32 address."""
        return bool(self.gateway) and self.address.endswith("/32")

    def __str__(self) -> str:
        return f"{self.lan} ({self.address or 'DHCP'}{self.grants_text})" if self.lan else "no LAN"


class Publish(msgspec.Struct, frozen=True, omit_defaults=True):
    """Every host forwards connections on `port` to port `at` of one of `vms`; with `nearest`, the nearest VM.

    `check` is the health check: `tcp`, `udp`, or `http:` and a path. With an `address`, the port is open only
    on that address, which one host holds at a time. With `ipv6` it is open on the hosts' IPv6 addresses, too.
    """

    port: TcpPort
    vms: tuple[str, ...]
    at: TcpPort
    check: str = TCP
    address: str = ""
    protocol: Protocol = TCP
    ipv6: bool = False
    nearest: bool = True

    def __str__(self) -> str:
        return f"port {port_name(self.port, self.protocol, self.address)} {self.way}"

    @property
    def way(self) -> str:
        """Describe the forwarding target, such as `leads to port 8443 of web1, web2`."""
        shown = listed((vm.partition(".")[2] for vm in self.vms), 3)
        turns = "" if self.nearest else " in turn"
        check = "" if self.check == self.protocol else f", checked by {self.check}"
        return f"leads to port {self.at} of {shown}{turns}{check}{', also by IPv6' if self.ipv6 else ''}"


def of_protocol(entries: Iterable[Publish], protocol: Protocol) -> tuple[Publish, ...]:
    return tuple(entry for entry in entries if entry.protocol == protocol)


class Network(msgspec.Struct, frozen=True, omit_defaults=True):
    """The network that a VE file asks for. In the registry it also has the assigned values.

    `subnet` is an IPv4 range ("": any), `subnet6` an IPv6 range ("": none). With `uplink`, hosts forward IPv4
    traffic to the outside. `fixed` and `macs` hold the IPv4 and MAC addresses that VMs ask for, by id.
    `number` is 0 until it is assigned. `mtu` is the guests' MTU in bytes. `allow` holds firewall rules by VM
    id; the key "" applies to all other VMs.
    """

    subnet: str = ""
    subnet6: str = ""
    uplink: bool = False
    fixed: dict[str, str] = {}
    number: int = 0
    mtu: int = 1450
    allow: dict[str, tuple[Allow, ...]] = {}
    macs: dict[str, MacAddress] = {}

    def allowed(self, vm: str) -> tuple[Allow, ...] | None:
        """The rules for that VM, None if there are none."""
        return self.allow.get(vm, self.allow.get(""))
