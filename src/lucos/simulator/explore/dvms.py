"""Model-checks DVMS: the production trackers `Dvms` and `Host` on a few hosts, some of them draining.

A draining host is a violation that needs no measurement. `hardware` has the stubs: hypervisors, the
production solver with unbounded delay, and a membership that is notified of crashes.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import NamedTuple

from lucos.actors import address
from lucos.actors.ports import HYPERVISOR, SOLVER, Warm
from lucos.model import Resources, VmSpec
from lucos.model.events import EventKind
from lucos.overlay import MEMBERSHIP
from lucos.resources.host.actor import Host
from lucos.resources.host.settings import HostSettings
from lucos.resources.messages import HOST, SCHEDULER, RemindMe, SetDraining
from lucos.resources.schedulers.dvms import Dvms, DvmsSettings
from lucos.resources.schedulers.dvms.messages import HandOver
from lucos.simulator.explore.case import Bounds, Case, Told
from lucos.simulator.explore.hardware import Hypervisor, News, Solver
from lucos.simulator.explore.hardware import Told as ToldMembership
from lucos.simulator.explore.node import ExploredNode, Letter

VM_MIB = 1024


class Leads(NamedTuple):
    isp: str
    members: tuple[str, ...]
    executing: bool


class DvmsFacts(NamedTuple):
    """`granted` and `leads` are "" and None when free; `domains` are (vm, how it moves)."""

    name: str
    up: bool
    granted: str
    version: int
    leads: Leads | None
    domains: tuple[tuple[str, str], ...]


class MoveOrder(NamedTuple):
    """A migration that a DVMS partition ordered. `bound` are its hosts whose agents have not crashed."""

    vm: str
    partition: str
    source: str
    destination: str
    bound: tuple[str, ...]


class Ledger(NamedTuple):
    """History for the invariants. `forgot` pairs crashed hosts with the partitions that existed then."""

    moves: tuple[MoveOrder, ...] = ()
    absorbed: tuple[tuple[str, str], ...] = ()
    forgot: tuple[tuple[str, str], ...] = ()


class DvmsCase(Case):
    """A DVMS case. `rooms` is each host's capacity in VMs, `vms` its VM count. `drained` must be emptied.

    With `solvable` False there may be no solution: partitions must end, but violations need not.
    """

    inert = (Warm, RemindMe)

    def __init__(
        self,
        name: str,
        *,
        capacities: tuple[int, ...],
        vms: tuple[int, ...],
        drained: tuple[str, ...],
        bounds: Bounds | None = None,
        solvable: bool = True,
    ) -> None:
        self.name = name
        self.nodes = tuple(f"h{i + 1}" for i in range(len(capacities)))
        self.bounds = bounds or Bounds()
        self._capacities = dict(zip(self.nodes, capacities, strict=True))
        self._vms = {
            host: tuple(VmSpec(f"ve.{host}{'abcdef'[i]}", "ve", "mini", memory_mib=VM_MIB) for i in range(n))
            for host, n in zip(self.nodes, vms, strict=True)
        }
        self._drained = drained
        # Start after each host has sampled its VMs.
        self.rings_before = len(self.nodes)
        self._solvable = solvable
        # Times that are multiples of each other: else hosts drift into ever new phases, all alike.
        self._settings = DvmsSettings(lease_s=4.0, renew_s=2.0, action_timeout_s=8.0)
        self.ignored = (
            "Calls._next",
            "Grant.since_s",
            "Monitor._since_s",
            "Violation.since_s",
            "Inventory._traits",
        )

    def build(self, node: ExploredNode) -> None:
        node.hardware = (HYPERVISOR,)
        node.spawn(HYPERVISOR, lambda world: Hypervisor(world, self._vms[node.name]))

    def boot(self, node: ExploredNode) -> None:
        available = Resources(400.0, float(VM_MIB * self._capacities[node.name]))
        host = HostSettings(available, migration_address=node.name, period_s=2.0)
        node.spawn(SOLVER, Solver)
        node.spawn(MEMBERSHIP, lambda world: ToldMembership(world, self.nodes))
        node.spawn(HOST, lambda world: Host(world, host))
        node.spawn(SCHEDULER, lambda world: Dvms(world, self._settings))

    def orders(self) -> Iterable[tuple[str, Letter]]:
        for name in self._drained:
            yield name, Letter(HOST, address(name, "people"), SetDraining(0, True))

    def news(self, node: str, up: bool) -> Iterable[tuple[str, Letter]]:
        for other in self.nodes:
            if other != node:
                yield other, Letter(MEMBERSHIP, address(other, MEMBERSHIP), News(node, up))

    # --- invariants -----------------------------------------------------------------------------------

    def facts(self, node: ExploredNode) -> DvmsFacts:
        hypervisor, dvms = node.actors.get(HYPERVISOR), node.actors.get(SCHEDULER)
        assert isinstance(hypervisor, Hypervisor)
        domains = tuple((vm, domain.moving) for vm, domain in hypervisor.domains.items())
        if not isinstance(dvms, Dvms):
            return DvmsFacts(node.name, False, "", 0, None, domains)
        leading = dvms.leading
        leads = Leads(str(leading.isp), leading.members, leading.execution is not None) if leading else None
        granted = str(dvms.grant.isp) if dvms.grant else ""
        version = dvms.grant.version if dvms.grant else 0
        return DvmsFacts(node.name, True, granted, version, leads, domains)

    def ledger(self) -> Ledger:
        return Ledger()

    def account(self, ledger: Ledger, effects: Told) -> tuple[Hashable, str]:
        moves, absorbed, invariant = ledger.moves, ledger.absorbed, ""
        for event in effects.emitted:
            data = dict(event.data)
            if event.kind == EventKind.MIGRATION_START:
                if any(m.vm == event.subject and m.source in m.bound for m in moves):
                    invariant = f"invariant 2: {event.subject} is moved twice at once"
                ends = data["source"], data["destination"]
                bound = tuple(n for n in ends if (n, data["partition"]) not in ledger.forgot)
                moves = (*moves, MoveOrder(event.subject, data["partition"], *ends, bound))
            elif event.kind in (EventKind.MIGRATION_END, EventKind.MIGRATION_FAILED):
                moves = tuple(m for m in moves if (m.vm, m.source) != (event.subject, effects.node))
        for sent in effects.sent:
            if isinstance(sent.letter.message, HandOver):
                pair = str(sent.letter.message.to), str(sent.letter.message.isp)
                if pair[::-1] in absorbed:
                    invariant = f"invariant 2: {pair[0]} and {pair[1]} absorb each other"
                absorbed = tuple(sorted({*absorbed, pair}))
        invariant = invariant or self._regranted(effects, absorbed)
        return ledger._replace(moves=tuple(sorted(moves)), absorbed=absorbed), invariant

    def _regranted(self, effects: Told, absorbed: tuple[tuple[str, str], ...]) -> str:
        """Invariant 1: a grant ends or is handed over before the next, and its version only grows."""
        before, after = effects.facts_before, effects.facts
        if before.granted == after.granted:
            if after.granted and after.version < before.version:
                return f"invariant 1: {effects.node} goes back to version {after.version} of {after.granted}"
            return ""
        ended = any(e.subject == before.granted for e in effects.emitted)
        if before.granted and after.granted and not ended and (after.granted, before.granted) not in absorbed:
            return f"invariant 1: {effects.node} leaves {before.granted} for {after.granted}"
        return ""

    def crashed(self, ledger: Ledger, node: str, facts: tuple[DvmsFacts, ...]) -> Hashable:
        moves = (m._replace(bound=tuple(n for n in m.bound if n != node)) for m in ledger.moves)
        forgot = {(node, f.granted) for f in facts if f.granted}
        return ledger._replace(moves=tuple(sorted(moves)), forgot=tuple(sorted(forgot.union(ledger.forgot))))

    def broken(self, facts: tuple[DvmsFacts, ...], ledger: Ledger) -> str:
        return self._moves_broken(facts, ledger) or self._plans_broken(facts) or self._vms_broken(facts)

    def _moves_broken(self, facts: tuple[DvmsFacts, ...], ledger: Ledger) -> str:
        of = {f.name: f for f in facts}
        for move in ledger.moves:
            here = dict(of[move.destination].domains).get(move.vm) == ""
            for end in move.bound:
                done = end == move.destination and here
                if move.partition and not done and of[end].granted != move.partition:
                    held = f"granted to {of[end].granted}" if of[end].granted else "free"
                    way = f"{move.source} -> {move.destination}"
                    return f"invariant 1: {move.vm} moves {way} for {move.partition}, {end} is {held}"
        return ""

    def _plans_broken(self, facts: tuple[DvmsFacts, ...]) -> str:
        serves: dict[str, str] = {}
        granted = {f.name: f.granted for f in facts}
        for leader in facts:
            if leader.leads is None or not leader.leads.executing:
                continue
            for member in leader.leads.members:
                if granted[member] == leader.leads.isp:
                    if member in serves:
                        return f"invariant 1: {member} serves {serves[member]} and {leader.name}"
                    serves[member] = leader.name
        return ""

    def _vms_broken(self, facts: tuple[DvmsFacts, ...]) -> str:
        for vm in (spec.id for specs in self._vms.values() for spec in specs):
            where = [(f.name, how) for f in facts for name, how in f.domains if name == vm]
            if not where or [how for _, how in where].count("") > 1:
                return f"invariant 4: {vm} is {'nowhere' if not where else f'on {where}'}"
        return ""

    def released(self, facts: tuple[DvmsFacts, ...]) -> bool:
        """Invariant 3: no host is granted to a partition, and no VM migrates."""
        return not any(f.granted or any(how for _, how in f.domains) for f in facts)

    def rested(self, facts: tuple[DvmsFacts, ...]) -> bool:
        """Invariants 3 and 5: `released`, all hosts are up, and drained hosts are empty if possible."""
        left = self._solvable and any(f.domains for f in facts if f.name in self._drained)
        return self.released(facts) and all(f.up for f in facts) and not left
