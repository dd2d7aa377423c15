"""Exploring the ring of the production overlay, with views too small to hold all: its upkeep and its lookups.

On the ring i is followed by n, o and r: i and o do not know each other, and n does not know r.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from lucos.actors import Actor, Message, World, address
from lucos.model.events import EventKind
from lucos.overlay import MEMBERSHIP, LookedUp, Lookup, Membership, MembershipSettings, ring_position
from lucos.overlay.messages import SwimExchange
from lucos.overlay.ring import Ring
from lucos.simulator.explore.case import Bounds, Case, Told
from lucos.simulator.explore.node import ExploredNode, Letter
from lucos.simulator.explore.swim import NEVER_S, SwimCase, SwimFacts, present

NODES = ("i", "n", "o", "r")
ASKER = "asker"


class TinySettings(MembershipSettings, frozen=True):
    """A view that holds one neighbour on each side and the fingers, but no random sample."""

    def __post_init__(self) -> None:
        pass


TINY = TinySettings(
    suspicion_s=0.5,
    ring_successors=1,
    helpers=1,
    fanout=1,
    seed_s=NEVER_S,
    exchange_s=2.0,
    refresh_s=NEVER_S,
    view_max=2,
    successors=1,
    upkeep_max_s=2.0,
)


class Asker(Actor):
    """Forwards a lookup, and emits events for its start and result."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.waiting = False

    def receive(self, message: Message, _sender: str) -> None:
        match message:
            case Lookup():
                self.waiting = True
                self.world.emit(EventKind.LOOKUP_BEGIN, message.key, "is looked up")
                self.world.send(MEMBERSHIP, message)
            case LookedUp():
                self.waiting = False
                owner = message.holders[0].node if message.holders else ""
                self.world.emit(EventKind.LOOKUP_END, owner, "is the owner", hops=message.hops)
            case _:
                pass


class RingFacts(NamedTuple):
    """`waiting` says that a lookup is under way."""

    name: str
    up: bool
    swim: SwimFacts
    successors: tuple[str, ...]
    waiting: bool


class Ledger(NamedTuple):
    """`owners` are the hosts that have owned the key since the current lookup started."""

    incarnations: tuple[int, ...]
    owners: tuple[str, ...] = ()


class RingCase(Case):
    """Checks the invariants of `SwimCase` and of the ring.

    `newcomers` join during exploration. `asks` is a host and the key that it looks up at any time. Without
    `exchanges` of views, ring maintenance alone must repair the ring.
    """

    ends_at_rest = False

    def __init__(
        self,
        name: str,
        *,
        bounds: Bounds,
        newcomers: tuple[str, ...] = (),
        asks: tuple[str, str] = ("", ""),
        exchanges: bool = True,
    ) -> None:
        self.name, self.nodes, self.bounds = name, NODES, bounds
        # A newcomer needs one seed that lives.
        seeds = 2 if newcomers and bounds.crashes else 1
        self._swim = SwimCase(name, NODES, bounds=bounds, seeds=seeds, settings=TINY)
        self.ignored, self.memory_s = self._swim.ignored, self._swim.memory_s
        self.newcomers = newcomers
        self.inert = () if exchanges else (SwimExchange,)
        self._asker, self._key = asks

    def boot(self, node: ExploredNode) -> None:
        self._swim.boot(node)
        node.spawn(ASKER, Asker)

    def renumber(self, node: ExploredNode) -> None:
        self._swim.renumber(node)

    def orders(self) -> Iterable[tuple[str, Letter]]:
        if self._asker:
            yield self._asker, Letter(ASKER, address(self._asker, "people"), Lookup(1, self._key))

    def ready(self, facts: tuple[RingFacts, ...]) -> bool:
        return self.released(facts)

    # --- invariants -----------------------------------------------------------------------------------

    def facts(self, node: ExploredNode) -> RingFacts:
        actor, asker = node.actors.get(MEMBERSHIP), node.actors.get(ASKER)
        successors = tuple(actor.successors()) if isinstance(actor, Membership) else ()
        waiting = isinstance(asker, Asker) and asker.waiting
        return RingFacts(node.name, node.up, self._swim.facts(node), successors, waiting)

    def ledger(self) -> Ledger:
        return Ledger(self._swim.ledger())

    def account(self, ledger: Ledger, effects: Told) -> tuple[Ledger, str]:
        swim = effects._replace(facts=effects.facts.swim, facts_before=effects.facts_before.swim)
        incarnations, invariant = self._swim.account(ledger.incarnations, swim)
        ends = [event for event in effects.emitted if event.kind == EventKind.LOOKUP_END]
        owners: tuple[str, ...] = ()
        if ends or any(f.waiting for f in effects.world):
            owners = tuple(sorted({*ledger.owners, self._owner(effects.world)}))
        for event in ends:
            # A host that has met no peer yet returns an empty result with 0 hops.
            alone = not event.subject and dict(event.data)["hops"] == "0"
            if not alone and event.subject not in owners:
                invariant = (
                    f"lookups: {event.subject or 'nobody'} is named, the owner was {' or '.join(owners)}"
                )
            owners = ()
        return Ledger(incarnations, owners), invariant

    def _owner(self, world: tuple[RingFacts, ...]) -> str:
        """The first living node at or after the key; a newcomer from when a living neighbour knows it."""
        living = Ring(f.name for f in world if f.up)
        swim = {f.name: f.swim for f in world}
        for node in living.after(ring_position(self._key), len(living)):
            where = ring_position(node)
            neighbours = {*living.before(where, 1), *living.after(where + 1, 1)} - {node}
            if not neighbours or any(present(swim[n], node) for n in neighbours):
                return node
        return ""

    def broken(self, facts: tuple[RingFacts, ...], ledger: Ledger) -> str:
        return self._swim.broken(tuple(f.swim for f in facts), ledger.incarnations)

    def released(self, facts: tuple[RingFacts, ...]) -> bool:
        """No lookup is under way, and each living node is followed by the next living one."""
        living = Ring(f.name for f in facts if f.up)
        return not any(f.waiting for f in facts) and all(
            list(f.successors) == living.after(ring_position(f.name) + 1, TINY.successors)
            for f in facts
            if f.up
        )

    def rested(self, facts: tuple[RingFacts, ...]) -> bool:
        return all(f.up for f in facts) and self.released(facts)
