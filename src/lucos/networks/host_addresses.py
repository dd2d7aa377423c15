"""A host's own addresses in networks of VEs: for published ports, and for users who connect to a VM.

Each host has numbers that no other host has. They count from the end of a network's range, while VMs count
from its beginning. VMs have priority: if a VM has the address, the host uses its next number.
In a network that spans cells, each cell has a `Slot` of these addresses.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from ipaddress import IPv4Interface, IPv4Network, IPv6Network

import msgspec

from lucos.actors import Calls, Message, World, node_of
from lucos.actors.links import Passing
from lucos.model import Interface, mac_at
from lucos.networks.messages import PORTS, Enter, Entered, Exit, NeedNumber, TakePorts
from lucos.networks.published_ports import CheckDue, Checks, Targets
from lucos.networks.spanning import ForeignNetworks, Slot
from lucos.networks.vm_locations import VmLocations
from lucos.overlay.members import Member


class _Kept(msgspec.Struct, array_like=True):
    """The durable state, so that connections through this host survive a restart of the agent."""

    ports: TakePorts = TakePorts((), {})
    links: dict[int, Interface] = {}
    slots: dict[int, Slot] = {}


class HostAddresses:
    """`links` are this host's own interfaces, by network.

    `changed` gets the networks to announce to other hosts, because a link or a check's result changed. The
    owner passes its messages to `receive`, and calls `poll` when VMs arrive or leave.
    """

    def __init__(
        self, world: World, calls: Calls, locations: VmLocations, changed: Callable[[set[int]], None]
    ) -> None:
        self._world = world
        self._locations = locations
        self._changed = changed
        kept = msgspec.msgpack.decode(saved, type=_Kept) if (saved := world.load()) else _Kept()
        self._ports, self.links, self._slots = kept.ports, kept.links, kept.slots
        self._visitors: dict[int, list[Enter]] = {}
        self._entering: list[tuple[Enter, str]] = []
        self._checks = Checks(world, calls, changed)
        self._targets = Targets(world.node, locations)
        self._here: Collection[str] = ()
        self._foreign = ForeignNetworks()
        self._has_all = False  # a link in each network that it needs

    def receive(self, message: Message, sender: str) -> None:
        mine = node_of(sender) == self._world.node
        match message:
            case CheckDue():
                self._checks.beat()
            case TakePorts() if mine:
                self._ports = message
                self.poll(self._here, save=True)
            case Enter(interface=interface) if mine:
                self._visitors.setdefault(interface.network, []).append(message)
                self._entering.append((message, sender))
                self.poll(self._here)
            case Exit(network=network) if mine and network in self._visitors:
                self._visitors[network].pop()
                if not self._visitors[network]:
                    del self._visitors[network]
                self.poll(self._here)
            case _:
                pass

    def poll(self, here: Collection[str], *, save: bool = False) -> None:
        """Recompute the host's own links. `here` are the MAC addresses of the local VMs."""
        self._here = here
        before, self.links = self.links, {}
        ranges6 = {e.network: IPv6Network(e.subnet6) for _, _, e in self._ports.entrances if e.subnet6}
        ranges = self._ranges()
        for network, (subnet, mtu) in sorted(ranges.items()):
            old = before[network].addresses[:1] if network in before else ()
            addresses = self._addresses(network, subnet)
            # A number that this host has lost may belong to an ingress host, whose reports do not come here.
            if not (addresses or network in self._slots) or {*old} <= {*addresses}:
                addresses = (*old, *addresses)
            if address := next((a for a in addresses if self._is_free(network, mac_at(network, a))), ""):
                mac = mac_at(network, address)
                own = [address]
                if subnet6 := ranges6.get(network):
                    number = int(IPv4Interface(address).ip) - int(subnet.network_address)
                    own.append(f"{subnet6[number]}/{subnet6.prefixlen}")
                self.links[network] = Interface(network, mac, tuple(own), "", mtu, of_host=True)
            elif not self._is_full(network, subnet):
                self._world.send(PORTS, NeedNumber(self._ports.numbers))
        self._has_all = len(self.links) == len(ranges)
        self._targets.keep(self.links)
        self._checks.follow([entrance for _, _, entrance in self._ports.entrances], here)
        if before != self.links or save:
            self._world.save(msgspec.msgpack.encode(_Kept(self._ports, self.links, self._slots)))
            self._changed({network for network, _ in before.items() ^ self.links.items()})

    def span(self, foreign: ForeignNetworks) -> None:
        """Call `poll` afterwards."""
        self._foreign = foreign
        self._slots = {number: network.slot for number, network in foreign.networks.items()}

    def may_change(self, network: int) -> bool:
        """Whether `poll` is due after another host's report."""
        link = self.links.get(network)
        return not self._has_all or (link is not None and not self._is_free(network, link.mac))

    def _ranges(self) -> dict[int, tuple[IPv4Network, int]]:
        """The networks that this host needs: IPv4 range and MTU."""
        found = {e.network: (IPv4Network(e.subnet), e.mtu) for _, _, e in self._ports.entrances}
        visited = (visits[0].interface for visits in self._visitors.values())
        return {i.network: (IPv4Interface(i.addresses[0]).network, i.mtu) for i in visited} | found

    def _addresses(self, network: int, subnet: IPv4Network) -> tuple[str, ...]:
        """The addresses of this host's numbers. The first two and the last of a range are reserved."""
        last = subnet.num_addresses - 2
        visited = (visit.slot for visit in self._visitors.get(network, ()) if visit.slot)
        slot = self._slots.get(network) or next(visited, Slot())
        offsets = (slot.offset(n, subnet.num_addresses) for n in self._ports.numbers)
        return tuple(f"{subnet[last - n]}/{subnet.prefixlen}" for n in offsets if last - n > 1)

    def _is_full(self, network: int, subnet: IPv4Network) -> bool:
        """Whether the range is too small for this host's numbers, so that another would not help."""
        return len(self._addresses(network, subnet)) < len(self._ports.numbers)

    def _is_free(self, network: int, mac: str) -> bool:
        others = (node for node in self._locations.hosts(network, mac) if node != self._world.node)
        spanning = self._foreign.networks.get(network)
        return mac not in self._here and not any(others) and not (spanning and mac in spanning.vms)

    def entered(self, error: str) -> None:
        """Answer the waiting `Enter` requests, after the links were set up or failed with `error`."""
        waiting, self._entering = self._entering, []
        for request, sender in waiting:
            link = self.links.get(request.interface.network)
            subnet = IPv4Interface(request.interface.addresses[0]).network
            if link or error or self._is_full(request.interface.network, subnet):
                why = error or ("" if link else f"the range {subnet} has no address left for this host")
                answer = Entered(request.call_id, link.addresses[0] if link else "", why)
                self._world.send(sender, answer)
            else:
                self._entering.append((request, sender))

    def ves(self) -> dict[int, str]:
        """The VEs that publish ports, by network."""
        return {entrance.network: entrance.ve for _, _, entrance in self._ports.entrances}

    def visited(self) -> dict[int, str]:
        """The spanning VEs to which users connect, by network."""
        return {
            network: visit.ve for network, visits in self._visitors.items() for visit in visits if visit.ve
        }

    def silent(self, network: int) -> tuple[str, ...]:
        """The local VMs that fail their checks, in the format of `Attached.silent`."""
        return self._checks.silent(network)

    def passing(
        self, network: int, present: Mapping[str, Member], leaving: Mapping[str, int]
    ) -> tuple[Passing, ...]:
        """The forwarding of the published ports of the VEs in this network.

        `leaving` maps the VEs whose VMs have an uplink through this host to their networks.
        """
        if network not in self.links:
            return ()
        return self._targets.passing(self._ports, network, present, leaving, self._foreign.nics(network))
