"""How the hosts of one network find each other when membership views are partial.

Each network has two rendezvous hosts: the owner of its name on the ring, and the next host as a backup. Each
host of the network periodically sends a rendezvous host its own VMs, and a checksum of its view of the other
VMs. On a mismatch, the sender learns which hosts to query, and need not query all.
Ingress hosts learn only of the hosts with VMs.
"""

from __future__ import annotations

import zlib
from collections.abc import Container, Iterable
from functools import partial

from lucos.actors import Calls, World, address
from lucos.networks.messages import NETWORKS, TakePart, TakingPart
from lucos.networks.vm_locations import VmLocations
from lucos.overlay.members import Member
from lucos.overlay.messages import MEMBERSHIP, LookedUp, Lookup

# A member's expiry time: several times the interval between its reports to one rendezvous host.
MEMBER_TTL_S = 180.0
PLACES = 2
LOOKUP_S = 5.0

Says = dict[str, tuple[str, ...]]


class Group:
    """The hosts of one network. On a rendezvous host, `says` has the VMs that each host reported."""

    def __init__(self) -> None:
        self.members: dict[str, Member] = {}
        self.says: Says = {}
        self.with_vms: dict[str, Member] = {}  # on a rendezvous host: all members but the ingress hosts
        self._until_s: dict[str, float] = {}
        self._all_until_s = 0.0  # no member expires earlier
        self._summed: Says | None = None
        self._sum = 0

    def add(self, member: Member, now_s: float) -> None:
        if member.node not in self.members:
            self._summed = None
        self.members[member.node] = member
        self._until_s[member.node] = now_s + MEMBER_TTL_S

    def renew(self, now_s: float) -> None:
        self._all_until_s = now_s + MEMBER_TTL_S

    def expire(self, now_s: float) -> None:
        """Drop the hosts that have been silent for `MEMBER_TTL_S`."""
        if now_s < self._all_until_s:
            return
        for node in [node for node, until_s in self._until_s.items() if until_s <= now_s]:
            del self.members[node], self._until_s[node]
            self.with_vms.pop(node, None)
            self.says = {other: macs for other, macs in self.says.items() if other != node}
            self._summed = None
        self._all_until_s = min(self._until_s.values(), default=0.0)

    def checksum(self, says: Says, visitor: str) -> int:
        """A checksum of the VMs of the members and the visitor. Cached: never change `says` in place."""
        if says is not self._summed:
            self._summed, self._sum = says, _checksum(says, {visitor, *self.members})
        return self._sum


def _checksum(says: Says, nodes: Iterable[str]) -> int:
    return zlib.crc32(";".join(f"{n} {' '.join(says.get(n, ()))}" for n in sorted(nodes)).encode())


class Rendezvous:
    """Both sides of the rendezvous protocol: reports to rendezvous hosts, and serves as one."""

    def __init__(self, world: World, calls: Calls, locations: VmLocations) -> None:
        self._world = world
        self._calls = calls
        self._locations = locations
        self._guests: dict[int, Group] = {}
        self._visits = 0
        self._met: dict[int, Group] = {}
        self._ingress: Container[int] = ()
        self._to_greet: set[int] = set()  # networks whose ingress hosts may have forgotten this host

    def met(self, network: int) -> Iterable[str]:
        """The other known hosts of a network that this host is in."""
        return self._met[network].members if network in self._met else ()

    def addresses(self) -> dict[str, str]:
        """The address of each host that shares a network with this one."""
        return {member.node: member.address for member in self.members()}

    def members(self) -> list[Member]:
        """The hosts that share a network with this one, once for each."""
        return [member for group in self._met.values() for member in group.members.values()]

    def visit(self, networks: Iterable[int], me: Member, *, news: bool) -> None:
        """Report this host's networks to their rendezvous hosts: to all with `news`, else alternating."""
        self._visits += 1
        turn = self._visits % PLACES
        for network in networks:
            lookup = partial(Lookup, key=f"network/{network}")
            found = partial(self._found, network, me, slice(PLACES) if news else slice(turn, turn + 1))
            self._calls.ask(MEMBERSHIP, lookup, LOOKUP_S, found)

    def _found(self, network: int, me: Member, which: slice, place: LookedUp | None) -> None:
        taken = self._locations.by_host(network)
        belief = (self._met.get(network) or Group()).checksum(taken, me.node)
        part = TakePart(network, me, taken.get(me.node, ()), belief, network in self._ingress)
        for host in place.holders[which] if place else ():
            self._world.send(address(host.node, NETWORKS), part)

    def welcome(self, part: TakePart) -> None:
        """As the rendezvous host, register the sender and reply with the network's other hosts."""
        here, network = part.member.node, part.network
        group = self._live_group(self._guests, network)
        group.add(part.member, self._world.now_s())
        if part.says != group.says.get(here):
            group.says = {**group.says, here: part.says}
        if part.ingress:
            group.with_vms.pop(here, None)
            guests = {**group.with_vms, here: part.member}
            says = {node: group.says[node] for node in guests if node in group.says}
            checksum = _checksum(says, guests)
        else:
            group.with_vms[here] = part.member
            guests, says, checksum = group.members, group.says, group.checksum(group.says, here)
        if len(says) == len(guests) and checksum == part.belief:
            answer = TakingPart(network, (), agreed=True)
        else:
            others = (member for node, member in guests.items() if node != here)
            answer = TakingPart(network, tuple(others), says)
        self._world.send(address(here, NETWORKS), answer)

    def introduced(self, part: TakingPart, me: Member | None) -> list[str]:
        """Record the hosts that a rendezvous host listed. Return the hosts to query for their VMs."""
        group, now_s = self._live_group(self._met, part.network), self._world.now_s()
        if me and part.network in self._to_greet:
            self._to_greet.remove(part.network)
            self._greet(part.network, me, group.members)
        if part.agreed:
            group.renew(now_s)
            return []
        known, named = group.members, [member.node for member in part.members]
        taken, text = self._locations.by_host(part.network), part.says
        wrong = [n for n in named if text is None or n not in known or taken.get(n, ()) != text.get(n)]
        if text is not None and self._world.node in text:
            # The rendezvous host listed all hosts that it knows, so the others may have left.
            needed = self._locations.with_vms(part.network) if part.network in self._ingress else taken
            wrong += sorted(node for node in known.keys() - named if node in needed)
            # Announce this host directly: a restarted rendezvous host does not know which hosts have met.
            if me:
                self._greet(part.network, me, (node for node in named if node not in known))
        for member in part.members:
            group.add(member, now_s)
        return wrong

    def _greet(self, network: int, me: Member, nodes: Iterable[str]) -> None:
        hello = TakingPart(network, (me,), {me.node: self._locations.by_host(network).get(me.node, ())})
        for node in nodes:
            self._world.send(address(node, NETWORKS), hello)

    def keep(self, networks: set[int], ingress: set[int]) -> None:
        """Forget the groups of all networks except these. This host has no VMs of those in `ingress`."""
        self._to_greet = {n for n in networks - ingress if n in self._ingress or n in self._to_greet}
        self._ingress = ingress
        for network in self._met.keys() - networks:
            del self._met[network]

    def _live_group(self, groups: dict[int, Group], network: int) -> Group:
        """The group of a network, without expired hosts. Creating a group first deletes empty ones."""
        if network not in groups:
            for number, group in [*groups.items()]:
                group.expire(self._world.now_s())
                if not group.members:
                    del groups[number]
            groups[network] = Group()
        groups[network].expire(self._world.now_s())
        return groups[network]
