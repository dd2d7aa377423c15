"""The invariants under random loads, crashes, stalls and partitions. A failure prints its replay."""

from __future__ import annotations

import pytest

from lucos.resources.schedulers.dvms import DvmsSettings
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.random_life import RandomLife

DVMS = SchedulerSettings()
RING = SchedulerSettings(dvms=DvmsSettings(variant="ring"))
ENTROPY = SchedulerSettings(strategy="entropy")
SNOOZE = SchedulerSettings(strategy="snooze")
# Most seeds use DVMS, whose invariants are the strictest.
SCHEDULERS = (DVMS, RING, DVMS, ENTROPY, DVMS, RING, DVMS, SNOOZE)


@pytest.mark.sample(8)
def test_invariants_hold_through_a_random_life(run_seed: int) -> None:
    print(f"replay: pytest tests/invariants/test_invariants.py --run-seed {run_seed} -s")
    life = RandomLife(run_seed, scheduler=SCHEDULERS[run_seed % len(SCHEDULERS)])
    life.start()
    life.live(45.0)
    life.rest()
    unexpected = list(life.luc.simulation.failures)
    assert not unexpected, unexpected
    assert life.invariants.instants_checked > 1000
