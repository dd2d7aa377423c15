"""Settings of DVMS."""

from __future__ import annotations

import msgspec

from lucos.common.errors import InputError
from lucos.resources.repair_problem import RepairPolicy
from lucos.resources.schedulers.dvms.neighbours import VARIANTS


class DvmsSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[scheduler.dvms]: how hosts help each other.

    `variant`: whom a host asks first: the nearest by round trips (`locality`), or the next on the `ring`.
    `consolidate`: empty hosts that are hardly used.
    `power_save`: put emptied hosts into standby, and wake them when there is no room.
    `repair`: how much CPU stays free.
    `members_max`: hosts in a partition.
    `empty_members_max`: hosts in a partition that empties one that is hardly used.
    `empty_backoff_s`: pause before a host that could not be emptied is tried again.
    `standby_after_s`: pause between a host's emptying and its standby.
    `visit_timeout_s`: wait for the answer of a host that is asked to join.
    `state_timeout_s`: wait for the members' loads.
    `blocked_timeout_s`: wait for hosts that belong to another partition.
    `lease_s`: a member is free again when its leader is silent for so long.
    `renew_s`: how often the leader renews that; less often while all members move VMs.
    `cooldown_s`: pause after a success, in which monitors look again.
    `backoff_s`: pause after a failure; it doubles each time.
    `backoff_member_s`: that pause is at least so long for each host that the partition asked.
    `backoff_max_s`: the longest such pause.
    `action_timeout_s`: how long a host may say nothing of an action, which itself may take any time.
    `replans_max`: new plans after failed actions.
    `replan_s`: pause before a new plan; it grows with each.
    `waits_max`: how often a leader waits for other partitions before it gives up.
    `solve_timeout_s`: wait for the solver; in a drain two minutes at least.
    `solve_work`: what the solver may spend before a partition gives up, in seconds of one core.
    """

    variant: str = "locality"
    consolidate: bool = False
    power_save: bool = False
    repair: RepairPolicy = RepairPolicy()
    members_max: int = 64
    empty_members_max: int = 8
    empty_backoff_s: float = 120.0
    standby_after_s: float = 120.0
    visit_timeout_s: float = 1.0
    state_timeout_s: float = 1.0
    blocked_timeout_s: float = 4.0
    lease_s: float = 6.0
    renew_s: float = 1.5
    cooldown_s: float = 4.0
    backoff_s: float = 2.0
    backoff_member_s: float = 1.0
    backoff_max_s: float = 60.0
    action_timeout_s: float = 420.0
    replans_max: int = 2
    replan_s: float = 2.0
    waits_max: int = 5
    solve_timeout_s: float = 5.0
    solve_work: float = 0.5

    def __post_init__(self) -> None:
        if self.variant not in VARIANTS:
            raise InputError(
                f"dvms.variant {self.variant!r} is unknown", hint=f"variants are {', '.join(VARIANTS)}"
            )
