"""Explains why steps deadlock or end too late."""

from __future__ import annotations

import msgspec

from lucos.common.plain import listed
from lucos.placement.primitives import Timing, When
from lucos.placement.solver.planner.actions import Work
from lucos.placement.solver.planner.list_scheduler import NEVER, Times


class Deadlock(msgspec.Struct, frozen=True):
    """No plan: the VMs that cannot make their step, and why in words.

    `proved`: no sequence of actions at all leads to the target, bypasses included.
    """

    stuck: tuple[str, ...]
    text: str
    proved: bool = False

    @classmethod
    def of(
        cls, work: Work, steps: list[int], times: Times | None = None, *, proved: bool = False
    ) -> Deadlock:
        """Describe the deadlock of these steps (by position), which never start or are too late."""
        names = tuple(dict.fromkeys(work.steps[i].action.vm for i in steps if work.steps[i].vm >= 0))
        if times is not None and (late := _late(work, steps, times)):
            return cls(names, late, proved)
        waits = "wait for each other" if len(names) > 1 else "cannot act"
        ends = "no sequence of actions leads there" if proved else "no order of their actions was found"
        return cls(names, f"{listed(names)} {waits}: {ends}", proved)


def _late(work: Work, steps: list[int], times: Times) -> str:
    """The first step that misses the horizon or a rule about times; empty when none does."""
    arrays = work.arrays
    timings = [rule for rule in arrays.primitives if isinstance(rule, Timing)]
    for i in steps:
        if times.start[i] == NEVER:
            continue
        action, end_s = work.steps[i].action, arrays.seconds(times.end[i])
        who = action.vm or getattr(action, "node", "")
        if times.end[i] > arrays.horizon:
            last_s = f"{arrays.problem.horizon_s:.10g} s"
            return f"{who} would be done at {end_s:.10g} s, after horizon_s, {last_s}: allow the plan more"
        for rule in timings:
            late = rule.when is When.DEADLINE and times.end[i] > rule.at
            late |= rule.when is When.NO_DELAY and times.start[i] > arrays.latest(0.0)
            if late and work.steps[i].vm in rule.vms:
                start_s = arrays.seconds(times.start[i])
                named = arrays.problem.constraints[rule.rule]
                return f"{who} would act from {start_s:.10g} to {end_s:.10g} s, too late for {named}"
    return ""
