"""How hosts that take part in one network find each other where their views do not hold all hosts.

Each network has a meeting place: the host that owns its name on the ring, and the next one, should that be
lost. Who takes part says there from time to time which VMs it has, and what it takes the others to have.
Where that is not what these said themselves, it learns whom to ask. So it need not ask them all.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from functools import partial

from lucos.actors import Calls, World, address
from lucos.networks.messages import NETWORKS, TakePart, TakingPart
from lucos.networks.whereabouts import Whereabouts
from lucos.overlay.members import Member
from lucos.overlay.messages import MEMBERSHIP, LookedUp, Lookup

# Several times as long as hosts let pass between two visits to one place.
STAYS_S = 180.0
PLACES = 2
LOOKUP_S = 5.0

Says = dict[str, tuple[str, ...]]


class Group:
    """The hosts that take part in one network. At a meeting place, `says` has the VMs that each named."""

    def __init__(self) -> None:
        self.members: dict[str, Member] = {}
        self.says: Says = {}
        self._until_s: dict[str, float] = {}
        self._all_until_s = 0.0  # no member expires earlier
        self._summed: Says | None = None
        self._sum = 0

    def add(self, member: Member, now_s: float) -> None:
        if member.node not in self.members:
            self._summed = None
        self.members[member.node] = member
        self._until_s[member.node] = now_s + STAYS_S

    def renew(self, now_s: float) -> None:
        self._all_until_s = now_s + STAYS_S

    def expire(self, now_s: float) -> None:
        """Drop the hosts of which nothing was heard for long."""
        if now_s < self._all_until_s:
            return
        for node in [node for node, until_s in self._until_s.items() if until_s <= now_s]:
            del self.members[node], self._until_s[node]
            self.says = {other: macs for other, macs in self.says.items() if other != node}
            self._summed = None
        self._all_until_s = min(self._until_s.values(), default=0.0)

    def checksum(self, says: Says, visitor: str) -> int:
        """The same for the same VMs on the members and the visitor. `says` must never change in place."""
        if says is not self._summed:
            text = ";".join(f"{n} {' '.join(says.get(n, ()))}" for n in sorted({visitor, *self.members}))
            self._summed, self._sum = says, zlib.crc32(text.encode())
        return self._sum


class Meeting:
    """This host as a visitor, and as a meeting place."""

    def __init__(self, world: World, calls: Calls, whereabouts: Whereabouts) -> None:
        self._world = world
        self._calls = calls
        self._whereabouts = whereabouts
        self._guests: dict[int, Group] = {}
        self._visits = 0
        self._met: dict[int, Group] = {}

    def met(self, network: int) -> Iterable[str]:
        """The other hosts that take part in a network of this one."""
        return self._met[network].members if network in self._met else ()

    def addresses(self) -> dict[str, str]:
        """The address of each host that shares a network with this one."""
        return {node: m.address for group in self._met.values() for node, m in group.members.items()}

    def visit(self, networks: Iterable[int], me: Member, *, news: bool) -> None:
        """Say that this host takes part in these: at all places if that is `news`, else at each by turns."""
        self._visits += 1
        turn = self._visits % PLACES
        for network in networks:
            lookup = partial(Lookup, key=f"network/{network}")
            found = partial(self._found, network, me, slice(PLACES) if news else slice(turn, turn + 1))
            self._calls.ask(MEMBERSHIP, lookup, LOOKUP_S, found)

    def _found(self, network: int, me: Member, which: slice, place: LookedUp | None) -> None:
        taken = self._whereabouts.by_host(network)
        belief = (self._met.get(network) or Group()).checksum(taken, me.node)
        part = TakePart(network, me, taken.get(me.node, ()), belief)
        for host in place.holders[which] if place else ():
            self._world.send(address(host.node, NETWORKS), part)

    def welcome(self, part: TakePart) -> None:
        """As the meeting place, name the other hosts to a visitor."""
        here, network = part.member.node, part.network
        group = self._living(self._guests, network)
        guests = group.members
        group.add(part.member, self._world.now_s())
        if part.says is not None and part.says != group.says.get(here):
            group.says = {**group.says, here: part.says}
        if len(group.says) == len(guests) and group.checksum(group.says, here) == part.belief:
            answer = TakingPart(network, (), agreed=True)
        else:
            others = (member for node, member in guests.items() if node != here)
            answer = TakingPart(network, tuple(others), group.says)
        self._world.send(address(here, NETWORKS), answer)

    def introduced(self, part: TakingPart, me: Member | None) -> list[str]:
        """Hosts that take part in a network of this one; those to ask which VMs they have."""
        group, now_s = self._living(self._met, part.network), self._world.now_s()
        if part.agreed:
            group.renew(now_s)
            return []
        known, named = group.members, [member.node for member in part.members]
        taken, said = self._whereabouts.by_host(part.network), part.says
        wrong = [n for n in named if said is None or n not in known or taken.get(n, ()) != said.get(n)]
        if said is not None and self._world.node in said:
            # These are all that the place knows: others may have left.
            wrong += [node for node in known if node not in named and taken.get(node)]
            # A place cannot introduce this host: after a restart it does not know who has met whom.
            if me:
                hello = TakingPart(part.network, (me,), {me.node: taken.get(me.node, ())})
                for node in (node for node in named if node not in known):
                    self._world.send(address(node, NETWORKS), hello)
        for member in part.members:
            group.add(member, now_s)
        return wrong

    def keep(self, networks: Iterable[int]) -> None:
        """This host takes part in no others."""
        for network in self._met.keys() - set(networks):
            del self._met[network]

    def _living(self, groups: dict[int, Group], network: int) -> Group:
        """The group of a network. A new one first clears out those that are empty."""
        if network not in groups:
            for number, group in [*groups.items()]:
                group.expire(self._world.now_s())
                if not group.members:
                    del groups[number]
            groups[network] = Group()
        groups[network].expire(self._world.now_s())
        return groups[network]
