"""Messages of the port `LINKS`: the virtual networks of VEs on one host, its LANs and published ports."""

from __future__ import annotations

import msgspec

from lucos.actors.message import Message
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


class Arrange(Message, frozen=True):
    """Set up exactly these segments on this host, which others reach at `address`; answered by `Arranged`.

    `hosts` are the addresses of the cluster's hosts. Only they may send VXLAN frames, and outbound VM traffic
    cannot reach them. `lan_guests` are on this host or about to arrive. `ves` names the VE of each network
    whose external traffic this host carries. The port reports that traffic to `NEAR`.
    `foreign` hosts are in other cells, and send VXLAN frames only through WireGuard.
    """

    call_id: int
    address: str
    segments: tuple[Segment, ...]
    hosts: tuple[str, ...] = ()
    passing: tuple[Passing, ...] = ()
    lan_guests: tuple[LanGuest, ...] = ()
    rates: tuple[Rate, ...] = ()
    ves: dict[int, str] = {}
    foreign: tuple[str, ...] = ()


class Arranged(Message, frozen=True):
    """`error` says what failed. After another `Arrange`, the port does the remaining work."""

    call_id: int
    error: str = ""


class FindNeighbours(Message, frozen=True):
    """To which VMs does this host forward now? Answered by `Neighbours`."""

    call_id: int


class Neighbours(Message, frozen=True):
    call_id: int
    by_network: dict[int, tuple[Neighbour, ...]]


class FindLeases(Message, frozen=True):
    """Which addresses did DHCP give VMs of this host on LANs? Answered by `Leases`."""

    call_id: int


class Leases(Message, frozen=True):
    """The addresses from DHCP, by MAC address."""

    call_id: int
    addresses: dict[str, str]


class FindDrops(Message, frozen=True):
    """What did the filter recently drop of these LAN NICs? Answered by `Drops`, also from `NETWORKS`."""

    call_id: int
    macs: tuple[str, ...]


class Drops(Message, frozen=True):
    call_id: int
    dropped: tuple[Dropped, ...] = ()


class FindStations(Message, frozen=True):
    """Which other MAC addresses did these unfiltered NICs recently use? Answered by `Stations`."""

    call_id: int
    macs: tuple[str, ...]


class Stations(Message, frozen=True):
    call_id: int
    stations: tuple[Station, ...] = ()


class AnnounceStations(Message, frozen=True):
    """Tell the switches that these stations are now on this host."""

    stations: tuple[Station, ...]


class FindListeners(Message, frozen=True):
    """Which programs of this host listen at these ports? Answered by `Listeners`."""

    call_id: int
    ports: tuple[int, ...]
    protocol: Protocol = TCP


class Listeners(Message, frozen=True):
    """The name of a program by port."""

    call_id: int
    programs: dict[int, str]


class KnowNames(Message, frozen=True):
    """Make these names of VMs (name -> IPv4 address) resolve on this host, and remove all others."""

    names: dict[str, str]


class Check(Message, frozen=True):
    """Does a VM accept connections, and answer an HTTP GET of `path` if given? Answered by `Checked`.

    For UDP: does it answer a ping, and not refuse an empty packet to the port?
    """

    call_id: int
    network: int
    address: str
    port: int
    path: str = ""
    protocol: Protocol = TCP


class Checked(Message, frozen=True):
    call_id: int
    ok: bool


class FindPlace(Message, frozen=True):
    """Could this host hold that IPv4 address? Answered by `Place`.

    With `ask`, the host also probes the subnet for another holder.
    """

    call_id: int
    address: str
    ask: bool = False


class HaveAddress(Message, frozen=True):
    """Hold and announce that IPv4 address for `lasts_s` from now (0: release it). Answered by `Place`.

    The address expires even if the agent dies.
    """

    call_id: int
    address: str
    lasts_s: float


class Place(Message, frozen=True):
    """`device` is on the address's subnet, or "". `ours`: this host holds it through `HaveAddress`.

    `taken` names another holder: another machine, or this host's own permanent configuration.
    """

    call_id: int
    device: str = ""
    ours: bool = False
    taken: str = ""
    error: str = ""
