"""Decides which backups are due or overdue. All times are Unix times."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache

import msgspec
from msgspec.structs import replace

from lucos.api.backups import OF_CLUSTER
from lucos.common.errors import InputError
from lucos.common.plain import lasted, listed
from lucos.common.texts import parse_toml
from lucos.common.toml_editor import TomlEditor
from lucos.environments.backups.records import DAMAGE, PRUNE, SCRUB, UPKEEP, State, TagSchedule, TargetRecord
from lucos.environments.backups.retention import boards_of
from lucos.model import VeState, VirtualEnvironment
from lucos.model.ve.backup import Schedule

OF_THE_CLUSTER = Schedule(keep_last=3, keep_daily=14, keep_monthly=12)
RETRY_FIRST_S, RETRY_MAX_S = 60.0, 3600.0
CLOCKS_APART_S = 300.0
_BOOT_TEST = re.compile(r".+-verify-[0-9a-f]{8}")


@dataclass(frozen=True)
class Duty:
    """The backup task of one VE and one target. `schedules` pairs each schedule with its tag, or ""."""

    state: State
    schedules: tuple[tuple[str, Schedule], ...]
    running: bool = False

    def due_s(self, now_s: float) -> float:
        """When the next backup is due. Missed backups are caught up at once, with a single run."""
        state = self.state
        # A time in the future comes from a wrong clock. It must not put backups off.
        done_s, tried_s = (s if s <= now_s + CLOCKS_APART_S else 0.0 for s in (state.done_s, state.tried_s))
        due_s = min(each.due_s(done_s, state.anchor_s) for _, each in self.schedules) if done_s else now_s
        if not state.failures:
            return due_s
        return max(due_s, tried_s + min(RETRY_FIRST_S * 2.0 ** min(state.failures - 1, 16), RETRY_MAX_S))

    def trouble(self, now_s: float) -> str:
        """A description of any problem, or "". A backup is overdue when a whole interval was missed."""
        state = self.state
        if state.name == DAMAGE:
            return f"these backups on {state.target} are damaged: {state.error}"
        what = {PRUNE: "prune of ", SCRUB: "scrub of "}.get(state.name, "backup to ") + state.target
        age = lasted(now_s - state.done_s)
        if state.error and not (self.running and state.failures == 1):
            last = f"; the last good one is {age} old" if state.done_s else ""
            return f"the {what} failed: {state.error}{last}"
        if state.stuck:
            return f"the {what} frees no space, as it waits for {listed(state.stuck.values(), 3)}"
        if not self.schedules or state.name in UPKEEP:
            return ""
        if not state.done_s:
            return "" if self.running else f"there is no {what} yet"
        anchor_s = state.anchor_s or state.done_s
        old = any(now_s > it.due_s(it.due_s(state.done_s, anchor_s), anchor_s) for _, it in self.schedules)
        return f"the newest {what} is {age} old" if old else ""


def schedule_in(source: str) -> Schedule | None:
    """The [backup] of a VE's file. Its record has no field for it, as agents of 0.2.0 would drop that."""
    return _parsed(source) if "backup" in source else None


@lru_cache(maxsize=4096)
def _parsed(source: str) -> Schedule | None:
    try:
        schedule: Schedule | None = msgspec.convert(parse_toml(source).get("backup"), Schedule | None)
        (schedule or Schedule()).check()
    except (InputError, ValueError):  # an API client may send any text as the source
        return None
    return schedule


def with_schedule_of(now: str, earlier: str) -> str:
    """The VE file `earlier`, with its [backup] table replaced by the one in the file `now`."""
    if (schedule := schedule_in(now)) == schedule_in(earlier):
        return earlier
    try:
        editor = TomlEditor(earlier)
    except ValueError:
        return earlier
    editor.data.pop("backup", None)
    editor.data |= {} if schedule is None else {"backup": msgspec.to_builtins(schedule)}
    return editor.text


def duties(
    ves: Iterable[VirtualEnvironment],
    targets: Sequence[TargetRecord],
    tagged: Sequence[TagSchedule],
    states: Iterable[tuple[State, bool]],
) -> list[Duty]:
    """All backup tasks, scheduled or manual. `states` pairs each state with whether it is running.

    A schedule whose target does not exist is included, with an error in its state.
    """
    names = [target.name for target in targets]
    defaults = [replace(it.schedule, target=it.name) for it in targets if it.schedule]
    asked: dict[tuple[str, str], list[tuple[str, Schedule]]] = {}
    existing = {OF_CLUSTER, *UPKEEP}
    for ve in ves:
        existing.add(ve.name)
        for tag, schedule in _schedules_of(ve, tagged, defaults):
            for name in [schedule.target] if schedule.target else names or [""]:
                asked.setdefault((name, ve.name), []).append((tag, schedule))
    for target in targets:
        asked[target.name, OF_CLUSTER] = [("", OF_THE_CLUSTER)]
        if target.scrub_days:
            asked[target.name, SCRUB] = [("", Schedule())]
        if not target.append_only:
            asked[target.name, PRUNE] = [("", Schedule())]
    known = {
        (s.target, s.name): (s, runs)
        for s, runs in states
        if s.name in existing and (s.target.partition("@")[0] if s.name == DAMAGE else s.target) in names
    }
    found = []
    for to, name in sorted({*asked, *(key for key in known if key[1] != SCRUB)}):
        error = "" if to in names else "there is no such target" if to else "the cluster has no target"
        state, running = known.get((to, name), (State(to or "a target", name, error=error), False))
        found.append(Duty(state, tuple(asked.get((to, name), ())), running))
    return found


def _schedules_of(
    ve: VirtualEnvironment, tagged: Sequence[TagSchedule], defaults: Sequence[Schedule]
) -> Iterator[tuple[str, Schedule]]:
    if ve.state is VeState.TERMINATED or (ve.is_part and not ve.vms):
        return
    if own := schedule_in(ve.source):
        yield "", own
    elif not (_BOOT_TEST.fullmatch(ve.name) or any(vm.adopted for vm in ve.vms)):
        yield from (("", each) for each in defaults)
    yield from ((each.tag, each.schedule) for each in tag_schedules_of(ve, tagged))


def tag_schedules_of(ve: VirtualEnvironment, tagged: Iterable[TagSchedule]) -> list[TagSchedule]:
    """The schedules that came with a VE apply until this site has its own."""
    found = [each for each in tagged if each.tag in (ve.tags or ())]
    return [it for it in found if not it.boards] or [it for it in found if {*it.boards} & {*boards_of(ve)}]


def due(all_duties: Iterable[Duty], target: str, now_s: float) -> list[Duty]:
    """The tasks that are due for a target, the most overdue first."""
    mine = [duty for duty in all_duties if duty.state.target == target and duty.schedules]
    waiting = [duty for duty in mine if not duty.running and duty.due_s(now_s) <= now_s]
    return sorted(waiting, key=lambda duty: duty.state.done_s)
