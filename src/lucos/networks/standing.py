"""How a host itself takes part in networks of VEs: for published ports, and for people who call a VM.

A host has numbers that no other host has, and they count from the end of each network's range, while VMs are
numbered from its beginning. VMs come first: where one has the address, its host takes its next number.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from ipaddress import IPv4Interface, IPv4Network

import msgspec

from lucos.actors import Calls, Message, World, node_of
from lucos.actors.links import Passing
from lucos.model import Interface, mac_at
from lucos.networks.entrances import CheckDue, Checks, passing_to
from lucos.networks.messages import PORTS, Enter, Entered, Exit, NeedNumber, TakePorts
from lucos.networks.whereabouts import Whereabouts


class _Kept(msgspec.Struct, array_like=True):
    """What the next agent begins with, so that connections through this host outlive this one."""

    ports: TakePorts = TakePorts((), {})
    links: dict[int, Interface] = {}


class Standing:
    """`links` are those of this host itself, by network.

    `changed` is called with networks of which others must hear: this host has another link, or other VMs
    answer. The owner passes its messages to `receive`, and calls `look` when VMs came or went.
    """

    def __init__(
        self, world: World, calls: Calls, whereabouts: Whereabouts, changed: Callable[[set[int]], None]
    ) -> None:
        self._world = world
        self._whereabouts = whereabouts
        self._changed = changed
        kept = msgspec.msgpack.decode(saved, type=_Kept) if (saved := world.load()) else _Kept()
        self._ports, self.links = kept.ports, kept.links
        self._visitors: dict[int, list[Interface]] = {}
        self._entering: list[tuple[Enter, str]] = []
        self._checks = Checks(world, calls, changed)
        self._here: Collection[str] = ()

    def receive(self, message: Message, sender: str) -> None:
        mine = node_of(sender) == self._world.node
        match message:
            case CheckDue():
                self._checks.beat()
            case TakePorts() if mine:
                self._ports = message
                self.look(self._here, save=True)
            case Enter(interface=interface) if mine:
                self._visitors.setdefault(interface.network, []).append(interface)
                self._entering.append((message, sender))
                self.look(self._here)
            case Exit(network=network) if mine and network in self._visitors:
                self._visitors[network].pop()
                if not self._visitors[network]:
                    del self._visitors[network]
                self.look(self._here)
            case _:
                pass

    def look(self, here: Collection[str], *, save: bool = False) -> None:
        """Have the links that are needed. VMs with the MAC addresses `here` are on this host."""
        self._here = here
        before, self.links = self.links, {}
        for network, (subnet, mtu) in sorted(self._ranges().items()):
            old = before[network].addresses if network in before else ()
            addresses = (*old, *self._addresses(subnet))
            if address := next((a for a in addresses if self._is_free(network, mac_at(network, a))), ""):
                mac = mac_at(network, address)
                self.links[network] = Interface(network, mac, (address,), "", mtu, of_host=True)
            elif not self._is_full(subnet):
                self._world.send(PORTS, NeedNumber(self._ports.numbers))
        self._checks.follow([entrance for _, _, entrance in self._ports.entrances], here)
        if before != self.links or save:
            self._world.save(msgspec.msgpack.encode(_Kept(self._ports, self.links)))
            self._changed({network for network, _ in before.items() ^ self.links.items()})

    def _ranges(self) -> dict[int, tuple[IPv4Network, int]]:
        """The networks that this host needs: IPv4 range and MTU."""
        found = {e.network: (IPv4Network(e.subnet), e.mtu) for _, _, e in self._ports.entrances}
        visited = (interfaces[0] for interfaces in self._visitors.values())
        return {i.network: (IPv4Interface(i.addresses[0]).network, i.mtu) for i in visited} | found

    def _addresses(self, subnet: IPv4Network) -> tuple[str, ...]:
        """Those that this host's numbers mean; the first two and the last of a range are nobody's."""
        last = subnet.num_addresses - 2
        return tuple(f"{subnet[last - n]}/{subnet.prefixlen}" for n in self._ports.numbers if last - n > 1)

    def _is_full(self, subnet: IPv4Network) -> bool:
        """Whether another number would be of no use."""
        return len(self._addresses(subnet)) < len(self._ports.numbers)

    def _is_free(self, network: int, mac: str) -> bool:
        others = (node for node in self._whereabouts.hosts(network, mac) if node != self._world.node)
        return mac not in self._here and not any(others)

    def entered(self, error: str) -> None:
        """All links are there, or not: answer those who wait for them."""
        waiting, self._entering = self._entering, []
        for request, sender in waiting:
            link = self.links.get(request.interface.network)
            subnet = IPv4Interface(request.interface.addresses[0]).network
            if link or error or self._is_full(subnet):
                why = error or ("" if link else f"the range {subnet} has no address left for this host")
                answer = Entered(request.call_id, link.addresses[0] if link else "", why)
                self._world.send(sender, answer)
            else:
                self._entering.append((request, sender))

    def silent(self, network: int) -> tuple[str, ...]:
        """VMs of this host that do not answer, as `Attached` has them."""
        return self._checks.silent(network)

    def passing(
        self, network: int, present: Collection[str], leaving: Mapping[str, int]
    ) -> tuple[Passing, ...]:
        """What becomes of connections to published ports of the VEs in this network.

        `leaving` are the networks of VEs whose VMs get outside by this host.
        """
        if network not in self.links:
            return ()
        return passing_to(self._ports, network, self._whereabouts, present, leaving)
