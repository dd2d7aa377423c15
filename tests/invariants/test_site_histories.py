"""The invariants of sites under random commands, cuts and crashes, and faults that they must find."""

from __future__ import annotations

import pytest
from site_history import SiteHistory

from lucos.networks import allotments
from lucos.simulator.invariants.cluster import InvariantViolated


@pytest.mark.sample(1)
def test_autonomous_sites_work_through_a_history(site_seed):
    print(*SiteHistory(site_seed).live().lines, sep="\n")


@pytest.mark.slow
def test_a_seed_gives_the_same_history_again():
    first = SiteHistory(1).live()
    assert first.counts["writes"]
    assert first.counts["done in a cut"]
    assert first.lines == SiteHistory(1).live().lines


def test_ordinary_sites_stop_for_faults_elsewhere():
    with pytest.raises(InvariantViolated, match="invariant 12 broken"):
        SiteHistory(102, autonomous=False).live()


def test_sites_without_allotments_give_an_address_twice(monkeypatch):
    monkeypatch.setattr(allotments, "numbers_of", lambda _cell: range(1, 2**23))
    with pytest.raises(InvariantViolated, match="invariant 13 broken"):
        SiteHistory(1).live()
