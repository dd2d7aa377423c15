"""Settings of the queue."""

from __future__ import annotations

import msgspec

from lucos.resources.schedulers.queue.policy import PolicySettings
from lucos.resources.schedulers.queue.survey import Assumptions


class QueueSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[scheduler.queue]: batch jobs wait, run and are suspended as a whole.

    `policy`: who runs.
    `assumptions`: what VMs want before that is measured.
    `period_s`: how often the leader decides when no job comes or ends.
    `lease_s`: another host leads when the leader is silent for so long.
    `action_timeout_s`: how long a host may say nothing of an action, which itself may take any time.
    `solve_timeout_s`: wait for the solver; in a drain two minutes at least.
    `solve_work`: what the solver may spend on one switch, in seconds of one core.
    `lost_s`: a job with a command starts again elsewhere when its host is silent for so long.
    """

    policy: PolicySettings = PolicySettings()
    assumptions: Assumptions = Assumptions()
    period_s: float = 30.0
    lease_s: float = 15.0
    action_timeout_s: float = 400.0
    solve_timeout_s: float = 20.0
    solve_work: float = 0.5
    lost_s: float = 600.0
