"""The schedulers by name, for agents and the simulator alike.

A scheduler is the actor `SCHEDULER` of each host.
`tests/resources/schedulers/test_duties.py` checks its duties:

- It ends each `Violation` that its host reports, if other hosts have capacity: an overload, a broken rule, a
  drain, or a VM that a plan left suspended.
- It moves no VM with large disks for a load that has not lasted `MoveCost.worth_after_s`. Hosts mark the VMs
  that their overload is too short for as `anchored`, and `repair_problem` keeps those in place.
- It empties a draining host also when the others lack CPU, with `drain_problem`.
- Otherwise it emits `violation.unresolved` for that host, with `nowhere` if no reachable host can help.
- It moves VMs by sending `Execute` to host actors, as `Execution` does for a plan. A host accepts orders only
  from users and from the partition that its scheduler has `Granted`, so two plans never meet on a host.
- It keeps working after the loss of any host, even a leader.

`none` only empties draining hosts. A scheduler may ignore `Relief`, `Rising`, `Underload` and `InFlight`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from lucos.actors import Actor, World
from lucos.common.errors import InputError
from lucos.overlay import MembershipSettings
from lucos.policies.settings import FORMS, OwnPolicySettings, is_policy
from lucos.resources.schedulers.dvms import Dvms, DvmsSettings
from lucos.resources.schedulers.entropy import Entropy, EntropySettings
from lucos.resources.schedulers.entropy.tracker import Guided
from lucos.resources.schedulers.none import Nobody
from lucos.resources.schedulers.queue import Queue, QueueSettings
from lucos.resources.schedulers.snooze import Snooze, SnoozeSettings
from lucos.resources.schedulers.threshold import Threshold, ThresholdSettings

QUEUE_HOSTS_MAX = 1000


class SchedulerSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[scheduler]: who decides where VMs run.

    `strategy`: `dvms`, `entropy`, `snooze`, `queue`, `threshold`, `none`, or a
    [policy](../how-to/policies.md) such as
    `mine.py:Policy`; the same on all hosts.
    `dvms`: settings of that strategy.
    `entropy`: settings of that strategy.
    `snooze`: settings of that strategy.
    `queue`: settings of that strategy.
    `threshold`: settings of that strategy.
    `policy`: settings of a policy of your own.
    """

    strategy: str = "dvms"
    dvms: DvmsSettings = DvmsSettings()
    entropy: EntropySettings = EntropySettings()
    snooze: SnoozeSettings = SnoozeSettings()
    queue: QueueSettings = QueueSettings()
    threshold: ThresholdSettings = ThresholdSettings()
    policy: OwnPolicySettings = OwnPolicySettings()

    @property
    def own_policy(self) -> str:
        """The name of the custom policy; empty if none is in use."""
        name = self.queue.policy.policy if self.strategy == "queue" else self.strategy
        return name if is_policy(name) else ""

    @property
    def view_min(self) -> int:
        """The minimum size of the membership view. The queue's leader asks only the hosts in its view."""
        return QUEUE_HOSTS_MAX if self.strategy == "queue" else 0

    def membership(self, usual: MembershipSettings) -> MembershipSettings:
        return msgspec.structs.replace(usual, view_max=max(usual.view_max, self.view_min))

    def __post_init__(self) -> None:
        if self.strategy not in STRATEGIES and not is_policy(self.strategy):
            raise InputError(
                f"scheduler.strategy {self.strategy!r} is unknown",
                hint=f"strategies are {', '.join(STRATEGIES)}; a policy of your own is {FORMS}",
            )


STRATEGIES: dict[str, Callable[[World, Any], Actor]] = {
    "dvms": Dvms,
    "entropy": Entropy,
    "snooze": Snooze,
    "queue": Queue,
    "threshold": Threshold,
    "none": Nobody,
}
"""Scheduler factories. Each takes the field of `SchedulerSettings` with its name, if there is one."""


def make_scheduler(world: World, settings: SchedulerSettings) -> Actor:
    if is_policy(settings.strategy):
        return Guided(world, settings.entropy, settings.strategy, settings.policy)
    if settings.own_policy:
        return Queue(world, settings.queue, settings.policy)
    return STRATEGIES[settings.strategy](world, getattr(settings, settings.strategy, None))
