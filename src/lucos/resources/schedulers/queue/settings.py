"""Settings of the queue."""

from __future__ import annotations

import msgspec

from lucos.resources.schedulers.queue.policy import PolicySettings
from lucos.resources.schedulers.queue.survey import Assumptions


class QueueSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[scheduler.queue]: batch jobs wait, run and are suspended as a whole.

    `policy`: which jobs run.
    `assumptions`: the assumed demand of VMs before it is measured.
    `period_s`: scheduling interval while no job arrives or ends.
    `lease_s`: the leader's lease; another host takes over when it expires.
    `action_timeout_s`: timeout for a host's progress reports; the action itself has no time limit.
    `solve_timeout_s`: solver timeout; at least two minutes in a drain.
    `solve_work`: the solver's budget for one context switch, in seconds of one core.
    `lost_s`: how long a host may be unreachable before a job with a command restarts elsewhere.
    """

    policy: PolicySettings = PolicySettings()
    assumptions: Assumptions = Assumptions()
    period_s: float = 30.0
    lease_s: float = 15.0
    action_timeout_s: float = 400.0
    solve_timeout_s: float = 20.0
    solve_work: float = 0.5
    lost_s: float = 600.0
