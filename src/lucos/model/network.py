"""The virtual network of a VE, and the link of a VM to it."""

from __future__ import annotations

from ipaddress import IPv4Interface
from typing import Annotated

import msgspec

from lucos.model.access import Allow
from lucos.model.checked import Address, LanOrNothing, MacAddress, MacOrNothing, WithPrefix
from lucos.plain import listed


def mac_of(network: int, number: int) -> str:
    """The address of a VM by its number in its network; 1 is the gateway."""
    return "02:" + (network << 16 | number).to_bytes(5, "big").hex(":")


def mac_at(network: int, address: str) -> str:
    """The MAC address that goes with an IPv4 address (and its prefix length) in a network."""
    link = IPv4Interface(address)
    return mac_of(network, int(link.ip) - int(link.network.network_address))


def lan_mac(number: int) -> str:
    """A MAC address for a LAN, where others number their devices, too: `number` has 40 bits of chance."""
    return f"06:{number.to_bytes(5, 'big').hex(':')}"


TcpPort = Annotated[int, msgspec.Meta(ge=1, le=65535)]
TCP = "tcp"


class Row(msgspec.Struct, frozen=True, array_like=True):
    """VMs whose names and addresses count on together: `count` from `name` and `first` (None: no number)."""

    name: str
    first: int | None
    count: int
    address: str


class Interface(msgspec.Struct, frozen=True, omit_defaults=True):
    """A VM's link to the network of its VE: assigned once, the same wherever the VM runs.

    `network` is the network's number on the wire (VXLAN's 24 bits). `addresses` have a prefix length, IPv4
    comes first. `gateway`, with the same, leads outside if the network has an uplink. `mtu` in bytes.
    `hosts` are the VMs of the network by their short names, as of when this was described. `allow` says what
    others in the network reach of the VM (None: all); hosts do, whose links are `of_host`. Hosts know the
    link by `mac`, also where its card has an `own_mac`.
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
        """The address in its frames."""
        return self.own_mac or self.mac


class LanLink(msgspec.Struct, frozen=True, omit_defaults=True):
    """A VM's link to the LAN that its hosts call `lan`; "" is a card without a cable.

    `address` (IPv4, with its prefix length) and `gateway` are what its VE's file gives it; without them the
    LAN's own DHCP does. `mac` is given once and kept, "" until then.
    """

    lan: LanOrNothing
    address: WithPrefix = ""
    gateway: Address = ""
    mac: MacOrNothing = ""

    def __str__(self) -> str:
        return f"{self.lan} ({self.address or 'DHCP'})" if self.lan else "no LAN"


class Publish(msgspec.Struct, frozen=True, omit_defaults=True):
    """Connections to the TCP `port` of every host go on to one of `vms`, at its port `at`.

    `check` says what makes a VM one that answers: `tcp`, or `http:` and a path. With an `address` the port is
    taken there alone: one host has it at a time.
    """

    port: TcpPort
    vms: tuple[str, ...]
    at: TcpPort
    check: str = TCP
    address: str = ""

    def __str__(self) -> str:
        return f"port {self.port}{' of ' * bool(self.address)}{self.address} {self.way}"

    @property
    def way(self) -> str:
        """`leads to port 8443 of web1, web2`."""
        shown = listed((vm.partition(".")[2] for vm in self.vms), 3)
        check = "" if self.check == TCP else f", checked by {self.check}"
        return f"leads to port {self.at} of {shown}{check}"


class Network(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a VE asks of its network, and on record what it was given.

    `subnet` is an IPv4 range, "" for any; `subnet6` one of IPv6, "" for none. With `uplink` hosts pass on
    what goes outside by IPv4. `fixed` holds the IPv4 addresses that VMs ask for, by id. `number` is 0 until
    one is given. `mtu` is that of the guests, in bytes. `allow` says who may reach a VM, by id, and
    those that it does not name with "". `macs` holds the MAC addresses that VMs ask for.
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
