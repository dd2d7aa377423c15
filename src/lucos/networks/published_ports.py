"""Published ports on one host: which VMs get new connections, and health checks of the local VMs."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from ipaddress import IPv4Network

from lucos.actors import Calls, Reminder, World
from lucos.actors.links import Check, Checked, Passing
from lucos.actors.ports import LINKS
from lucos.model import mac_of
from lucos.networks.messages import Entrance, TakePorts
from lucos.networks.vm_locations import VmLocations

CHECK_S, CHECK_TIMEOUT_S = 2.0, 1.5
# A guest that is busy or migrating may miss one check.
MISSES_MAX = 2


class CheckDue(Reminder, frozen=True):
    pass


def passing_to(
    ports: TakePorts,
    network: int,
    whereabouts: VmLocations,
    present: Collection[str],
    leaving: Mapping[str, int],
) -> tuple[Passing, ...]:
    """The forwarding of the published ports in `network`: to healthy VMs on hosts that are `present`.

    If no VM is healthy, use all that run, as the checks may be at fault. VMs that may connect do so through
    their own host. `leaving` maps the VEs with an uplink on this host to their networks.
    """
    found = []
    for address, port, entrance in ports.entrances:
        if entrance.network != network:
            continue
        subnet = IPv4Network(entrance.subnet)
        good: list[str] = []
        others: list[str] = []
        for number in entrance.vms:
            mac = mac_of(network, number)
            for node in whereabouts.hosts(network, mac)[-1:]:
                silent = f"{mac} {entrance.at}" in whereabouts.silent(node, network)
                (others if silent or node not in present else good).append(f"{subnet[number]}:{entrance.at}")
        if good or others:
            who = entrance.callers
            ranges = who and tuple(caller for caller in who if not caller.startswith("ve:"))
            ves = (caller.removeprefix("ve:") for caller in who or () if caller.startswith("ve:"))
            networks = tuple(leaving[ve] for ve in ves if ve in leaving)
            found.append(Passing(port, tuple(good or others), address, ranges, networks))
    return tuple(found)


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
            (entrance.network, f"{mac} {entrance.at}"): partial(
                Check,
                network=entrance.network,
                address=str(IPv4Network(entrance.subnet)[number]),
                port=entrance.at,
                path=entrance.check,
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
