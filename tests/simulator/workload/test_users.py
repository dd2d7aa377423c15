"""Users move between sites, and VMs with the rule `near` follow them."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from lucos.common.errors import InputError
from lucos.simulator.run import run_one
from lucos.simulator.scenario import Scenario

Small = Callable[..., Scenario]

USERS = """
[users]
ves = 2
memory_mib = 512
stay_s = 400
travel_s = 20

[[faults.at]]
at_s = 300
kind = "crash"
target = "h2"
duration_s = 60
"""


def test_the_rule_brings_latency_toward_the_best_in_hindsight(small: Small) -> None:
    sets = "vms_per_host=1", "duration_s=900", "sigma_pct=0"
    ruled, free = (run_one(small(*sets, f"users.near={near}", more=USERS), 1) for near in ("true", "false"))
    assert (ruled["laws_broken"], ruled["actors_failed"]) == ([], [])
    assert ruled["users"]["best_ms"] < ruled["users"]["latency_ms"] < free["users"]["best_fixed_ms"]
    assert ruled["users"]["moves_between_sites"] > free["users"]["moves"] == 0


def test_users_need_sites_to_move_between(small: Small) -> None:
    with pytest.raises(InputError, match="there is one site"):
        small("sites=1", more=USERS)
