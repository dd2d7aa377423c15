"""Invariants of VEs, checked against the true state of hosts, links and the registry.

These are liveness properties with deadlines, as a check may see a VE that is changing or just lost a host.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator
from typing import Any

from lucos.actors.links import Neighbour
from lucos.environments.records.ves import VES
from lucos.hypervisors.simulated.host import Domain
from lucos.model import VeState, VmState
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.outputs.metrics import spread_of
from lucos.simulator.workload.owners import Owners, Wish

CHECK_S = 10.0
LATE_S = 300.0
CUT_OFF_S = 60.0

Fail = Callable[[int, str], None]


class VeInvariants:
    """Checks all VEs every `CHECK_S`. `fail` gets the number of a violated invariant and a description.

    6. Each VE reaches the state that its owner requested, within `LATE_S` of the request or of a failure.
    7. Each running VM reaches all other VMs of its VE, within `CUT_OFF_S`.
    """

    def __init__(self, cluster: SimulatedCluster, owners: Owners, fail: Fail) -> None:
        self._cluster = cluster
        self._owners = owners
        self._fail = fail
        self._wishes: dict[str, Wish] = {}
        self._vms: dict[str, dict[str, None]] = {}  # by VE, all that it ever had
        self._since_s: dict[tuple[int, str], float] = {}  # by invariant and VE
        self._reached: dict[str, object] = {}  # by VE, the state when invariant 7 last held
        self._took_s = {6: array("d"), 7: array("d")}
        cluster.simulation.schedule(CHECK_S, self._poll)

    def summary(self) -> dict[str, Any]:
        """Statistics of how long VEs differed from their requested state, and VMs were unreachable."""
        return {"not_as_asked": spread_of(self._took_s[6]), "not_reached": spread_of(self._took_s[7])}

    def _poll(self) -> None:
        self._cluster.simulation.schedule(CHECK_S, self._poll)
        for name, wish in self._owners.wishes.items():
            if self._wishes.get(name) is not wish:
                self._wishes[name] = wish
                self._vms.setdefault(name, {}).update(dict.fromkeys(vm.id for vm in wish.ve.vms))
                self._since_s.pop((6, name), None)
            places = self._places(wish)
            self._note(6, name, LATE_S, self._missing(wish, places))
            self._note(7, name, CUT_OFF_S, self._unreached(name, places))

    def _note(self, invariant: int, name: str, patience_s: float, wrong: Iterator[str]) -> None:
        now_s, first = self._cluster.simulation.now_s, next(wrong, None)
        if first is None:
            if (since_s := self._since_s.pop((invariant, name), None)) is not None:
                self._took_s[invariant].append(now_s - since_s)
            return
        lasts_s = now_s - self._since_s.setdefault((invariant, name), now_s)
        if lasts_s > patience_s:
            self._fail(invariant, f"{name} for {lasts_s:.0f} s: {first}")

    def _places(self, wish: Wish) -> dict[str, Domain]:
        """The VMs that run."""
        lives = ((vm, life) for vm in self._vms[wish.ve.name] for life in self._cluster.fleet.lives(vm))
        return {vm: life for vm, life in lives if life.state is VmState.RUNNING}

    def _missing(self, wish: Wish, places: dict[str, Domain]) -> Iterator[str]:
        """Why a VE is not what its owner wants."""
        record = self._owners.cell_of[wish.ve.name].registry.records.get(VES.key(wish.ve.name))
        wanted = {vm.id for vm in wish.ve.vms} if wish.state is VeState.RUNNING else set()
        for vm in sorted(wanted ^ places.keys()):
            yield f"{vm} runs on {places[vm].host.name}" if vm in places else f"{vm} does not run"
        if (record is None) is not (wish.state is VeState.TERMINATED):
            yield f"it is {'not ' if record is None else ''}on record"

    def _neighbours(self, life: Domain) -> tuple[Neighbour, ...]:
        """The forwarding entries that a VM's host has for the VM's network."""
        link = life.spec.interface
        for segment in self._cluster.segments.get(life.host.name, ()):
            if link and segment.network == link.network:
                return segment.neighbours
        return ()

    def _unreached(self, name: str, places: dict[str, Domain]) -> Iterator[str]:
        """The first VM whose host does not know where another of their VE is."""
        things = [(life, life.spec, self._neighbours(life)) for life in places.values()]
        if things == self._reached.get(name):
            return
        links = {vm: life.spec.interface for vm, life in places.items()}
        for life, _, neighbours in things:
            host, known = life.host.name, {neighbour.mac: neighbour.host for neighbour in neighbours}
            for vm, link in links.items():
                if link is None or (there := places[vm].host.name) == host:
                    continue
                if known.get(link.mac) != there:
                    yield f"{host} takes {vm} to be on {known.get(link.mac, 'no host')}, not on {there}"
                    return
        self._reached[name] = things
