"""Chooses the vjobs to run now: all VMs of a vjob or none. Pure: nothing here knows a clock or an actor.

- `fcfs`: in order of submission, each on a static reservation of what it declares, until it ends (the base
  line of the context-switch paper);
- `easy`: the same, and a later vjob may run in what is left if that does not delay the first one that waits
  (Lifka, "The ANL/IBM SP scheduling system", JSSPP 1995);
- `consolidation`: the sample scheduler of the context-switch paper (Hermenier, Lebre, Menaud, VTDC 2010): the
  queue in order of priority, each vjob taken if its VMs fit, first fit decreasing, beside those taken before
  it with what they want *now*; one that does not fit is suspended as a whole and resumed when it fits again.

A custom policy gives `consolidation` its order, and may leave vjobs out.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import Annotated

import msgspec

from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.model import Constraint, Resources, VeState
from lucos.policies.settings import FORMS, is_policy
from lucos.resources.schedulers.queue.packing import Need, Packing


class Candidate(msgspec.Struct, frozen=True):
    """A vjob as the policy sees it.

    `needs` is the present demand of its VMs, `declared` the demand in its file. `rank` is its position by
    submission. It entered `state` at `since_s`. `duration_s` is its declared longest run time (0: none), and
    `slack_s` how long it can wait and still meet its deadline. The last job of its `user` ended at
    `served_s`. It asks for the classes `devices`. While it holds some it is `pinned`, and is not suspended.
    """

    name: str
    rank: int
    needs: tuple[Need, ...]
    declared: tuple[Need, ...] = ()
    rules: tuple[Constraint, ...] = ()
    state: VeState = VeState.WAITING
    priority: int = 0
    since_s: float = 0.0
    waited_s: float = 0.0
    ran_s: float = 0.0
    duration_s: float = 0.0
    slack_s: float = inf
    user: str = ""
    served_s: float = 0.0
    devices: frozenset[str] = frozenset()
    pinned: bool = False

    @property
    def left_s(self) -> float:
        """The vjob's maximum remaining run time."""
        return max(self.duration_s - self.ran_s, 0.0) if self.duration_s else inf


class Decision(msgspec.Struct, frozen=True):
    """The vjobs to `run`, in order of precedence, and why each other vjob does not run.

    `places` is a placement that fits. With a `static` policy, new VMs start there and stay. `crowded` says
    that the running vjobs exceed the capacity.
    """

    run: tuple[str, ...]
    why_not: dict[str, str] = {}
    places: dict[str, str] = {}
    crowded: bool = False
    static: bool = False


class PolicySettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Which jobs run. All fields except `policy` and `shares` apply only to `consolidation`.

    `policy`: `consolidation`, `fcfs`, `easy`, or [your own](../how-to/policies.md) such as `mine.py:Policy`.
    `ageing_s`: waiting time that raises a job's priority by one level, up to the highest in the queue.
    `run_s_min`: minimum run time before a job may be suspended.
    `sleep_s_min`: minimum time for which a job stays suspended.
    `patience_s`: how long the demand of running jobs may exceed the capacity.
    `spare`: share of the capacity that stays free when one more job starts.
    `urgent_s`: a job with at most this slack to its deadline precedes its user's jobs of equal priority.
    `shares`: by user, the weight with which jobs of one priority share the CPUs; 1 for users not named.
    """

    policy: str = "consolidation"
    ageing_s: float = 3600.0
    run_s_min: float = 120.0
    sleep_s_min: float = 120.0
    patience_s: float = 60.0
    spare: float = 0.0
    urgent_s: float = 300.0
    shares: dict[str, Annotated[float, msgspec.Meta(gt=0)]] = {}

    @property
    def consolidates(self) -> bool:
        """Whether vjobs are scheduled by their current demand, and may be suspended."""
        return self.policy == "consolidation" or is_policy(self.policy)


Room = Mapping[str, Resources]
"""The capacity available to vjobs, by host."""


def decide(
    vjobs: Sequence[Candidate],
    room: Room,
    settings: PolicySettings,
    crowded_s: float,
    chosen: Sequence[str] | None = None,
) -> Decision:
    """Choose the vjobs to run. `crowded_s` is how long the running ones have exceeded the capacity.

    `chosen` is the answer of the custom policy, if there is one.
    """
    if settings.consolidates:
        return _consolidation(vjobs, room, settings, crowded_s, chosen)
    if settings.policy in ("fcfs", "easy"):
        return _reserve(vjobs, room, settings, backfill=settings.policy == "easy")
    hint = f"policies are consolidation, fcfs, easy; one of your own is {FORMS}"
    raise InputError(f"unknown queue policy {settings.policy!r}", hint=hint)


def _turns(vjobs: Sequence[Candidate], settings: PolicySettings) -> dict[str, tuple[float, float, int]]:
    """Sort keys for fair sharing: how much of its user's share the earlier vjobs take."""
    taken: dict[str, float] = {}
    turns = {}
    for vjob in vjobs:
        before = taken.get(vjob.user, 0.0)
        turns[vjob.name] = before / settings.shares.get(vjob.user, 1.0), vjob.served_s, vjob.rank
        taken[vjob.user] = before + sum(need.cpu_pct for need in vjob.declared)
    return turns


# --- static reservations ---------------------------------------------------------------------------------


def _reserve(
    vjobs: Sequence[Candidate], available: Room, settings: PolicySettings, *, backfill: bool
) -> Decision:
    packing = Packing(available)
    running = [v for v in vjobs if v.state is not VeState.WAITING]
    for vjob in running:
        # A running vjob keeps its reservation even if it does not fit.
        packing.put(vjob.declared, vjob.rules, crowded=True)
    run, why_not = [v.name for v in running], dict[str, str]()
    places: dict[str, str] = {}
    reservation: _Reservation | None = None
    waiting = sorted((v for v in vjobs if v.state is VeState.WAITING), key=lambda v: (-v.priority, v.rank))
    turns = _turns([*running, *waiting], settings)
    for vjob in sorted(waiting, key=lambda v: (-v.priority, turns[v.name])):
        if reservation is None:
            found = packing.put(vjob.declared, vjob.rules)
            if found is None:
                reservation = _Reservation(vjob, running, available)
        else:
            found = reservation.backfilled(vjob, packing) if backfill else None
        if found is None:
            head = reservation.head if reservation else vjob.name
            why_not[vjob.name] = "it does not fit yet" if head == vjob.name else f"{head} is before it"
            continue
        run.append(vjob.name)
        running.append(vjob)
        places |= found
    return Decision(tuple(run), why_not, places, static=True)


class _Reservation:
    """The latest start time of the first waiting vjob (the head), and the capacity left beside it then."""

    def __init__(self, head: Candidate, running: Sequence[Candidate], available: Room) -> None:
        self.head = head.name
        self.begins_s = inf
        self._beside: Packing | None = None
        for end_s in sorted({v.left_s for v in running}):
            beside = Packing(available)
            for vjob in running:
                if vjob.left_s > end_s:
                    beside.put(vjob.declared, vjob.rules, crowded=True)
            if end_s < inf and beside.put(head.declared, head.rules) is not None:
                self.begins_s, self._beside = end_s, beside
                break

    def backfilled(self, vjob: Candidate, now: Packing) -> dict[str, str] | None:
        """Places for a later vjob that do not delay the head; None when there are none."""
        if self._beside is None:
            # The head's start time is unknown, so any job might delay it.
            return None
        if vjob.left_s <= self.begins_s:
            return now.put(vjob.declared, vjob.rules)
        # It would still run then, so it has to fit beside the head, on the very hosts that are free now.
        found = now.trial().put(vjob.declared, vjob.rules)
        if found is None:
            return None
        there = tuple(msgspec.structs.replace(n, node=found[n.vm], bound=True) for n in vjob.declared)
        if self._beside.put(there, vjob.rules) is None:
            return None
        return now.put(there, vjob.rules)


# --- dynamic consolidation -------------------------------------------------------------------------------


def _levels(vjobs: Sequence[Candidate], settings: PolicySettings) -> dict[str, tuple[int, float]]:
    """Sorts by priority, then by how close a deadline is. Waiting raises a priority up to the highest."""
    highest = max((vjob.priority for vjob in vjobs), default=0)
    return {
        vjob.name: (
            -min(vjob.priority + int(vjob.waited_s / settings.ageing_s), highest),
            vjob.slack_s if vjob.slack_s <= settings.urgent_s else inf,
        )
        for vjob in vjobs
    }


def _consolidation(
    vjobs: Sequence[Candidate],
    available: Room,
    settings: PolicySettings,
    crowded_s: float,
    chosen: Sequence[str] | None,
) -> Decision:
    ranks = {name: rank for rank, name in enumerate(chosen or ())}
    if chosen is None:
        levels = _levels(vjobs, settings)
    else:
        levels = {vjob.name: (ranks.get(vjob.name, len(ranks)), inf) for vjob in vjobs}
    turns = _turns(sorted(vjobs, key=lambda v: (levels[v.name], v.rank)), settings)
    # Anyone can claim a deadline, so it only orders the turns of one user.
    queue = sorted(vjobs, key=lambda v: (levels[v.name][0], turns[v.name]))
    order = {v.name: i for i, v in enumerate(queue)}
    running = [v for v in queue if v.state is VeState.RUNNING or v.pinned]
    crowded = _packed(running, available) is None
    if crowded and crowded_s < settings.patience_s:
        waits = {v.name: "running jobs use all capacity" for v in queue if v not in running}
        return Decision(tuple(v.name for v in running), waits, crowded=True)
    pinned = [v for v in running if v.pinned]
    taken = pinned + [v for v in running if v.since_s < settings.run_s_min and not v.pinned]
    packing = Packing(available)
    for vjob in taken:
        packing.put(vjob.needs, vjob.rules, crowded=True)
    spare_pct = settings.spare * Packing(available).free_cpu_pct
    why_not: dict[str, str] = {}
    # The first vjob that only waits for `run_s_min` or `sleep_s_min`. Lower ones must not take its capacity.
    due: Candidate | None = None
    too_large: dict[object, str] = {}  # the jobs of an array need one try
    # By device class, the first vjob that waits for later ones to end. More of those could starve it.
    awaited: dict[str, str] = {}
    for vjob in queue:
        if vjob in taken:
            continue
        if chosen is not None and vjob.name not in ranks:
            why_not[vjob.name] = f"{settings.policy} does not choose it"
            continue
        begins = vjob.state is not VeState.RUNNING
        shape = (
            vjob.rules,
            tuple(
                (need.cpu_pct, need.memory_mib, need.node, need.bound, need.counted) for need in vjob.needs
            ),
        )
        if begins and due and (levels[due.name] < levels[vjob.name] or due.user != vjob.user):
            why_not[vjob.name] = f"{due.name} is before it"
            continue
        if awaited and begins and (contested := awaited.keys() & vjob.devices):
            why_not[vjob.name] = f"{awaited[min(contested)]} is before it"
            continue
        if begins and shape in too_large:
            why_not[vjob.name] = too_large[shape]
            continue
        after: Packing | None = packing.trial()
        if after and after.put(vjob.needs, vjob.rules) is None:
            after = _packed([*taken, vjob], available)
        later = [v for v in taken if order[v.name] > order[vjob.name]]
        before = [v for v in taken if order[v.name] < order[vjob.name]]
        if holders := [v for v in pinned if order[v.name] > order[vjob.name]]:
            if not after and _packed([*before, vjob], available):
                classes = vjob.devices or {name for v in holders for name in v.devices}
                awaited = dict.fromkeys(classes, vjob.name) | awaited
            later, before = [v for v in later if not v.pinned], holders + before
        if after and vjob.state is VeState.SLEEPING and vjob.since_s < settings.sleep_s_min:
            why_not[vjob.name], due = "it has just been suspended", due or vjob
        elif after and not (begins and after.free_cpu_pct < spare_pct):
            taken.append(vjob)
            packing = after
        elif not after and later and _packed([*before, vjob], available):
            why = f"{later[-1].name} gives way when it has run for {settings.run_s_min:g} s"
            why_not[vjob.name], due = why, due or vjob
        else:
            why_not[vjob.name] = too_large[shape] = _lack_of_capacity(before)
    run = tuple(sorted((v.name for v in taken), key=order.__getitem__))
    return Decision(run, why_not, packing.places, crowded)


def _lack_of_capacity(before: Sequence[Candidate]) -> str:
    if not before:
        return "its VMs do not fit in the capacity that hosts have now"
    return f"its VMs do not fit beside {listed((vjob.name for vjob in before), 1)}"


def _packed(vjobs: Sequence[Candidate], available: Room) -> Packing | None:
    """Pack these vjobs one by one, or else all their VMs first fit decreasing. None if both fail."""
    packing = Packing(available)
    if all(packing.put(vjob.needs, vjob.rules) is not None for vjob in vjobs):
        return packing
    packing = Packing(available)
    movable = [
        need if need.bound else msgspec.structs.replace(need, node="") for v in vjobs for need in v.needs
    ]
    rules = [rule for v in vjobs for rule in v.rules]
    return packing if packing.put(movable, rules) is not None else None
