"""A live migration does not time out while it makes progress."""

from __future__ import annotations

import pytest

from lucos.common.errors import OperationFailed
from lucos.hypervisors.timeouts import SETUP_TIMEOUT_S, STALLED_S, MigrationProgress, Pace

MEMORY_MIB = 8192.0


def copying(second: int, rate_mibps: float, dirty_mibps: float) -> MigrationProgress:
    """After so long, for a guest whose passes are one copy of its memory each."""
    sent_mib = second * rate_mibps
    left_mib = MEMORY_MIB - sent_mib % MEMORY_MIB
    rounds = int(sent_mib // MEMORY_MIB) + 1
    return MigrationProgress(second, MEMORY_MIB, left_mib, rate_mibps, rounds, sent_mib, dirty_mibps)


def test_a_busy_guest_of_8_gib_gets_the_time_it_needs() -> None:
    pace = Pace(0.0)
    for second in range(1, 40 * 60):
        pace.poll(second, copying(second, 100.0, 90.0))
    with pytest.raises(OperationFailed, match="writes 90 MiB/s to its memory, and 100 MiB/s") as caught:
        pace.poll(42 * 60, copying(42 * 60, 100.0, 90.0))
    assert "post_copy" in caught.value.hint


def test_one_that_stands_still_ends() -> None:
    pace = Pace(0.0)
    pace.poll(SETUP_TIMEOUT_S, None)
    pace.poll(SETUP_TIMEOUT_S + 1, copying(1, 100.0, 0.0))
    pace.poll(SETUP_TIMEOUT_S + 1 + STALLED_S, copying(1, 100.0, 0.0))
    with pytest.raises(OperationFailed, match="no memory got through for 30 s"):
        pace.poll(SETUP_TIMEOUT_S + 2 + STALLED_S, copying(1, 100.0, 0.0))
    with pytest.raises(OperationFailed, match="for 120 s"):
        Pace(0.0).poll(SETUP_TIMEOUT_S + 1, None)
    with pytest.raises(OperationFailed, match="not done within 60 s"):
        Pace(0.0, limit_s=60.0).poll(60.0, copying(60, 100.0, 0.0))


def test_post_copy_is_for_those_that_would_not_end_soon() -> None:
    pace = Pace(0.0)
    for second, dirty_mibps, wanted in (
        (60, 200.0, False),
        (200, 20.0, True),
        (245, 20.0, False),
        (246, 200.0, True),
    ):
        pace.poll(second, copying(second, 100.0, dirty_mibps))
        assert pace.wants_post_copy is wanted, second


def test_how_long_it_takes_is_told_while_it_can_be_known() -> None:
    assert copying(41, 100.0, 20.0).left_s == pytest.approx((MEMORY_MIB - 4100) / 80)
    assert copying(41, 100.0, 90.0).left_s is None
    assert copying(41, 100.0, 20.0).done_pct == pytest.approx(50.0, abs=0.1)


def test_only_a_guest_that_outpaces_a_working_link_writes_too_fast() -> None:
    assert str(MigrationProgress(1.0, 100.0, 100.0, 0.0, 1)) == "0 %, 0 MiB/s"
    assert "writes too fast" in str(copying(41, 100.0, 90.0))


def test_neither_a_burst_nor_the_end_of_a_pass_promises_the_end_of_the_migration() -> None:
    burst = MigrationProgress(60.0, 1000.0, 250.0, rate_mibps=125.0, rounds=1, sent_mib=300.0)
    assert str(burst) == "75 %, 5 MiB/s, pass 1 ends in 50 s"
