"""Busy disks get time by their shares, on a clock that the test moves."""

from __future__ import annotations

import pytest

from lucos.disks.nbd import io_shares as module
from lucos.disks.nbd.io_shares import WAIT_MAX_S, Shares


class Clock:
    now_s = 1.0

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(module, "perf_counter", lambda: clock.now_s)
    monkeypatch.setattr(module, "sleep", clock.sleep)
    return clock


# While both are served, each has half of the time: a quarter in all takes twice as long.
@pytest.mark.parametrize(("other", "slower"), [(50, 1), (300, 2), (900, 5), (10_000, 1 + WAIT_MAX_S / 0.1)])
def test_beside_a_disk_that_is_always_busy(clock: Clock, other: int, slower: float) -> None:
    shares = Shares()
    shares.set({"other": other})
    assert shares.begin("other")
    for _ in range(50):
        assert shares.begin("mine")
        clock.sleep(0.1)
        shares.end("mine")
    assert (clock.now_s - 1) / 5 == pytest.approx(slower, rel=0.05)


def test_a_disk_alone_never_waits_and_soon_is_not_counted(clock: Clock) -> None:
    shares = Shares()
    shares.set({"mine": 2, "idle": 10_000})
    assert shares.begin("mine")
    clock.sleep(2)
    shares.end("mine")
    assert not shares.begin("mine")
    assert clock.now_s == 3


def test_a_disk_keeps_its_turn_through_a_short_gap(clock: Clock) -> None:
    shares = Shares()
    shares.set({"other": 10_000})
    assert shares.begin("other")
    assert shares.begin("mine")
    clock.sleep(0.02)
    shares.end("other")
    shares.end("mine")
    assert shares.begin("mine")
    assert clock.now_s == pytest.approx(1.04, abs=0.002)
