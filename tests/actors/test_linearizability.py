"""The linearizability checker rejects invalid histories and accepts valid ones."""

from __future__ import annotations

import math

import pytest

from lucos.actors.ports import Record, RegistryDelete, RegistryGet, RegistryLease, RegistryPut, RegistryReply
from lucos.actors.records import Request
from support.linearizability import Operation, contradiction


def done(request: Request, asked_s: float, answered_s: float, *records: Record, ok: bool = True) -> Operation:
    return Operation("c", request, asked_s, answered_s, RegistryReply(request.call_id, ok, records))


def lost(request: Request, asked_s: float) -> Operation:
    return Operation("c", request, asked_s, math.inf, None)


def put(value: str, expected: int) -> RegistryPut:
    return RegistryPut(0, "k", value.encode(), expected)


def record(value: str, version: int, holder: str = "", epoch: int = 0) -> Record:
    return Record("k", value.encode(), version, holder, epoch)


GET = RegistryGet(0, "k")
A, B = record("a", 1), record("b", 2)
MADE = done(put("a", 0), 0, 1, A)
LEASED = done(RegistryLease(0, "k", "x", 5.0), 1, 2, record("a", 1, "x", 1))

RIGHT = {
    "nothing": [],
    "an overlapping read sees the old record": [MADE, done(put("b", 1), 2, 5, B), done(GET, 3, 4, A)],
    "an overlapping read sees the new one": [MADE, done(put("b", 1), 2, 5, B), done(GET, 3, 4, B)],
    "what was lost takes effect late": [MADE, lost(put("b", 1), 2), done(GET, 3, 4, A), done(GET, 5, 6, B)],
    "what was lost never takes effect": [MADE, lost(RegistryDelete(0, "k", 1), 2), done(GET, 30, 40, A)],
    "a lease ends": [MADE, LEASED, done(GET, 5, 7, record("a", 1, "", 1))],
    "a lease that is over lingers": [MADE, LEASED, done(GET, 50, 51, record("a", 1, "x", 1))],
    "keys are apart": [done(RegistryGet(0, "j"), 2, 3), MADE],
}
WRONG = {
    "a stale read": [MADE, done(put("b", 1), 2, 3, B), done(GET, 4, 5, A)],
    "a lost update": [MADE, done(put("b", 1), 2, 4, B), done(put("c", 1), 3, 5, record("c", 2))],
    "a value nobody wrote": [MADE, done(GET, 2, 3, record("z", 1))],
    "a write undone": [MADE, lost(put("b", 1), 2), done(GET, 3, 4, B), done(GET, 5, 6, A)],
    "a refusal without reason": [MADE, done(put("b", 1), 2, 3, A, ok=False)],
    "reads that disagree on the order": [
        MADE,
        done(put("b", 1), 2, 9, B),
        done(GET, 3, 4, B),
        done(GET, 5, 6, A),
    ],
    "two holders": [MADE, LEASED, done(RegistryLease(0, "k", "y", 5.0), 3, 4, record("a", 1, "y", 2))],
    "a lease ended early": [MADE, LEASED, done(GET, 3, 5.9, record("a", 1, "", 1))],
    "a lease ended early though it was renewed": [
        MADE,
        LEASED,
        done(RegistryLease(0, "k", "x", 5.0), 4, 5, record("a", 1, "x", 1)),
        done(GET, 6, 8.9, record("a", 1, "", 1)),
    ],
    "a lease that was over comes back": [
        MADE,
        LEASED,
        done(GET, 5, 7, record("a", 1, "", 1)),
        done(GET, 8, 9, record("a", 1, "x", 1)),
    ],
    "a deleted record": [MADE, done(RegistryDelete(0, "k", 1), 2, 3), done(GET, 4, 5, A)],
}


@pytest.mark.parametrize("history", RIGHT.values(), ids=RIGHT)
def test_right(history: list[Operation]) -> None:
    assert contradiction(history) == ""


@pytest.mark.parametrize("history", WRONG.values(), ids=WRONG)
def test_wrong(history: list[Operation]) -> None:
    assert contradiction(history[:-1]) == ""
    assert contradiction(history).startswith("k: none of the operations marked > can come next")
    assert str(history[-1]) in contradiction(history)
