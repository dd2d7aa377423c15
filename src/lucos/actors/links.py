"""Messages of the port `LINKS`: the virtual networks of VEs on one host, its LANs and published ports."""

from __future__ import annotations

import msgspec

from lucos.actors.message import Answer, Ask, Message
from lucos.model.safe_strings import MacAddress
from lucos.model.ve.network import TCP, Protocol
from lucos.model.vm.lan_filter import Dropped


class Neighbour(msgspec.Struct, frozen=True):
    """A VM on another host of its network, which is reached at the address `host`."""

    mac: str
    addresses: tuple[str, ...]
    host: str


class Segment(msgspec.Struct, frozen=True):
    """One host's part of a network. Its VMs are on one switch with the `neighbours`.

    `gateway` (with prefix length) is the address at which the host routes outbound traffic, "" for none.
    `host` is the host's own address in the network. `guests` maps the MAC addresses of local VMs to the
    address and name that DHCP gives them. `allow` maps them to access rules (`allow_rules`), from which the
    MAC addresses in `hosts` are exempt. `own` has all addresses of the VMs that are on this host or about to
    arrive. `host6` is the host's own IPv6 address, if it takes IPv6 connections for VMs.
    """

    network: int
    mtu: int
    gateway: str = ""
    neighbours: tuple[Neighbour, ...] = ()
    host: str = ""
    guests: dict[str, tuple[str, str]] = {}
    allow: dict[str, tuple[str, ...]] = {}
    hosts: tuple[str, ...] = ()
    own: dict[str, tuple[str, ...]] = {}
    host6: str = ""


class LanGuest(msgspec.Struct, frozen=True):
    """A local VM's NIC on a LAN. Without an `address`, it uses the LAN's DHCP server."""

    mac: str
    address: str = ""
    allow: tuple[str, ...] | None = None
    extra_addresses: tuple[str, ...] = ()
    vlans: tuple[str, ...] = ()
    filter: bool = True


class Station(msgspec.Struct, frozen=True):
    """A source `mac` that switches know in a `vlan` (0: untagged), behind the NIC with the MAC `nic`."""

    nic: MacAddress
    mac: MacAddress
    vlan: int = 0


class Rate(msgspec.Struct, frozen=True):
    """A VM's bandwidth limit: `mbps` in each direction, summed over its NICs (0: no limit).

    `mac` is its `Interface.mac`. Either all VMs of a host have `shares` of the host's interfaces, or none
    has.
    """

    mbps: int
    mac: str = ""
    lan_macs: tuple[str, ...] = ()
    shares: int = 0


class Passing(msgspec.Struct, frozen=True):
    """Forwards connections to `port` of this host to the VMs in `to` (`ADDRESS:PORT`), round robin.

    With an `address`, only connections to it are forwarded, while this host holds it. With `callers`, only
    these ranges and the hosts may connect. Local VMs may connect if they are in one of the `networks`.
    If the VMs are given as `[ADDRESS]:PORT`, it is for IPv6. UDP flows also stay with the VMs in `farther`.
    """

    port: int
    to: tuple[str, ...]
    address: str = ""
    callers: tuple[str, ...] | None = None
    networks: tuple[int, ...] = ()
    protocol: Protocol = TCP
    farther: tuple[str, ...] = ()

    @property
    def ipv6(self) -> bool:
        return self.to[0].startswith("[")


class Arrange(Ask["Arranged"], frozen=True):
    """Set up exactly these segments on this host, which others reach at `address`.

    `hosts` are the addresses of the cluster's hosts. Only they may send VXLAN frames, and outbound VM traffic
    cannot reach them. `lan_guests` are on this host or about to arrive. `ves` names the VE of each network
    whose external traffic this host carries. The port reports that traffic to `NEAR`.
    `foreign` hosts are in other cells, and send VXLAN frames only through WireGuard.
    """

    address: str
    segments: tuple[Segment, ...]
    hosts: tuple[str, ...] = ()
    passing: tuple[Passing, ...] = ()
    lan_guests: tuple[LanGuest, ...] = ()
    rates: tuple[Rate, ...] = ()
    ves: dict[int, str] = {}
    foreign: tuple[str, ...] = ()


class Arranged(Answer, frozen=True):
    """`error` says what failed. After another `Arrange`, the port does the remaining work."""

    error: str = ""


class FindNeighbours(Ask["Neighbours"], frozen=True):
    """To which VMs does this host forward now?"""


class Neighbours(Answer, frozen=True):
    by_network: dict[int, tuple[Neighbour, ...]]


class FindLeases(Ask["Leases"], frozen=True):
    """Which addresses did DHCP give VMs of this host on LANs?"""


class Leases(Answer, frozen=True):
    """The addresses from DHCP, by MAC address."""

    addresses: dict[str, str]


class FindDrops(Ask["Drops"], frozen=True):
    """What did the filter recently drop of these LAN NICs? Answered by `Drops`, also from `NETWORKS`."""

    macs: tuple[str, ...]


class Drops(Answer, frozen=True):
    dropped: tuple[Dropped, ...] = ()


class FindStations(Ask["Stations"], frozen=True):
    """Which other MAC addresses did these unfiltered NICs recently use?"""

    macs: tuple[str, ...]


class Stations(Answer, frozen=True):
    stations: tuple[Station, ...] = ()


class AnnounceStations(Message, frozen=True):
    """Tell the switches that these stations are now on this host."""

    stations: tuple[Station, ...]


class FindListeners(Ask["Listeners"], frozen=True):
    """Which programs of this host listen at these ports?"""

    ports: tuple[int, ...]
    protocol: Protocol = TCP


class Listeners(Answer, frozen=True):
    """The name of a program by port."""

    programs: dict[int, str]


class KnowNames(Message, frozen=True):
    """Make these names of VMs (name -> IPv4 address) resolve on this host, and remove all others."""

    names: dict[str, str]


class Check(Ask["Checked"], frozen=True):
    """Does a VM accept connections, and answer an HTTP GET of `path` if given?

    For UDP: does it answer a ping, and not refuse an empty packet to the port?
    """

    network: int
    address: str
    port: int
    path: str = ""
    protocol: Protocol = TCP


class Checked(Answer, frozen=True):
    ok: bool


class FindPlace(Ask["Place"], frozen=True):
    """Could this host hold that IPv4 address?

    With `ask`, the host also probes the subnet for another holder.
    """

    address: str
    ask: bool = False


class HaveAddress(Ask["Place"], frozen=True):
    """Hold and announce that IPv4 address for `lasts_s` from now (0: release it).

    The address expires even if the agent dies.
    """

    address: str
    lasts_s: float


class Place(Answer, frozen=True):
    """`device` is on the address's subnet, or "". `ours`: this host holds it through `HaveAddress`.

    `taken` names another holder: another machine, or this host's own permanent configuration.
    """

    device: str = ""
    ours: bool = False
    taken: str = ""
    error: str = ""
