"""Real disk services, stores and a backup target under random faults; a failure prints its replay."""

from __future__ import annotations

import pytest

from support.storage.layer_history import LayerHistory, UnreplicatedHistory


def test_what_is_called_safe_survives_any_host(storage_seed: int, storage_history, record_property) -> None:
    record_property("counts", dict(storage_history(storage_seed)))


@pytest.mark.slow
def test_checkpoints_survive_merges_and_moves(storage_seed: int, storage_history, record_property) -> None:
    record_property("counts", dict(storage_history(storage_seed, kind=LayerHistory)))


@pytest.mark.slow
def test_asynchronous_replicas_keep_checkpoints(storage_seed: int, storage_history, record_property) -> None:
    record_property("counts", dict(storage_history(storage_seed, kind=UnreplicatedHistory)))


@pytest.mark.slow
@pytest.mark.parametrize("number", [10, 13, 24])
def test_copies_of_copies_are_whole_after_commits_between_seals(number, storage_history) -> None:
    storage_history(number, kind=UnreplicatedHistory)


@pytest.mark.slow
def test_a_seal_stays_in_its_pools_if_one_of_two_stores_is_full(storage_history) -> None:
    storage_history(37, kind=LayerHistory)
