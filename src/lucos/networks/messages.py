"""Messages between the networks trackers of hosts, and requests to them."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from lucos.actors import Answer, Ask, Message, Reminder
from lucos.actors.links import LanGuest
from lucos.model import Interface, VmSpec
from lucos.model.ve.network import TCP, Protocol
from lucos.networks.spanning import Slot
from lucos.overlay.members import Member

NETWORKS = "networks"
PORTS = "ports"
"""The name of the actor that knows the published ports of all VEs."""


class Prepare(Ask["Prepared"], frozen=True):
    """Set up the network of a VM that is about to arrive on this host, and keep it until `Unprepare`.

    `lans` are the VM's NICs on LANs, which may be its only NICs.
    """

    interface: Interface | None
    lans: tuple[LanGuest, ...] = ()
    vm: str = ""


class Unprepare(Reminder, frozen=True):
    """The action for which `vm` ("": every VM) was prepared has ended, with or without the VM's arrival."""

    vm: str


class Described(Message, frozen=True):
    """The spec of a local VM has changed, maybe with new rules or limits for its NICs."""

    spec: VmSpec


class SampleAgain(Reminder, frozen=True):
    """Ask the hypervisor again which VMs and NICs are here."""


class Departed(Message, frozen=True):
    """Another cell now owns this VM, although its paused domain may still be on this host."""

    vm: str


class MigratedAway(Message, frozen=True):
    """The unfiltered NICs with these `macs` are now on the host `destination`."""

    macs: tuple[str, ...]
    destination: str


class Prepared(Answer, frozen=True):
    error: str = ""


class Attached(Message, frozen=True):
    """All VMs of `network` that are on the sender's host now, and that host itself if it talks to them.

    `silent` lists the VMs that fail their check, each as `MAC PORT` or `MAC PORT/udp`.
    """

    network: int
    interfaces: tuple[Interface, ...]
    silent: tuple[str, ...] = ()


class TakePart(Message, frozen=True):
    """Registers `member` with a rendezvous host of `network`. Answered by `TakingPart`.

    `says` lists the member's own VMs (`VmLocations.by_host`). `belief` is a checksum of the member's view of
    the VMs of all hosts. An `ingress` host has and expects no VMs of the
    network, and is not told of other such hosts.
    """

    network: int
    member: Member
    says: tuple[str, ...] = ()
    belief: int = 0
    ingress: bool = False


class TakingPart(Message, frozen=True):
    """The other hosts of `network`, and in `says` the VMs that each reported.

    With `agreed`, the receiver's checksum was right, and `members` is empty.
    """

    network: int
    members: tuple[Member, ...]
    says: dict[str, tuple[str, ...]] | None = None
    agreed: bool = False


class Compare(Message, frozen=True):
    """The sender's view of the receiver's VMs: MAC addresses by network, and failed checks in `silent`.

    Answered by an `Attached` for each network in which that view is wrong. The sender has and expects no VMs
    of the networks in `ingress`.
    """

    known: dict[int, tuple[str, ...]]
    silent: dict[int, tuple[str, ...]] = {}
    ingress: tuple[int, ...] = ()


class Entrance(msgspec.Struct, frozen=True, omit_defaults=True):
    """The target of a published port: port `at` of those VMs of `ve` that pass the check.

    `vms` are their numbers in `network`, which has the IPv4 range `subnet`. `check` is the path of an HTTP
    check, `tcp` to check a UDP port by TCP, or "" for the usual check of the protocol. `subnet6` is the
    network's IPv6 range if the port takes IPv6.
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
    protocol: Protocol = TCP
    subnet6: str = ""
    nearest: bool = True


class TakePorts(Message, frozen=True):
    """From `PORTS`: forward these published ports, and use one of `numbers` for the host's own address.

    No other host has these numbers. They count from the end of a network's range.
    """

    numbers: tuple[int, ...]
    ports: dict[int, Entrance]
    at: dict[str, Entrance] = {}
    """The ports that are published at one address only, by `ADDRESS:PORT`."""
    udp: dict[str, Entrance] = {}
    """The UDP ports, by `ADDRESS:PORT` or `:PORT`. The others are TCP ports."""

    @property
    def entrances(self) -> Iterator[tuple[str, int, Entrance]]:
        """Each entrance with its address ("": any address of the host) and port."""
        yield from (("", port, entrance) for port, entrance in sorted(self.ports.items()))
        for place, entrance in (*sorted(self.at.items()), *sorted(self.udp.items())):
            address, _, port = place.rpartition(":")
            yield address, int(port), entrance


class StandBack(Message, frozen=True):
    """To `PORTS`: whether this host is draining, and so must hand its addresses to other hosts."""

    back: bool


class AddressFree(Message, frozen=True):
    """To `PORTS` of other hosts: the sender has released the address of a published port."""

    address: str


class NeedNumber(Message, frozen=True):
    """To `PORTS`: this host needs another number, as all of these are taken in some network."""

    numbers: tuple[int, ...]


class Enter(Ask["Entered"], frozen=True):
    """This host needs an address in the network of `interface` until `Exit`.

    If the network spans cells, `ve` is its VE, and `slot` this cell's share of the addresses.
    """

    interface: Interface
    ve: str = ""
    slot: Slot | None = None


class Entered(Answer, frozen=True):
    """`address` is this host's own address in the network, with its prefix length."""

    address: str = ""
    error: str = ""


class Exit(Message, frozen=True):
    """Ends one `Enter`: its sender has finished with the network."""

    network: int
