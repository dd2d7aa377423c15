"""The history of all operations, in the simulator. A failure prints its history and its replay."""

from __future__ import annotations

from pathlib import Path

import pytest

from lucos.agent.catalog import TABLE
from lucos.volumes import manager
from support.history.exclusions import EXCLUDED, NOT_ON_SERVERS, NOT_SIMULATED
from support.history.operations import DRAWS
from support.history.refusals import KNOWN_FAULTS, Refusal
from support.history.scale import draw_scale
from support.history.simulated import simulate

MANUAL = Path(__file__).parents[2] / "docs/reference/refusals.md"


@pytest.mark.sample(12)
def test_the_model_and_the_invariants_hold_through_a_history(history_seed: int, record_property) -> None:
    history = simulate(history_seed)
    record_property("counts", dict(history.counts))
    print(*history.lines, sep="\n")


@pytest.mark.sample(2)
def test_they_hold_if_stopped_disks_get_replicas_at_once(history_seed: int, monkeypatch) -> None:
    """Few stops of a history last ten minutes."""
    update = manager._DiskState.update

    def hurried(state, disk, now_s: float) -> None:
        if not disk.vm and state.listed and state.listed.vm and state.upload_s:
            state.upload_s = now_s
        update(state, disk, now_s)

    monkeypatch.setattr(manager._DiskState, "update", hurried)
    simulate(history_seed)


@pytest.mark.slow
def test_a_drain_succeeds_if_a_start_takes_a_disk_that_it_copies() -> None:
    simulate(474)


RARE = {
    "an undo loses a data disk to a run": 1014,
    "a drain closes the host of a reimaged VM": 1214,
    "a run with a new data disk is refused": 1548,
    "a data disk is detached during its snapshot": 1586,
    "a data disk is deleted while its VE is in the trash": 1606,
    "two commands restore one boot disk": 1615,
}


@pytest.mark.parametrize("story", RARE)
def test_they_hold_in_rare_histories(story: str) -> None:
    simulate(RARE[story])


def test_a_seed_gives_the_same_history_again() -> None:
    first, again = simulate(3), simulate(3)
    assert first.counts["writes"]
    assert first.counts == again.counts
    assert first.simulation.events_processed == again.simulation.events_processed


def test_each_operation_is_drawn_or_excluded_with_a_reason() -> None:
    drawn = {operation.__name__ for operation in DRAWS}
    others = {operation.__name__ for operation in TABLE} - drawn
    assert others == EXCLUDED.keys(), "see operations.py and exclusions.py in tests/support/history"
    assert {*NOT_SIMULATED, *NOT_ON_SERVERS} <= drawn
    assert not NOT_SIMULATED.keys() & NOT_ON_SERVERS.keys()


def test_the_seeds_reach_the_largest_sizes_and_both_ends_of_the_links() -> None:
    scales = [*map(draw_scale, range(2000))]
    assert max(it.memory_mib for it in scales) == 512 << 10
    assert max(it.data_mib for it in scales) == 4 << 20
    assert max(it.transfer_s for it in scales) > 12 * 3600
    assert {10, 25_000} <= {it.link_mbit for it in scales}


def test_the_manual_lists_the_refusals_and_the_known_faults() -> None:
    listed = [line.removeprefix("- ") for line in MANUAL.read_text().splitlines() if line.startswith("- ")]
    assert listed == [*(refusal.sentence for refusal in Refusal), *KNOWN_FAULTS]
