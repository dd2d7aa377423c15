"""The checker of histories, with observations in the order in which real servers gave them."""

from __future__ import annotations

from collections import Counter

import pytest

from lucos.api import requests
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.simulator.invariants.cluster import InvariantViolated
from support.history.draws import Answer
from support.history.model import RUNNING, State, Vm
from support.history.runner import History
from support.history.scale import Scale

START = Event(1.0, "h1", EventKind.MIGRATION_START, "a.x", "", {"reason": "h1 must be empty"})
END = Event(2.0, "h1", EventKind.MIGRATION_END, "a.x", "")


class Replay:
    """Each observation is the host of the only VM, and the events that were read after it."""

    scale, unsupported, healthy = Scale(10, 96, 1, 1), (), True

    def __init__(self, observations) -> None:
        self.counts, self.observations = Counter(), [*observations]

    def between_steps(self) -> bool:
        return bool(self.observations)

    def ask(self, request):
        raise AssertionError(request)

    def perform(self, commands, _delay_s):
        return [Answer() for _ in commands]

    def observe(self):
        host, *events = self.observations.pop(0)
        return State({"a.x": Vm(RUNNING, host, 1, 96, 1, "", 0, frozenset())}, tags={"a": ()}), events

    def fail(self, _law, text):
        raise InvariantViolated(text)


def replay(*observations) -> Replay:
    backend = Replay(observations)
    History(1, backend).run([{requests.Ps}] * len(observations))
    return backend


def test_a_drain_may_move_a_vm_between_the_reads_of_the_state_and_the_events() -> None:
    backend = replay(["h1"], ["h1", START], ["h1", END], ["h3"], ["h3"])
    assert backend.counts["migrations by the cluster"] == 1
    assert not backend.observations


def test_a_later_move_without_a_migration_is_a_finding() -> None:
    with pytest.raises(InvariantViolated, match=r"host='h2'.* instead of .*host='h3'"):
        replay(["h1"], ["h1", START], ["h1", END], ["h3"], ["h2"])
