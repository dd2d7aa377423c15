"""What the networks trackers of the hosts tell each other, and what they are asked."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from lucos.actors import Message
from lucos.actors.links import LanGuest
from lucos.model import Interface, VmSpec
from lucos.overlay.members import Member

NETWORKS = "networks"
PORTS = "ports"
"""Knows the published ports of all VEs."""


class Prepare(Message, frozen=True):
    """A VM with this interface is about to come here: its network must be there first.

    It may be on `lans`, too, or only there. Answered by `Prepared`.
    """

    call_id: int
    interface: Interface | None
    lans: tuple[LanGuest, ...] = ()


class Described(Message, frozen=True):
    """A VM of this host has another description, with other rules or limits for its links."""

    spec: VmSpec


class Prepared(Message, frozen=True):
    call_id: int
    error: str = ""


class Attached(Message, frozen=True):
    """All VMs of `network` that are on the sender's host now, and that host itself if it talks to them.

    `silent` are those that do not answer a check: `MAC PORT` each.
    """

    network: int
    interfaces: tuple[Interface, ...]
    silent: tuple[str, ...] = ()


class TakePart(Message, frozen=True):
    """To the host where those with VMs of `network` meet: `member` is one. Answered by `TakingPart`.

    `says` is what it has there (`Whereabouts.by_host`), and `belief` sums up what it takes all to say. Older
    releases say neither.
    """

    network: int
    member: Member
    says: tuple[str, ...] | None = None
    belief: int = 0


class TakingPart(Message, frozen=True):
    """Other hosts with VMs of `network`, and what each `says` that it has; older releases leave that out.

    With `agreed` the receiver knew all that, and nobody is named.
    """

    network: int
    members: tuple[Member, ...]
    says: dict[str, tuple[str, ...]] | None = None
    agreed: bool = False


class Compare(Message, frozen=True):
    """What the sender believes to be on the receiver's host: MAC addresses by network, and those `silent`.

    Answered by an `Attached` for each network of which that is not true.
    """

    known: dict[int, tuple[str, ...]]
    silent: dict[int, tuple[str, ...]] = {}


class Entrance(msgspec.Struct, frozen=True, omit_defaults=True):
    """TCP connections to a published port go on to port `at` of VMs of `ve`, of those that answer its check.

    `vms` are their numbers in `network`, which has the IPv4 range `subnet`. `check` is a path that they
    answer by HTTP, or "" for connections as such.
    """

    ve: str
    network: int
    subnet: str
    mtu: int
    vms: tuple[int, ...]
    at: int
    check: str = ""
    callers: tuple[str, ...] | None = None
    """Ranges, and VEs as `ve:NAME`, that may connect; None for all."""


class TakePorts(Message, frozen=True):
    """From `PORTS`: take connections to these ports, and have one of these `numbers` where VMs are numbered.

    They are this host's alone, and count from the end of a network's range.
    """

    numbers: tuple[int, ...]
    ports: dict[int, Entrance]
    at: dict[str, Entrance] = {}
    """By `ADDRESS:PORT`, for those that are taken at one address alone."""

    @property
    def entrances(self) -> Iterator[tuple[str, int, Entrance]]:
        """Each with its address ("": any of the host) and port."""
        yield from (("", port, entrance) for port, entrance in sorted(self.ports.items()))
        for place, entrance in sorted(self.at.items()):
            address, _, port = place.rpartition(":")
            yield address, int(port), entrance


class StandBack(Message, frozen=True):
    """To `PORTS`: whether this host is being emptied, and must hand its addresses to others."""

    back: bool


class AddressFree(Message, frozen=True):
    """To `PORTS` of other hosts: who had the address of a published port gives it up."""

    address: str


class NeedNumber(Message, frozen=True):
    """To `PORTS`: of these numbers there is none that is free in some network."""

    numbers: tuple[int, ...]


class Enter(Message, frozen=True):
    """This host wants to talk to VMs in the network of `interface` until `Exit`; answered by `Entered`."""

    call_id: int
    interface: Interface


class Entered(Message, frozen=True):
    """`address` is this host's own there, with its prefix length."""

    call_id: int
    address: str = ""
    error: str = ""


class Exit(Message, frozen=True):
    """One who entered needs the network no more."""

    network: int
