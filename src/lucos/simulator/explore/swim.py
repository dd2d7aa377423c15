"""Exploring the production `Membership`: its failure detector, its refutations and the ring it gives."""

from __future__ import annotations

from typing import NamedTuple

from lucos.overlay import MEMBERSHIP, Member, Membership, MembershipSettings, Status
from lucos.simulator.explore.case import Bounds, Case, Told
from lucos.simulator.explore.node import ExploredNode

RANKS = {status: rank for rank, status in enumerate(Status)}
PORT = 7411
NEVER_S = float("inf")


class View(NamedTuple):
    """One entry of a host's membership view."""

    node: str
    incarnation: int
    status: Status


class SwimFacts(NamedTuple):
    name: str
    up: bool
    incarnation: int
    view: tuple[View, ...]


class SwimCase(Case):
    """Nodes that know each other when exploration begins, or with `joining` have all just started. Each has
    the first `seeds` others for seeds.
    """

    ends_at_rest = False
    # Latency estimates do not affect failure detection.
    ignored = (
        "Member.rtt_s",
        "Member.coordinate",
        "Vivaldi.coordinate",
        "Vivaldi._samples_s",
        "Membership._vivaldi",
    )

    def __init__(
        self,
        name: str,
        nodes: tuple[str, ...],
        *,
        bounds: Bounds,
        joining: bool = False,
        seeds: int = 2,
        settings: MembershipSettings | None = None,
    ) -> None:
        self.name = name
        self.nodes = nodes
        self.bounds = bounds
        self._joining = joining
        self._seeds = seeds
        self._settings = settings or MembershipSettings(exchange_s=NEVER_S, seed_s=NEVER_S, refresh_s=NEVER_S)
        self.memory_s = self._settings.suspicion_s + self._settings.period_s

    def boot(self, node: ExploredNode) -> None:
        me = Member(node.name, node.name, 7410, PORT)
        others = [name for name in self.nodes if name != node.name]
        seeds = tuple(f"{name}:{PORT}" for name in others[: self._seeds])
        node.spawn(MEMBERSHIP, lambda world: Membership(world, self._settings, me, seeds))

    def renumber(self, node: ExploredNode) -> None:
        actor = node.actors.get(MEMBERSHIP)
        if isinstance(actor, Membership) and not self.bounds.overtakes:
            prober, finder = actor._prober, actor._finder
            if not prober._probes and not prober._relays:
                prober._sequence = 0
            if not finder._open:
                finder._sequence = 0

    def ready(self, facts: tuple[SwimFacts, ...]) -> bool:
        return self._joining or self._agreed(facts)

    # --- invariants -----------------------------------------------------------------------------------

    def facts(self, node: ExploredNode) -> SwimFacts:
        actor = node.actors.get(MEMBERSHIP)
        if not isinstance(actor, Membership):
            return SwimFacts(node.name, False, 0, ())
        view = tuple(View(m.node, m.incarnation, m.status) for m in sorted_members(actor))
        return SwimFacts(node.name, True, actor.members[node.name].incarnation, view)

    def ledger(self) -> tuple[int, ...]:
        """The highest incarnation that each node ever had."""
        return tuple(0 for _ in self.nodes)

    def account(self, ledger: tuple[int, ...], effects: Told) -> tuple[tuple[int, ...], str]:
        after, before = effects.facts, effects.facts_before
        if not after.up:
            return ledger, ""
        index, invariant = self.nodes.index(effects.node), ""
        highest = ledger[index]
        if after.incarnation < highest or (not before.up and after.incarnation == highest):
            invariant = f"incarnations: {effects.node} has {after.incarnation} after {highest}"
        known = {v.node: v for v in before.view}
        for view in after.view:
            old = known.get(view.node)
            if old and (view.incarnation, RANKS[view.status]) < (old.incarnation, RANKS[old.status]):
                invariant = f"merging: {effects.node} falls back from {old} to {view}"
        return (*ledger[:index], max(highest, after.incarnation), *ledger[index + 1 :]), invariant

    def broken(self, facts: tuple[SwimFacts, ...], _ledger: tuple[int, ...]) -> str:
        up = {f.name: f.incarnation for f in facts if f.up}
        for f in facts:
            for view in f.view:
                if view.status is Status.DEAD and view.incarnation >= up.get(view.node, view.incarnation + 1):
                    return f"false death: {f.name} holds {view.node} for dead, which is up"
        return ""

    def released(self, facts: tuple[SwimFacts, ...]) -> bool:
        """Whether all crashes are detected: no running host considers a crashed host present."""
        return all(f.up or not present(other, f.name) for f in facts for other in facts if other.up)

    def _agreed(self, facts: tuple[SwimFacts, ...]) -> bool:
        return all(f.up for f in facts) and all(
            {v.node: v.status for v in f.view} == dict.fromkeys(self.nodes, Status.ALIVE) for f in facts
        )

    def rested(self, facts: tuple[SwimFacts, ...]) -> bool:
        """Whether all hosts are up, and each considers all hosts alive."""
        return self._agreed(facts)


def sorted_members(actor: Membership) -> list[Member]:
    return [actor.members[name] for name in sorted(actor.members)]


def present(facts: SwimFacts, node: str) -> bool:
    return any(v.node == node and v.status in (Status.ALIVE, Status.SUSPECT) for v in facts.view)
