"""Faults while VEs run, move and sleep: no VM runs twice, none is lost, all run again."""

from __future__ import annotations

import pytest

from lucos.simulator.campaign import Kind, draw
from lucos.simulator.campaign.simulated import SimulatedCampaign

FAULTS = 3


@pytest.mark.sample(16)
def test_campaigns(campaign_seed: int) -> None:
    SimulatedCampaign(campaign_seed, FAULTS).run()


def test_where_a_fault_cannot_be_had_all_others_come_equally_often() -> None:
    among = [kind for kind in Kind if kind is not Kind.SITES_CUT]
    kinds = [fault.kind for fault in draw(1, 2 * len(among), among)]
    assert sorted(kinds) == sorted(2 * among)
    assert kinds[: len(among)] != among
