"""Volume invariants under random commands and faults. A failure prints its history and its replay."""

from __future__ import annotations

import pytest

from support.volume_history import History, lived


@pytest.mark.sample(12)
def test_invariants_hold_through_a_history(history_seed: int) -> None:
    print(*lived(history_seed).lines, sep="\n")


@pytest.mark.sample(2)
def test_invariants_hold_through_a_history_with_renames(history_seed: int) -> None:
    print(*lived(history_seed, rename_weight=15).lines, sep="\n")


def test_a_seed_gives_the_same_history_again() -> None:
    first = lived(3)
    assert first.counts["writes"]
    assert first.lines == lived(3).lines


@pytest.mark.slow
def test_invariants_hold_through_a_history_with_clones(history_seed: int, monkeypatch) -> None:
    monkeypatch.setattr(History, "clone_weight", 20)
    print(*lived(history_seed).lines, sep="\n")


@pytest.mark.slow
def test_invariants_hold_through_a_history_with_seals(history_seed: int, monkeypatch) -> None:
    monkeypatch.setattr(History, "checkpoint_weight", 20)
    monkeypatch.setattr(History, "first_kinds", (3, 6))  # replicated, with and without failover
    print(*lived(history_seed, rename_weight=2).lines, sep="\n")
