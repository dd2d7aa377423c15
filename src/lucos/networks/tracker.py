"""The networks tracker of one host: decides which devices and forwarding entries the host needs.

A host joins the networks of the VMs that it has or expects. When a VM arrives or leaves, the host tells the
others at once, and the hosts of that network update their forwarding. Messages can be lost and agents
restart, so each host also periodically asks the others to correct what it believes. "The others" are all
hosts if a view holds them all. Otherwise they are the hosts of the network, found through `rendezvous`.

A host also joins a network, with an address of its own, to forward connections to VMs (`host_addresses`).
Without VMs there, it is an *ingress host* of that network, and talks only to the hosts with VMs.

If a network spans cells, a controller adds the NICs in other cells (`spanning`). Local reports have priority.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from lucos.actors import Actor, Calls, Message, Reminder, World, address, node_of, perform
from lucos.actors.links import AnnounceStations, Arrange, Arranged, FindDrops, Neighbour, Passing, Segment
from lucos.actors.ports import HYPERVISOR, LINKS, DomainChanged, Sample, Sampled, Subscribe
from lucos.model import Interface, VmSpec, VmState
from lucos.model.events import EventKind
from lucos.model.names import host_name
from lucos.networks.host_addresses import HostAddresses
from lucos.networks.inherited_entries import Inherited
from lucos.networks.lans import LanGuests, LeasesDue
from lucos.networks.location_conflicts import AnswerDue, Disputes
from lucos.networks.messages import (
    NETWORKS,
    Attached,
    Compare,
    Departed,
    Described,
    MigratedAway,
    Prepare,
    Prepared,
    SampleAgain,
    TakePart,
    TakingPart,
    Unprepare,
)
from lucos.networks.rendezvous import Rendezvous
from lucos.networks.spanning import SITE_NETWORKS, ForeignNetworks, HostReport, LocalNetworks
from lucos.networks.vm_hosts import VmHosts
from lucos.networks.vm_locations import VmLocations
from lucos.overlay.members import Member
from lucos.overlay.messages import MEMBERSHIP, MembersChanged, Watch

COMPARE_S, VISIT_S = 10.0, 30.0
# A new agent reports more often, at intervals that grow by this step: peers miss its queries during a rolling
# restart.
EARLY_S = 3.0
# With more other hosts than this, each is asked less often.
MANY_OTHERS = 64
# A host that has not named a network for this many rounds has no VMs of it.
QUIET_ROUNDS = 2.5
# A new agent changes nothing for this long, so that the others can first tell it where VMs are.
LISTEN_S = 1.5
# Extra time if the agent must first find those hosts through a rendezvous host.
FIND_S = 3.0
# VMs keep running when their agent dies. Forward to them this long, unless another host reports them.
AWAY_S = 900.0
ARRANGE_TIMEOUT_S = 15.0
SAMPLE_TIMEOUT_S = 10.0
RETRY_S = 3.0

_GONE = ("left", "stopped", "crashed", "suspended")


class CompareDue(Reminder, frozen=True):
    """Check with the other hosts where VMs are."""


class ArrangeDue(Reminder, frozen=True):
    """Set up the devices: at the start, or after a failure."""


class AbsenceExpired(Reminder, frozen=True):
    """Forget the VMs of `node`, if it has been unreachable ever since `since_s`."""

    node: str
    since_s: float


def _link(spec: VmSpec | None) -> Interface | None:
    """A VM's interface as hosts exchange it, without the host names that only the guest needs."""
    return replace(spec.interface, hosts=()) if spec and spec.interface else None


def _neighbour(link: Interface, host: str) -> Neighbour:
    return Neighbour(link.card_mac, tuple(a.partition("/")[0] for a in link.addresses), host)


class Networks(Actor):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._calls = Calls(world)
        self._me: Member | None = None
        self._view: dict[str, str] = {}  # host -> address, for present hosts in the view
        self._members: tuple[Member, ...] = ()  # the view
        self._met: dict[str, str] = {}  # host -> address, for hosts that share a network with this one
        self._whole = True
        self._hosts: dict[str, str] = {}  # host -> address, for both of the above
        self._away: dict[str, tuple[str, float]] = {}  # recently absent host -> address, and since when
        self._addresses: tuple[str, ...] = ()  # of present and recently absent hosts
        self._here: dict[str, Interface] = {}  # by VM
        self._guests: dict[int, dict[str, tuple[str, str]]] = {}  # `Segment.guests`, by network
        self._incoming: dict[str, Interface] = {}
        self._expected: dict[str, Prepare] = {}  # by VM
        self._unprepared: set[str] = set()  # expected VMs, until a reading shows whether they have arrived
        self._locations = VmLocations()
        self._inherited = Inherited(self._locations)
        self._rendezvous = Rendezvous(world, self._calls, self._locations)
        self._disputes = Disputes(world, self._locations)
        self._host_addresses = HostAddresses(world, self._calls, self._locations, self._announce)
        self._lans = LanGuests(world, self._calls, self._arrange)
        self._neighbours: dict[int, tuple[Neighbour, ...]] = {}  # a cache
        self._passing: dict[int, tuple[Passing, ...]] = {}  # a cache
        self._local: list[Segment] | None = None  # a cache
        self._arranged: Arrange | None = None
        self._arranging = False
        self._listening = True
        self._finding = False
        self._waiting: list[tuple[int, str]] = []
        self._changes = 0
        self._visit_s = VISIT_S
        self._comparing = False
        self._joined: set[int] = set()
        self._ingress: set[int] = set()  # the joined networks without local or expected VMs
        self._vm_hosts = VmHosts()
        self._foreign = ForeignNetworks()
        self._federated = False
        self._reported: LocalNetworks | None = None
        world.send(HYPERVISOR, Subscribe())
        world.send(MEMBERSHIP, Watch())
        perform(self._inherited.keep(self._calls, AWAY_S, self._rearrange, then=self._sample))

    def receive(self, message: Message, sender: str) -> None:
        if self._calls.settle(message):
            return
        match message:
            case DomainChanged():
                self._domain_changed(message)
            case Departed(vm=vm):
                self._attach({name: link for name, link in self._here.items() if name != vm})
            case ForeignNetworks() if node_of(sender) == self.world.node:
                self._foreign_changed(message)
            case MembersChanged():
                self._members_changed(message)
            case TakePart():
                self._rendezvous.welcome(message)
            case TakingPart(network=network) if network in self._joined:
                wrong = self._rendezvous.introduced(message, self._me)
                if any(self._met.get(member.node) != member.address for member in message.members):
                    self._met = self._rendezvous.addresses()
                    self._hosts_changed()
                self._compare(wrong, {network})
            case Described(spec=spec):
                self._lans.described(spec)
                if spec.id in self._here and (link := _link(spec)):
                    self._attach({**self._here, spec.id: link})
            case Prepare(call_id=call_id, vm=vm):
                self._expected[vm] = message
                self._unprepared.discard(vm)
                self._waiting.append((call_id, sender))
                self._follow()
            case Unprepare(vm=vm):
                self._unprepare(self._expected.keys() & {vm} if vm else {*self._expected})
            case Attached(network=network, interfaces=interfaces, silent=silent):
                # Ignore reports from hosts that are not known to be present.
                if network in self._joined and node_of(sender) in self._hosts:
                    self._note_report(node_of(sender), network, interfaces, silent)
                    self._disputes.heard(node_of(sender), network)
                    if self._host_addresses.may_change(network):
                        self._recheck_addresses()
                    self._arrange()
            case Compare():
                self._correct(message, sender)
            case FindDrops() | MigratedAway() | AnnounceStations():
                self._lans.relay(message, sender)
            case LeasesDue():
                self._lans.receive(message, _GONE)
            case CompareDue():
                self._comparing = False
                self._met = self._rendezvous.addresses()
                self._hosts_changed()
                self._forget_ingress_hosts()
                self._follow(compare=True)
                self._disputes.ask_earlier(sorted(self._joined), self._hosts)
            case AnswerDue():
                self._disputes.decide(message)
                self._rearrange()
            case ArrangeDue() if self._listening and self._here and not (self._whole or self._finding):
                self._finding = True
                self.world.after(FIND_S, message)
            case ArrangeDue():
                self._listening = False
                self._recheck_addresses()
                self._arrange()
            case SampleAgain():
                self._sample()
            case AbsenceExpired(node=node, since_s=since_s):
                if node in self._away and self._away[node][1] == since_s:
                    del self._away[node]
                    self._addresses = self._all_addresses()
                    self._locations.forget({node})
                    self._rearrange()
            case _:
                self._host_addresses.receive(message, sender)

    # --- the VMs of this host ---------------------------------------------------------------------------

    def _unprepare(self, vms: set[str]) -> None:
        """The end of an action may overtake the event of its VM's arrival, so the hypervisor decides."""
        reading = bool(self._unprepared)
        for vm in vms:
            expected = self._expected[vm]
            if (vm in self._here or not expected.interface) and self._lans.has(vm, expected.lans):
                del self._expected[vm]
            else:
                self._unprepared.add(vm)
                self._changes += 1
        if self._unprepared and not reading:
            self._sample()

    def _sample(self) -> None:
        """Read the local VMs. Repeat if one changed meanwhile, as the reading may have missed that."""
        changes = self._changes

        def sampled(answer: Sampled | None) -> None:
            if answer is None or answer.error:
                self.world.after(RETRY_S, SampleAgain())
            elif self._changes != changes:
                self._sample()
            else:
                while self._unprepared:
                    self._expected.pop(self._unprepared.pop(), None)
                linked = [(vm, link) for vm in answer.vms if (link := _link(vm.spec))]
                self._incoming = {vm.spec.id: link for vm, link in linked if vm.incoming}
                here = {
                    vm.spec.id: link
                    for vm, link in linked
                    if not vm.incoming and vm.state is not VmState.SLEEPING
                }
                self._lans.sampled(vm for vm in answer.vms if vm.state is not VmState.SLEEPING)
                if here and self._listening:
                    self._visit_s = 0.0
                self._attach(here)
                if self._listening:
                    self.world.after(LISTEN_S, ArrangeDue())

        self._calls.ask(HYPERVISOR, Sample, SAMPLE_TIMEOUT_S, sampled)

    def _domain_changed(self, message: DomainChanged) -> None:
        self._changes += 1
        self._lans.receive(message, _GONE)
        vm, change = message.vm, message.change
        interface = _link(message.spec) or self._here.get(vm)
        if change == "connection-restored":
            self._sample()
        elif interface is None:
            return
        elif change == "incoming":
            self._incoming[vm] = interface
            self._local = None
            if self._federated:
                self._follow()
        elif change == "migration-failed":
            self._incoming.pop(vm, None)
            self._follow()
        elif change in _GONE:
            self._incoming.pop(vm, None)
            self._attach({name: link for name, link in self._here.items() if name != vm})
        else:
            self._incoming.pop(vm, None)
            self._attach({**self._here, vm: interface})

    def _attach(self, here: dict[str, Interface]) -> None:
        """Set the local VMs, and announce the networks in which they changed."""
        before, self._here = self._here, here
        self._guests = {}
        for vm, guest in here.items():
            if guest.addresses:
                entry = guest.addresses[0], host_name(vm.partition(".")[2])
                self._guests.setdefault(guest.network, {})[guest.card_mac] = entry
        self._announce({interface.network for _, interface in before.items() ^ here.items()})
        self._recheck_addresses()

    def _recheck_addresses(self) -> None:
        """Recheck this host's own addresses after VMs arrived or left, here or elsewhere."""
        if not self._listening:
            self._host_addresses.poll({interface.mac for interface in self._here.values()})

    def _announce(self, changed: set[int]) -> None:
        """Send the local VMs of these networks to the other hosts, then update the joined networks."""
        self._passing.clear()
        hosted = (self._joined - self._ingress).union(self._present())  # until now, or from now on
        for network in sorted(changed):
            here = self._attached(network)
            self._note_report(self.world.node, network, here.interfaces, here.silent)
            nodes = self._others() if self._whole else self._rendezvous.met(network)
            if self._whole and network not in hosted:
                nodes = sorted(self._with_vms(network).intersection(nodes))
            for node in nodes:
                self.world.send(address(node, NETWORKS), here)
        self._follow(changed)

    def _attached(self, network: int) -> Attached:
        links = (link for link in self._here.values() if link.network == network)
        here = [replace(link, allow=None) if link.allow else link for link in links]
        here += [self._host_addresses.links[network]] if network in self._host_addresses.links else []
        return Attached(network, tuple(here), self._host_addresses.silent(network))

    # --- the others ---------------------------------------------------------------------------------------

    def _note_report(
        self, node: str, network: int, interfaces: tuple[Interface, ...], silent: tuple[str, ...]
    ) -> None:
        inherited = self._inherited.replace(network, self._hosts.get(node, ""), interfaces)
        if self._locations.note_report(node, network, interfaces, silent) or inherited:
            self._neighbours.pop(network, None)
            self._passing.pop(network, None)

    def _correct(self, belief: Compare, sender: str) -> None:
        """Report the networks in which the sender's view of this host is wrong."""
        if self._whole:
            self._vm_hosts.heard(node_of(sender), belief.known.keys() - belief.ingress, self.world.now_s())
            self._vm_hosts.prune(self._quiet_since_s(), self.world.now_s())
        own = {network: [link.mac] for network, link in self._host_addresses.links.items()}
        for link in self._here.values():
            own.setdefault(link.network, []).append(link.mac)
        for network, macs in belief.known.items():
            if not (macs or network in own):
                continue
            if self._whole and not macs and network in self._ingress and network in belief.ingress:
                continue
            believed = macs, belief.silent.get(network, ())
            if believed != (tuple(sorted(own.get(network, ()))), self._host_addresses.silent(network)):
                self.world.send(sender, self._attached(network))

    def _round_s(self) -> float:
        return COMPARE_S * max(1.0, (len(self._hosts) - 1) / MANY_OTHERS)

    def _quiet_since_s(self) -> float:
        return self.world.now_s() - QUIET_ROUNDS * self._round_s()

    def _with_vms(self, network: int) -> set[str]:
        """The hosts that may have or expect VMs of the network."""
        if not self._whole:
            return self._locations.with_vms(network).union(self._rendezvous.met(network))
        return self._locations.with_vms(network) | self._vm_hosts.of(network, self._quiet_since_s())

    def _forget_ingress_hosts(self) -> None:
        """Drop the entries of other ingress hosts, which no report would update."""
        for network in sorted(self._ingress):
            needed = {self.world.node, *self._with_vms(network)}
            for node in sorted(self._locations.by_host(network).keys() - needed):
                self._note_report(node, network, (), ())

    def partners(self) -> list[Member]:
        """The hosts that share a network with this one, if views do not hold all hosts."""
        return self._rendezvous.members()

    def _rearrange(self) -> None:
        self._neighbours.clear()
        self._passing.clear()
        self._arrange()

    def _others(self) -> list[str]:
        return [node for node in self._hosts if node != self.world.node]

    def _members_changed(self, message: MembersChanged) -> None:
        was_whole, self._whole = self._whole, message.whole
        was_cut_off = len(self._view) == 1
        self._view = {member.node: member.address for member in message.members if member.present}
        self._me = next((m for m in message.members if m.node == self.world.node and m.present), None)
        self._members = message.members
        self._hosts_changed()
        if self._host_addresses.links and not message.changed:  # other VMs may be the nearest now
            self._passing.clear()
            self._arrange()
        if was_whole or was_cut_off:
            self._visit(self._joined, news=True)

    def _visit(self, networks: set[int], *, news: bool) -> None:
        """Report to the rendezvous hosts of these networks, unless the view holds all hosts."""
        if self._me and networks and not self._whole:
            self._rendezvous.visit(sorted(networks), self._me, news=news)

    def _hosts_changed(self) -> None:
        before, self._hosts = self._hosts, self._met | self._view
        changed = sorted({node for node, _ in before.items() ^ self._hosts.items()})
        if not changed:
            return
        now_s, known = self.world.now_s(), True
        self._passing.clear()
        for node in changed:
            if node not in self._hosts:
                self._away[node] = before[node], now_s
                self.world.after(AWAY_S, AbsenceExpired(node, now_s))
                continue
            if self._whole:
                self._vm_hosts.met(node, now_s)
            was = self._away.pop(node)[0] if node in self._away else before.get(node)
            known &= was == self._hosts[node]
            if was not in (None, self._hosts[node]):
                self._neighbours.clear()
        if not known:
            self._addresses = self._all_addresses()
        if self._whole:
            self._compare([node for node in self._others() if node not in before], self._joined)
        if self._host_addresses.links or not known:
            self._arrange()

    def _compare(self, nodes: list[str], networks: set[int]) -> None:
        """Ask `nodes` to correct what this host believes about their VMs."""
        only = {network: self._with_vms(network) for network in networks & self._ingress} if nodes else {}
        ordered = sorted(networks)
        inherited = {(entry.host, network) for network in ordered for entry in self._inherited.of(network)}
        for node in nodes if networks else ():
            asked = [n for n in ordered if n not in only or node in only[n]] if only else ordered
            if not (known := {network: self._locations.macs(node, network) for network in asked}):
                continue
            for network in known if inherited else ():
                if (self._hosts.get(node), network) in inherited:
                    known[network] = ("",)  # never right, so the host answers also if it has no VM left
            silent = {
                network: reported for network in known if (reported := self._locations.silent(node, network))
            }
            ingress = tuple(network for network in known if network in only) if only else ()
            self.world.send(address(node, NETWORKS), Compare(known, silent, ingress))

    # --- other cells --------------------------------------------------------------------------------------

    def _foreign_changed(self, foreign: ForeignNetworks) -> None:
        still_none = self._federated and foreign == self._foreign == ForeignNetworks()
        self._foreign, self._federated, self._reported = foreign, True, None
        if still_none and not self._listening:
            self._report()
            return
        self._inherited.exclude(foreign.hosts)
        for number, network in foreign.networks.items():
            # An unreachable host cannot withdraw its report of a VM that has left this cell.
            gone = [nic.link for mac, nic in network.nics.items() if mac in network.elsewhere]
            self._inherited.replace(number, "", gone)
            self._locations.withdraw(number, {link.mac for link in gone}, self._away)
        self._host_addresses.span(foreign)
        self._neighbours.clear()
        self._recheck_addresses()
        self._rearrange()

    def _report(self) -> None:
        present, reports = self._present(), {}
        for network in sorted(self._joined & self._foreign.networks.keys()):
            here = self._attached(network)
            running = {link.mac for link in here.interfaces if not link.of_host}
            expected = present.get(network, {}).keys() - running
            own = tuple(link.mac for link in here.interfaces if link.of_host)
            reports[network] = HostReport(tuple(sorted(running)), tuple(sorted(expected)), own, here.silent)
        ves = dict.fromkeys(sorted(self._joined), "")
        ves |= self._host_addresses.ves() | self._host_addresses.visited()
        ves |= {link.network: vm.partition(".")[0] for vm, link in (self._incoming | self._here).items()}
        local = LocalNetworks(ves, reports, frozenset(filter(self._is_contested, reports)))
        if local != self._reported:
            self._reported = local
            self.world.send(SITE_NETWORKS, local)

    def _is_contested(self, network: int) -> bool:
        stale = {link.card_mac for node, link in self._locations.places(network) if node in self._away}
        stale.update(entry.mac for entry in self._inherited.of(network))
        return any(nic.link.card_mac in stale for nic in self._foreign.nics(network).values())

    def _foreign_neighbours(self, network: int) -> Iterator[Neighbour]:
        inherited = {entry.mac for entry in self._inherited.of(network)}
        for mac, nic in self._foreign.nics(network).items():
            if not self._locations.hosts(network, mac) and nic.link.card_mac not in inherited:
                yield _neighbour(nic.link, nic.host)

    # --- what this host needs -----------------------------------------------------------------------------

    def _present(self) -> dict[int, dict[str, Interface]]:
        """The links of local and expected VMs, by network and MAC address. Rules precede a VM's arrival."""
        found: dict[int, dict[str, Interface]] = {}
        expected = (each.interface for each in self._expected.values() if each.interface)
        for link in (*expected, *self._incoming.values(), *self._here.values()):
            found.setdefault(link.network, {})[link.mac] = link
        return found

    def _follow(self, changed: Collection[int] = (), *, compare: bool = False) -> None:
        """Join the networks of the local and expected VMs, and leave all others.

        `changed` are the networks in which VMs arrived or left.
        """
        self._local = None
        hosted = self._present().keys()
        before = self._joined - (self._ingress & hosted)  # an ingress host that gets a VM joins again
        self._joined = {*self._host_addresses.links, *hosted}
        self._ingress = self._joined - hosted
        self._locations.keep(self._joined)
        for network in self._neighbours.keys() - self._joined:
            del self._neighbours[network]
            self._passing.pop(network, None)
        self._rendezvous.keep(self._joined, self._ingress)
        due = self._joined if compare else self._joined - before
        if self._whole:
            self._compare(self._others(), due)
        else:
            self._visit(due.union(changed), news=not compare)
        if self._joined and not self._comparing:
            self._comparing = True
            self._visit_s = min(self._visit_s + EARLY_S, VISIT_S)
            self.world.after(self._round_s() if self._whole else self._visit_s, CompareDue())
        self._arrange()

    def _all_addresses(self) -> tuple[str, ...]:
        """The addresses of all hosts that may have VMs."""
        return tuple(sorted([*self._hosts.values(), *(address for address, _ in self._away.values())]))

    def _address_of(self, node: str) -> str:
        return self._hosts[node] if node in self._hosts else self._away[node][0]

    def _segments(self) -> tuple[Segment, ...]:
        if self._local is None:
            self._local = list(self._local_segments())
        return tuple(
            replace(
                local,
                neighbours=self._neighbours_in(local.network),
                hosts=self._hosts_in(local.network) if local.allow else (),
            )
            for local in self._local
        )

    def _local_segments(self) -> Iterator[Segment]:
        """The network segments with local VMs only, without entries for other hosts."""
        present = self._present()
        some = {network: next(iter(links.values())) for network, links in present.items()}
        for network, link in sorted((self._host_addresses.links | some).items()):
            mine = self._host_addresses.links.get(network)
            host, host6, *_ = (*(mine.addresses if mine else ()), "", "")
            links = present.get(network, {}).values()
            allow = {link.card_mac: link.allow for link in links if link.allow is not None}
            own = {link.card_mac: link.addresses for link in links}
            guests = self._guests.get(network, {})
            yield Segment(network, link.mtu, link.gateway, (), host, guests, allow, (), own, host6)

    def _neighbours_in(self, network: int) -> tuple[Neighbour, ...]:
        if network not in self._neighbours:
            places = self._locations.places(network)
            self._neighbours[network] = (
                *(_neighbour(vm, self._address_of(node)) for node, vm in places if node != self.world.node),
                *self._inherited.of(network),
                *self._foreign_neighbours(network),
            )
        return self._neighbours[network]

    def _hosts_in(self, network: int) -> tuple[str, ...]:
        links = [link for _, link in self._locations.places(network)]
        links += [nic.link for nic in self._foreign.nics(network).values()]
        return tuple(sorted({link.mac for link in links if link.of_host}))

    def _uplinks(self) -> dict[str, int]:
        """The network of each VE whose VMs reach the outside through this host."""
        return {vm.partition(".")[0]: link.network for vm, link in self._here.items() if link.gateway}

    def _passes(self) -> tuple[Passing, ...]:
        leaving = self._uplinks()
        if unknown := self._host_addresses.links.keys() - self._passing.keys():
            present = {m.node: m for m in (*self.partners(), *self._members) if m.node in self._hosts}
            for network in sorted(unknown):
                self._passing[network] = self._host_addresses.passing(network, present, leaving)
        return tuple(passing for network in sorted(self._passing) for passing in self._passing[network])

    def _arrange(self) -> None:
        """Send the wanted state to the Links port, one request at a time. Then answer waiting callers."""
        me = self._hosts.get(self.world.node)
        if self._federated and not self._listening:
            self._report()
        if self._listening or self._arranging or me is None:
            return
        segments = self._segments()
        hosts = self._addresses if segments else ()
        if segments and (more := self._inherited.hosts()):
            hosts = tuple(sorted(more.union(hosts)))
        ves = {network: ve for ve, network in self._uplinks().items()} | self._host_addresses.ves()
        lans = self._lans.all(guest for each in self._expected.values() for guest in each.lans)
        rates = self._lans.rates()
        wanted = Arrange(0, me, segments, hosts, self._passes(), lans, rates, ves, self._foreign.hosts)
        if wanted == self._arranged:
            self._answer("")
            return

        def arranged(answer: Arranged | None) -> None:
            self._arranging = False
            error = answer.error if answer else f"no answer within {ARRANGE_TIMEOUT_S:g} s"
            if error:
                self._arranged = None
                self.world.emit(EventKind.NETWORK_FAILED, self.world.node, error)
                self._answer(error)
                self.world.after(RETRY_S, ArrangeDue())
            else:
                self._arranged = wanted
                self._arrange()

        self._arranging = True
        self._calls.ask(LINKS, lambda c: replace(wanted, call_id=c), ARRANGE_TIMEOUT_S, arranged)

    def _answer(self, error: str) -> None:
        waiting, self._waiting = self._waiting, []
        for call_id, sender in waiting:
            self.world.send(sender, Prepared(call_id, error))
        self._host_addresses.entered(error)
