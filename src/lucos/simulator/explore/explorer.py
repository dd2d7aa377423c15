"""A model checker for production actors: every order of deliveries, timers, losses and crashes.

Time is global, and advances only when a timer fires. Timers fire in order of due time, and simultaneous
timers in every order. A message may arrive at any moment, even after later timers (`Bounds` says how often).
The search is breadth first, so a counterexample is a shortest one. Each new state is also run without faults
(messages first, then timers), and must reach quiescence.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable, Iterator
from typing import NamedTuple

from lucos.simulator.explore.case import Bounds, Case, Told
from lucos.simulator.explore.node import Emitted
from lucos.simulator.explore.steps import CRASH, FIRE, START, Mailed, Outcome, Steps

# Channels that may deliver messages in any order. All others are first in, first out.
UNORDERED = ("datagram", "slow", "orders")
# Channels with unbounded delay.
PATIENT = ("slow", "orders", "news")
LOSSY = ("datagram", "stream")
CALM_STEPS_MAX = 5000
OUTSIDE = -1

Lane = tuple[int, int, str]  # to, from, channel
Mail = tuple[tuple[Lane, tuple[int, ...]], ...]


class State(NamedTuple):
    """The state of the whole system, without the remaining fault budget."""

    nodes: tuple[int, ...]
    mail: Mail
    ledger: Hashable


class Move(NamedTuple):
    """A transition: deliver or lose message `what` of `lane`; or ring (timer), crash or start at `node`."""

    kind: str
    node: int
    lane: Lane = (0, 0, "")
    what: int = 0


class Finding(NamedTuple):
    """A counterexample: the violated invariant, and the path that leads to it.

    The first `explored` transitions come from the search. The rest are the fault-free continuation.
    """

    invariant: str
    path: tuple[Move, ...]
    explored: int


class Report(NamedTuple):
    """`complete` says that all states within the bounds were seen. `local` counts states of single nodes."""

    case: str
    states: int
    moves: int
    depth: int
    local: int
    complete: bool
    finding: Finding | None


class Explorer:
    """Explores `case`; results are remembered, so one explorer must not outlive a change of the actors."""

    def __init__(self, case: Case) -> None:
        self.case = case
        self.steps = Steps(case)
        self.states: list[State] = []  # by number
        self._numbers: dict[State, int] = {}
        self._taken: dict[tuple[int, Move], tuple[int, str]] = {}
        self._invariants: dict[tuple[object, ...], str] = {}
        self._quiescing: set[int] = set()
        self.initial = self._begin()

    def explore(self, states_max: int = 1_000_000) -> Report:
        """Search breadth first, until an invariant is violated or `states_max` states are found.

        A state is skipped if it was already visited with at least the same fault budget.
        """
        start = (self.initial, self.case.bounds)
        origin: dict[tuple[int, Bounds], tuple[tuple[int, Bounds], Move] | None] = {start: None}
        met: dict[int, list[Bounds]] = {self.initial: [self.case.bounds]}
        frontier, moves, depth = deque([(start, 0)]), 0, 0
        finding: Finding | None = None
        while frontier and finding is None and len(origin) < states_max:
            here, depth = frontier.popleft()
            if self.case.ends_at_rest and self._rested(here[0]):
                continue
            for move, bounds in self.moves(*here):
                moves += 1
                after, invariant = self.take(here[0], move)
                if not invariant and _covered(met.setdefault(after, []), bounds):
                    continue
                calm: list[Move] = []
                invariant = invariant or self._check_quiescence(after, calm)
                if invariant:
                    path = (*_path(origin, here), move)
                    finding = Finding(invariant, (*path, *calm), len(path))
                    break
                there = after, bounds
                origin[there] = here, move
                frontier.append((there, depth + 1))
        complete = not frontier and finding is None
        local = len(self.steps.facts)
        return Report(self.case.name, len(origin), moves, depth, local, complete, finding)

    # --- what can happen ----------------------------------------------------------------------------

    def moves(self, number: int, bounds: Bounds) -> Iterator[tuple[Move, Bounds]]:
        """The enabled transitions in a fixed order, each with the fault budget that remains after it."""
        state = self.states[number]
        for move in self._deliveries(state):
            yield move, bounds
            if bounds.losses and move.lane[2] in LOSSY:
                yield move._replace(kind="lose"), bounds._replace(losses=bounds.losses - 1)
        next_s = self._next_alarm_s(state)
        charged = bounds if next_s == 0 else _charged(bounds, state.mail)
        for i, node in enumerate(state.nodes):
            if charged is not None and next_s is not None and self.steps.alarm_s[node] == next_s:
                yield Move("ring", i), charged
            if not self.steps.up[node]:
                if bounds.returns:
                    yield Move("start", i), bounds._replace(returns=bounds.returns - 1)
            elif bounds.crashes:
                yield Move("crash", i), bounds._replace(crashes=bounds.crashes - 1)

    def _deliveries(self, state: State) -> Iterator[Move]:
        for lane, letters in state.mail:
            if lane[2] == "orders" and not self.steps.up[state.nodes[lane[0]]]:
                continue
            heads = dict.fromkeys(letters) if lane[2] in UNORDERED else letters[:1]
            for what in heads:
                yield Move("deliver", lane[0], lane, what)

    def _next_alarm_s(self, state: State) -> float | None:
        due = (self.steps.alarm_s[node] for node in state.nodes)
        return min((s for s in due if s is not None), default=None)

    # --- what comes of it ---------------------------------------------------------------------------

    def take(self, number: int, move: Move) -> tuple[int, str]:
        """The state after `move`, and the invariant that it violates ("" for none)."""
        taken = self._taken.get((number, move))
        if taken is None:
            after, invariant = self._take(self.states[number], move)
            taken = self._taken[number, move] = self._number(after), invariant
        return taken

    def _number(self, state: State) -> int:
        number = self._numbers.setdefault(state, len(self.states))
        if number == len(self.states):
            self.states.append(state)
        return number

    def _take(self, state: State, move: Move) -> tuple[State, str]:
        mail, ledger = dict(state.mail), state.ledger
        if move.kind in ("deliver", "lose"):
            _remove(mail, move.lane, move.what)
        if move.kind == "lose":
            return state._replace(mail=_sorted(mail)), ""
        nodes, outcome = self._step(state, move)
        before, nodes[move.node] = nodes[move.node], outcome.node
        name, facts = self.case.nodes[move.node], self.steps.facts
        if move.kind == "crash":
            ledger = self.case.crashed(ledger, name, self._facts(state))
        self._post(mail, nodes, move, outcome)
        world = tuple(facts[node] for node in nodes)
        effects = Told(name, facts[outcome.node], facts[before], outcome.sent, outcome.emitted, world)
        ledger, invariant = self.case.account(ledger, effects)
        after = State(tuple(nodes), _sorted(mail), ledger)
        return after, outcome.error or invariant or self._invariant(after)

    def _step(self, state: State, move: Move) -> tuple[list[int], Outcome]:
        """The hosts' states at the time of `move`, and the outcome at its host."""
        nodes = list(state.nodes)
        if move.kind == "ring":
            passed_s = self.steps.alarm_s[nodes[move.node]] or 0.0
            nodes = [self.steps.later(node, passed_s) for node in nodes]
        what = {"deliver": move.what, "ring": FIRE, "crash": CRASH, "start": START}[move.kind]
        return nodes, self.steps.take(nodes[move.node], what)

    def told(self, state: State, move: Move) -> tuple[Emitted, ...]:
        """The events that actors emit during `move`."""
        return () if move.kind == "lose" else self._step(state, move)[1].emitted

    def _invariant(self, state: State) -> str:
        key = (*(self.steps.facts_number[node] for node in state.nodes), state.ledger)
        invariant = self._invariants.get(key)
        if invariant is None:
            invariant = self._invariants[key] = self.case.broken(self._facts(state), state.ledger)
        return invariant

    def _post(
        self, mail: dict[Lane, tuple[int, ...]], nodes: list[int], move: Move, outcome: Outcome
    ) -> None:
        """Queue the step's messages and any crash or restart notices. Drop undeliverable messages."""
        if move.kind == "crash":
            stays = self.steps.hardware[outcome.node]
            for lane in [lane for lane in mail if lane[0] == move.node and lane[2] != "orders"]:
                _put(mail, lane, [n for n in mail[lane] if self.steps.letters[n].actor in stays])
        for mailed in outcome.mailed:
            self._add(mail, nodes, mailed, move.node)
        if move.kind in ("crash", "start"):
            for name, letter in self.case.news(self.case.nodes[move.node], move.kind == "start"):
                to = self.case.nodes.index(name)
                self._add(mail, nodes, Mailed(to, "news", self.steps.letter(letter)), OUTSIDE)

    def _add(self, mail: dict[Lane, tuple[int, ...]], nodes: list[int], mailed: Mailed, source: int) -> None:
        there, letter = nodes[mailed.to], self.steps.letters[mailed.letter]
        if isinstance(letter.message, self.case.inert):
            return
        if self.steps.up[there] or letter.actor in self.steps.hardware[there]:
            lane = (mailed.to, source, mailed.channel)
            letters = (*mail.get(lane, ()), mailed.letter)
            mail[lane] = tuple(sorted(letters)) if mailed.channel in UNORDERED else letters

    # --- fault-free runs ----------------------------------------------------------------------------

    def _begin(self) -> int:
        outcomes, mail = self.steps.begin(), dict[Lane, tuple[int, ...]]()
        nodes = [outcome.node for outcome in outcomes]
        for i, outcome in enumerate(outcomes):
            for mailed in outcome.mailed:
                self._add(mail, nodes, mailed, i)
        number = self._number(State(tuple(nodes), _sorted(mail), self.case.ledger()))
        rings = 0
        for _ in range(CALM_STEPS_MAX):
            state = self.states[number]
            if not state.mail and rings >= self.case.rings_before and self.case.ready(self._facts(state)):
                break
            move = self._fault_free_move(state, returns=False)
            rings += move.kind == "ring"
            number, _ = self.take(number, move)
        else:
            raise ValueError(f"{self.case.name}: startup never reaches the state where exploration starts")
        mail = dict(state.mail)
        for name, letter in self.case.orders():
            mailed = Mailed(self.case.nodes.index(name), "orders", self.steps.letter(letter))
            self._add(mail, list(state.nodes), mailed, OUTSIDE)
        return self._number(State(state.nodes, _sorted(mail), self.case.ledger()))

    def _facts(self, state: State) -> tuple[object, ...]:
        return tuple(self.steps.facts[node] for node in state.nodes)

    def _rested(self, number: int) -> bool:
        state = self.states[number]
        return not state.mail and self.case.rested(self._facts(state))

    def _fault_free_move(self, state: State, returns: bool = True) -> Move:
        """The next fault-free transition: a delivery, else a restart, else a timer."""
        deliveries = sorted(self._deliveries(state), key=lambda m: m.lane[2] in PATIENT)
        if deliveries:
            return deliveries[0]
        down = [i for i, node in enumerate(state.nodes) if not self.steps.up[node]]
        if returns and down and self.case.released(self._facts(state)):
            return Move("start", down[0])
        next_s = self._next_alarm_s(state)
        return Move("ring", [self.steps.alarm_s[node] for node in state.nodes].index(next_s))

    def _check_quiescence(self, number: int, path: list[Move]) -> str:
        """Run without faults, appending to `path`. Return a violation or failure to quiesce, else ""."""
        seen: dict[int, None] = {}
        while number not in self._quiescing and not self._rested(number):
            if number in seen or len(seen) > CALM_STEPS_MAX:
                return "left in peace, it never comes to rest"
            seen[number] = None
            path.append(self._fault_free_move(self.states[number]))
            number, invariant = self.take(number, path[-1])
            if invariant:
                return invariant
        self._quiescing.update(seen)
        return ""


def _charged(bounds: Bounds, mail: Mail) -> Bounds | None:
    """The fault budget left after time advances now, or None if the budget forbids that."""
    channels = {lane[2] for lane, _ in mail}
    if any(channel not in PATIENT for channel in channels):
        bounds = bounds._replace(overtakes=bounds.overtakes - 1)
    elif channels:
        bounds = bounds._replace(waits=bounds.waits - 1)
    bounds = bounds._replace(passes=bounds.passes - 1)
    return bounds if min(bounds) >= 0 else None


def _covered(met: list[Bounds], bounds: Bounds) -> bool:
    """Whether the state was visited with at least the budget `bounds`. If not, record this visit."""
    if any(all(a >= b for a, b in zip(known, bounds, strict=True)) for known in met):
        return True
    met.append(bounds)
    return False


def _path(
    origin: dict[tuple[int, Bounds], tuple[tuple[int, Bounds], Move] | None], here: tuple[int, Bounds]
) -> tuple[Move, ...]:
    moves: list[Move] = []
    while (step := origin[here]) is not None:
        here, move = step
        moves.append(move)
    return tuple(reversed(moves))


def _sorted(mail: dict[Lane, tuple[int, ...]]) -> Mail:
    return tuple(sorted(mail.items()))


def _remove(mail: dict[Lane, tuple[int, ...]], lane: Lane, what: int) -> None:
    letters = list(mail[lane])
    letters.remove(what)
    _put(mail, lane, tuple(letters))


def _put(mail: dict[Lane, tuple[int, ...]], lane: Lane, letters: Iterable[int]) -> None:
    mail[lane] = tuple(letters)
    if not mail[lane]:
        del mail[lane]
