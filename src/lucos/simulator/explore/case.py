"""A model-checking case: its hosts, its possible faults and its invariants."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Any, NamedTuple

from lucos.actors import Message
from lucos.simulator.explore.node import Emitted, ExploredNode, Letter, Sent


class Bounds(NamedTuple):
    """The fault budget of one execution. Without faults, messages arrive before the next timer fires.

    `crashes` and `returns` count agent crashes and restarts; other crashed agents restart at the end.
    `losses` counts lost messages between hosts. `overtakes` is how often time may advance while messages are
    in flight. `waits` is the same while only messages with unbounded delay are in flight (`Slow`, failure
    notices, external requests). `passes` is how often time may advance at all.
    """

    crashes: int = 0
    returns: int = 0
    losses: int = 0
    overtakes: int = 0
    waits: int = 0
    passes: int = 1_000_000


class Told(NamedTuple):
    """The effects of one step, for invariants that compare the states before and after.

    `facts` describe the host that took the step, and `world` all hosts after the step.
    """

    node: str
    facts: Any
    facts_before: Any
    sent: tuple[Sent, ...]
    emitted: tuple[Emitted, ...]
    world: tuple[Any, ...]


class Case:
    """A small system to model-check, defined by a subclass. `name` identifies it in replays.

    Messages of the types in `inert` have no effect, and are not sent. `ignored` (`Class.attribute`) and
    `memory_s` (how far back the past matters) define state equality. They must not hide anything that
    behaviour depends on. With `ends_at_rest`, a path ends at quiescence. Exploration starts when
    `rings_before` timers have fired and `ready` is true. The agents of `newcomers` first start later, as if
    restarted.
    """

    name = ""
    nodes: tuple[str, ...] = ()
    bounds = Bounds()
    inert: tuple[type[Message], ...] = ()
    ignored: tuple[str, ...] = ()
    newcomers: tuple[str, ...] = ()
    memory_s = 0.0
    ends_at_rest = True
    rings_before = 0

    def build(self, node: ExploredNode) -> None:
        """Spawn what outlives a crash of the agent, and name it in `node.hardware`."""

    def boot(self, node: ExploredNode) -> None:
        """Spawn the actors of the agent; again after each crash."""
        raise NotImplementedError

    def renumber(self, _node: ExploredNode) -> None:
        """After time advances, reset sequence numbers if no reply can still arrive."""

    def orders(self) -> Iterable[tuple[str, Letter]]:
        """External requests and their target hosts. Each may arrive at any time, in any order."""
        return ()

    def news(self, _node: str, _up: bool) -> Iterable[tuple[str, Letter]]:
        """The notices of a host's crash or restart, with their receivers. Ordered, with unbounded delay."""
        return ()

    def ready(self, _facts: tuple[Any, ...]) -> bool:
        """Whether the fault-free startup has reached the state where exploration starts."""
        return True

    # --- invariants ---------------------------------------------------------------------------------

    def facts(self, node: ExploredNode) -> Any:
        """The part of a host's state that the invariants read."""
        raise NotImplementedError

    def ledger(self) -> Hashable:
        """The initial value of the ledger: the history that invariants keep."""
        return ()

    def account(self, ledger: Any, _told: Told) -> tuple[Hashable, str]:
        """The ledger after a step, and the invariant that the step violated ("" for none)."""
        return ledger, ""

    def crashed(self, ledger: Any, _node: str, _facts: tuple[Any, ...]) -> Any:
        """The ledger after a crash of a node; `_facts` are those before it."""
        return ledger

    def broken(self, facts: tuple[Any, ...], ledger: Any) -> str:
        """The invariant violated in this state, or "" if all hold."""
        raise NotImplementedError

    def released(self, _facts: tuple[Any, ...]) -> bool:
        """Whether all activity has finished that must finish even if crashed hosts never restart."""
        return True

    def rested(self, facts: tuple[Any, ...]) -> bool:
        """Whether the system is quiescent.

        Without further faults, every state must reach `released`, and then, after crashed hosts restart,
        quiescence.
        """
        raise NotImplementedError
