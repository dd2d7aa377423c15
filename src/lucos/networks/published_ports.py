"""Published ports on one host: which VMs get new connections, and health checks of the local VMs."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Mapping
from functools import partial
from ipaddress import IPv4Network, ip_network

from lucos.actors import Calls, Reminder, World
from lucos.actors.links import Check, Checked, Passing
from lucos.actors.ports import LINKS
from lucos.model import mac_of
from lucos.model.ve.network import TCP, UDP, port_name
from lucos.networks.messages import Entrance, TakePorts
from lucos.networks.spanning import ForeignNic
from lucos.networks.vm_locations import VmLocations
from lucos.overlay.members import Member
from lucos.overlay.vivaldi import distance_s

CHECK_S, CHECK_TIMEOUT_S = 2.0, 1.5
# A guest that is busy or migrating may miss one check.
MISSES_MAX = 2
# Round trips that differ by less than the larger of these count as equal.
MARGIN_S, MARGIN_PART = 0.005, 0.25
_FOREIGN = "/"  # stands for all hosts of other cells, as no host has this name


class CheckDue(Reminder, frozen=True):
    pass


class Targets:
    """Chooses the VMs that get the new connections of each published port."""

    def __init__(self, node: str, locations: VmLocations) -> None:
        self._node = node
        self._locations = locations
        self._nearest: dict[int, dict[Entrance, set[str]]] = {}  # the hosts last chosen, by network

    def passing(
        self,
        ports: TakePorts,
        network: int,
        present: Mapping[str, Member],
        leaving: Mapping[str, int],
        foreign: Mapping[str, ForeignNic],
    ) -> tuple[Passing, ...]:
        """The forwarding of the ports in `network`: to the nearest healthy VMs on hosts that are `present`.

        VMs that may connect do so through their own host. `leaving` maps the VEs with an uplink on this host
        to their networks. The VMs in `foreign` count as the farthest.
        """
        found: list[Passing] = []
        before, chosen = self._nearest.get(network, {}), {}
        for address, port, entrance in ports.entrances:
            if entrance.network != network or not (usable := self._usable(entrance, present, foreign)):
                continue
            hosts = {*usable.values()}
            if entrance.nearest:
                hosts = hosts - {_FOREIGN} or hosts
            if entrance.nearest and hosts <= present.keys() and self._node in present:
                others = [present[node] for node in hosts]
                hosts = chosen[entrance] = nearest(present[self._node], others, before.get(entrance, ()))
            near = [number for number, node in usable.items() if node in hosts]
            far = [number for number in usable if number not in near and entrance.protocol == UDP]
            who = entrance.callers
            ranges = who and tuple(caller for caller in who if not caller.startswith("ve:"))
            ves = (caller.removeprefix("ve:") for caller in who or () if caller.startswith("ve:"))
            networks = tuple(leaving[ve] for ve in ves if ve in leaving)
            # Rules name no IPv6 callers, so a port with rules is closed to all of them.
            for subnet in filter(None, (entrance.subnet, entrance.subnet6 if who is None else "")):
                to, farther = _places(subnet, near, entrance.at), _places(subnet, far, entrance.at)
                found.append(Passing(port, to, address, ranges, networks, entrance.protocol, farther))
        self._nearest[network] = chosen
        return tuple(found)

    def keep(self, networks: Collection[int]) -> None:
        self._nearest = {network: chosen for network, chosen in self._nearest.items() if network in networks}

    def _usable(
        self, entrance: Entrance, present: Collection[str], foreign: Mapping[str, ForeignNic]
    ) -> dict[int, str]:
        """The host of each healthy VM, by number. If there is none, of all: the checks may be at fault."""
        good: dict[int, str] = {}
        others: dict[int, str] = {}
        for number in entrance.vms:
            mac = mac_of(entrance.network, number)
            if not (nodes := self._locations.hosts(entrance.network, mac)) and (nic := foreign.get(mac)):
                (good if nic.up and _vm_port(mac, entrance) not in nic.silent else others)[number] = _FOREIGN
            for node in nodes[-1:]:
                silent = _vm_port(mac, entrance) in self._locations.silent(node, entrance.network)
                (others if silent or node not in present else good)[number] = node
        return good or others


def nearest(me: Member, hosts: Collection[Member], before: Container[str] = ()) -> set[str]:
    """The hosts of this host's site, or else those that are about as near as the nearest.

    Estimates waver. So the hosts that were chosen `before` have twice the margin.
    """
    if own_site := {host.node for host in hosts if me.site and host.site == me.site}:
        return own_site
    rtts_s = {
        host.node: 0.0 if host.node == me.node else distance_s(me.coordinate, host.coordinate)
        for host in hosts
        if me.coordinate and host.coordinate
    }
    least_s = min(rtts_s.values(), default=0.0)
    margin_s = max(MARGIN_S, MARGIN_PART * least_s)
    far = {node for node, rtt_s in rtts_s.items() if rtt_s > least_s + margin_s * (1 + (node in before))}
    return {host.node for host in hosts} - far


def _places(subnet: str, numbers: Iterable[int], port: int) -> tuple[str, ...]:
    addresses = ip_network(subnet)
    return tuple(f"[{addresses[n]}]:{port}" if ":" in subnet else f"{addresses[n]}:{port}" for n in numbers)


def _vm_port(mac: str, entrance: Entrance) -> str:
    """A VM's port as `Attached.silent` names it."""
    return f"{mac} {port_name(entrance.at, entrance.protocol)}"


class Checks:
    """Checks whether the local VMs that share a published port with other VMs accept connections.

    `changed` gets the networks whose set of failing VMs changed. The owner calls `beat` on `CheckDue`.
    """

    def __init__(self, world: World, calls: Calls, changed: Callable[[set[int]], None]) -> None:
        self._world = world
        self._calls = calls
        self._changed = changed
        self._wanted: dict[tuple[int, str], Callable[[int], Check]] = {}  # by network, and `MAC PORT`
        self._misses: dict[tuple[int, str], int] = {}
        self._due = False

    def follow(self, ports: Iterable[Entrance], here: Collection[str]) -> None:
        """Check VMs whose MAC addresses are `here`."""
        self._wanted = {
            (entrance.network, _vm_port(mac, entrance)): partial(
                Check,
                network=entrance.network,
                address=str(IPv4Network(entrance.subnet)[number]),
                port=entrance.at,
                path="" if entrance.check == TCP else entrance.check,
                protocol=TCP if entrance.check else entrance.protocol,
            )
            for entrance in ports
            if len(entrance.vms) > 1
            for number in entrance.vms
            if (mac := mac_of(entrance.network, number)) in here
        }
        self._misses = {key: misses for key, misses in self._misses.items() if key in self._wanted}
        if self._wanted and not self._due:
            self._due = True
            self._world.after(CHECK_S, CheckDue())

    def silent(self, network: int) -> tuple[str, ...]:
        """The VMs that fail their checks, in the format of `Attached.silent`."""
        missing = (key for key, misses in self._misses.items() if misses >= MISSES_MAX)
        return tuple(sorted(vm for where, vm in missing if where == network))

    def beat(self) -> None:
        """Run all checks. Call this on `CheckDue`."""
        self._due = bool(self._wanted)
        if self._due:
            self._world.after(CHECK_S, CheckDue())
        questions = {f"{network} {vm}": (LINKS, ask) for (network, vm), ask in self._wanted.items()}
        self._calls.ask_all(questions, CHECK_TIMEOUT_S, self._checked)

    def _checked(self, answers: Mapping[str, Checked | None]) -> None:
        before = {network: self.silent(network) for network, _ in self._wanted}
        for network, vm in self._wanted:
            key = f"{network} {vm}"
            if key in answers:
                answer = answers[key]
                answered = answer is not None and answer.ok
                self._misses[network, vm] = 0 if answered else self._misses.get((network, vm), 0) + 1
        changed = {network for network, silent in before.items() if silent != self.silent(network)}
        if changed:
            self._changed(changed)
