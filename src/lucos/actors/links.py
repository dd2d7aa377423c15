"""What the port `LINKS` is asked: the virtual networks of VEs on one host, and its part in those outside."""

from __future__ import annotations

import msgspec

from lucos.actors.message import Message


class Neighbour(msgspec.Struct, frozen=True):
    """A VM on another host of its network, which is reached at the address `host`."""

    mac: str
    addresses: tuple[str, ...]
    host: str


class Segment(msgspec.Struct, frozen=True):
    """One host's part of a network: VMs here are on one switch with the `neighbours`.

    `gateway` (with its prefix length) is where the host passes on what goes outside, "" for nowhere. `host`
    is an address of the host's own, by which it talks to VMs as one of them. `guests` are VMs of this host by
    MAC address, with the address and the name that each gets when it asks (DHCP). `allow` are rules
    (`model.access`) for VMs of this host by MAC address, which do not bind the `hosts` of the LUC, by theirs.
    `own` has all addresses of the VMs that are here or will be.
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


class LanGuest(msgspec.Struct, frozen=True):
    """The link of a VM of this host to a LAN. Without an `address` it has the one that DHCP gives it."""

    mac: str
    address: str = ""
    allow: tuple[str, ...] | None = None


class Rate(msgspec.Struct, frozen=True):
    """A VM sends at most `mbps` over all its cards, and receives as much (0: no limit).

    `mac` is its `Interface.mac`. Either all VMs of a host have `shares` of its interfaces, or none has.
    """

    mbps: int
    mac: str = ""
    lan_macs: tuple[str, ...] = ()
    shares: int = 0


class Passing(msgspec.Struct, frozen=True):
    """TCP connections to `port` of this host go on to VMs, in turn: `ADDRESS:PORT` each.

    With an `address` only those to that one do, while this host has it. If there are `callers`, only these
    ranges and the hosts may connect. VMs of this host may in these `networks`.
    """

    port: int
    to: tuple[str, ...]
    address: str = ""
    callers: tuple[str, ...] | None = None
    networks: tuple[int, ...] = ()


class Arrange(Message, frozen=True):
    """Have exactly these segments on this host, which others reach at `address`; answered by `Arranged`.

    `hosts` are the addresses of those in the LUC: only they bring frames of VMs elsewhere, and what VMs send
    outside does not get to them. `lan_guests` are here or will be.
    """

    call_id: int
    address: str
    segments: tuple[Segment, ...]
    hosts: tuple[str, ...] = ()
    passing: tuple[Passing, ...] = ()
    lan_guests: tuple[LanGuest, ...] = ()
    rates: tuple[Rate, ...] = ()


class Arranged(Message, frozen=True):
    """`error` says what could not be had; asked again, the port does what is left to do."""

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
    """By MAC address."""

    call_id: int
    addresses: dict[str, str]


class FindListeners(Message, frozen=True):
    """Which programs of this host take connections to these TCP ports? Answered by `Listeners`."""

    call_id: int
    ports: tuple[int, ...]


class Listeners(Message, frozen=True):
    """The name of a program by port."""

    call_id: int
    programs: dict[int, str]


class KnowNames(Message, frozen=True):
    """Have the programs of this host find these names, each with its IPv4 address, and no others of VMs."""

    names: dict[str, str]


class Check(Message, frozen=True):
    """Does a VM take connections, and with a `path` answer for it by HTTP? Answered by `Checked`."""

    call_id: int
    network: int
    address: str
    port: int
    path: str = ""


class Checked(Message, frozen=True):
    call_id: int
    ok: bool


class FindPlace(Message, frozen=True):
    """Could this host have that IPv4 address? Answered by `Place`.

    With `ask` it also asks the others on that subnet who has it.
    """

    call_id: int
    address: str
    ask: bool = False


class HaveAddress(Message, frozen=True):
    """Have that IPv4 address for `lasts_s` from now (0: no more), and tell the LAN. Answered by `Place`.

    It ends by itself, whatever becomes of the agent.
    """

    call_id: int
    address: str
    lasts_s: float


class Place(Message, frozen=True):
    """`device` has the subnet of the address; "" if none has. `ours`: this host has it by `HaveAddress`.

    `taken` tells who else has it, for good: another machine, or this host itself.
    """

    call_id: int
    device: str = ""
    ours: bool = False
    taken: str = ""
    error: str = ""
