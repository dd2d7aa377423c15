"""Networks that span cells: their hosts' records, and the messages between tracker and controller.

A *foreign* host or NIC is in another cell. The controller has checked all that it passes to the tracker.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

import msgspec

from lucos.actors import Message
from lucos.model import Interface
from lucos.registry.table import OnSplit, Owner, Table

SITE_NETWORKS = "site-networks"
_BLOCKS = 16

_Macs = Annotated[tuple[Annotated[str, msgspec.Meta(max_length=32)], ...], msgspec.Meta(max_length=4096)]


class Slot(NamedTuple):
    """A cell's share of the host addresses in a subnet. The member cells take blocks of addresses in turn.

    A cell's first block stays in place when a member is added. Offsets count from the end of the subnet.
    """

    position: int = 0
    cells: int = 1

    def offset(self, host_number: int, subnet_size: int) -> int:
        turn, within = divmod(host_number, block := max(subnet_size // _BLOCKS, 1))
        return (turn * self.cells + self.position) * block + within

    def has(self, offset: int, subnet_size: int) -> bool:
        return offset >= 0 and offset // max(subnet_size // _BLOCKS, 1) % self.cells == self.position


class ListedHost(msgspec.Struct, frozen=True):
    """A host as its cell lists it to another cell. `networks` says whether it has or expects VMs of each.

    Release 0.4.0 knows no aliases. A host that `has_relay` has joined its own cell from behind NAT.
    """

    address: Annotated[str, msgspec.Meta(max_length=45)]
    port: Annotated[int, msgspec.Meta(ge=1, le=65529)]
    public_key: Annotated[bytes, msgspec.Meta(max_length=32)]
    networks: dict[int, bool]
    present: bool = True
    knows_aliases: bool = False
    needs_alias: bool = False
    has_relay: bool = False


class Presence(msgspec.Struct, frozen=True):
    """A host's entry for each cell with which it shares a network."""

    cells: dict[str, ListedHost]


PRESENCE = Table("network/spanning/", Presence, owner=Owner.HOST, on_split=OnSplit.STAY)


class HostReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """One host's NICs in a network, by `Interface.mac`. `silent` is as in `Attached`."""

    running: _Macs = ()
    expected: _Macs = ()
    of_host: _Macs = ()
    silent: _Macs = ()

    @property
    def has_vms(self) -> bool:
        return bool(self.running or self.expected)


class LocalNetworks(Message, frozen=True):
    """The VE of each network of this host ("" if unknown), and a report for each spanning network.

    In a `contested` network, a foreign host reports a VM that was last seen on an unreachable local host.
    """

    ves: dict[int, str]
    reports: dict[int, HostReport]
    contested: frozenset[int] = frozenset()


class ForeignNic(msgspec.Struct, frozen=True):
    """`host` is an address or alias. The NIC is `up` if its VM runs, and its cell and its host answer."""

    link: Interface
    host: str
    up: bool
    silent: tuple[str, ...] = ()


class SpanningNetwork(msgspec.Struct, frozen=True):
    """By `Interface.mac`. `vms` has the VMs of all cells. This cell is known not to own those `elsewhere`."""

    slot: Slot
    vms: frozenset[str]
    nics: dict[str, ForeignNic] = {}
    elsewhere: frozenset[str] = frozenset()


class ForeignNetworks(Message, frozen=True):
    """The spanning networks, and the addresses of the foreign peers. Subscribes to `LocalNetworks`."""

    networks: dict[int, SpanningNetwork] = {}
    hosts: tuple[str, ...] = ()

    def nics(self, network: int) -> dict[str, ForeignNic]:
        return self.networks[network].nics if network in self.networks else {}
