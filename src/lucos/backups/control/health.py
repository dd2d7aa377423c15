"""Backup status for `luc ps` and `luc doctor`. It comes from the registry, so no target is contacted."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from lucos.api.answers import Finding, Status
from lucos.api.backups import OF_CLUSTER
from lucos.backups.control.service import restores
from lucos.common.clock import unix_s
from lucos.common.errors import LucError
from lucos.common.plain import amount, counted
from lucos.control import backup_targets as registry
from lucos.control.agent import AgentContext
from lucos.control.queries.trackers import documents_of
from lucos.environments.backups.records import DAMAGE, PRUNE, SCRUB, UPKEEP, State
from lucos.environments.backups.retention import display_name
from lucos.environments.backups.schedules import Duty, duties
from lucos.environments.records.ves import VES
from lucos.model import VirtualEnvironment
from lucos.storage.backups.restores import Following

CHECK = "backups"
NAMED_MAX = 20
ASK_S = 3.0
"""How long a listing waits for the disk service."""


class Overview(NamedTuple):
    """All backup targets and tasks. `gone` has the leftover states of deleted VEs."""

    targets: list[registry.Known]
    duties: list[Duty]
    gone: list[State]

    def trouble(self, duty: Duty, now_s: float) -> str:
        idle = any(each.record.name == duty.state.target and not each.runner for each in self.targets)
        if idle and duty.schedules and not duty.running and duty.due_s(now_s) <= now_s:
            return f"a backup to {duty.state.target} is due, and no host reaches that target"
        return duty.trouble(now_s)


async def overview(agent: AgentContext, ves: Iterable[VirtualEnvironment] | None = None) -> Overview:
    targets, tagged = await registry.targets(agent), await registry.tag_schedules(agent)
    states = await registry.states(agent) if targets else []
    if ves is None:  # read after the states, or a new VE's state would look orphaned
        ves = await documents_of(agent, VES)
    found = duties(ves, [each.record for each in targets], tagged, states)
    keys = {duty.state.key for duty in found}
    return Overview(targets, found, [state for state, runs in states if not runs and state.key not in keys])


async def _restoring(agent: AgentContext, seen: Overview) -> dict[str, tuple[Status, str]]:
    """The VEs that are still restoring data from a target. Other checks report an unreachable store."""
    by_ve: dict[str, list[Following]] = {}
    with suppress(LucError):
        for each in await restores(agent, ASK_S) if seen.targets else ():
            if each.into != "nowhere":
                by_ve.setdefault("the trash" if each.trashed else each.ve, []).append(each)
    names = {each.record.access.address: each.record.name for each in seen.targets}
    found = {}
    for ve, disks in by_ve.items():
        left = amount(sum(each.total_bytes - each.done_bytes for each in disks))
        target = names.get(disks[0].address, disks[0].address)
        text = f"it needs the target {target}, from which {left} are yet to come"
        if all(each.into == "pool" and each.done_bytes == each.total_bytes for each in disks):
            text = f"it is restored, and needs the target {target} only for checkpoints or older disks"
        error = next((each.error for each in disks if each.error), "")
        copiers = {each.node for each in disks if each.into == "store"}
        if agent.whole and (away := copiers - {"", *agent.present()}):
            error = f"{min(away)} copies them, and does not answer; start it, or luc host rm {min(away)}"
        found[ve] = (Status.ERROR, f"{text}: {error}") if error else (Status.WARNING, text)
    return found


async def troubles_of(agent: AgentContext, ves: Iterable[VirtualEnvironment] | None = None) -> dict[str, str]:
    """By VE, any overdue or failed backup or unfinished restore. Empty if the registry is unreachable."""
    found: dict[str, list[str]] = {}
    with suppress(LucError):
        seen, now_s = await overview(agent, ves), unix_s()
        found = {ve: [text] for ve, (_, text) in (await _restoring(agent, seen)).items()}
        for duty in seen.duties:
            # A backup that runs or waits is no fault of the VM. `luc doctor` still says when it is late.
            if (why := seen.trouble(duty, now_s)) and not (duty.running and duty.state.failures <= 1):
                found.setdefault(duty.state.name, []).append(why)
    return {ve: "; ".join(whys) for ve, whys in found.items()}


async def examine_backups(agent: AgentContext) -> list[Finding]:
    """Check the backups. Skipped if the registry is unreachable, which another check reports."""
    try:
        seen = await overview(agent)
    except LucError:
        return []
    found = [
        Finding(agent.node, CHECK, status, f"{ve}: {text}", "keep the target, and let all hosts reach it")
        for ve, (status, text) in (await _restoring(agent, seen)).items()
    ]
    found += [Finding(agent.node, CHECK, *each) for each in _judge(seen, unix_s())]
    if rest := found[NAMED_MAX:]:
        more = Finding(agent.node, CHECK, Status.WARNING, f"{len(rest)} more", "luc backup schedule ls")
        found[NAMED_MAX:] = [more]
    if seen.targets and not found:
        ves = {duty.state.name for duty in seen.duties if duty.schedules} - {OF_CLUSTER, *UPKEEP}
        return [
            Finding(agent.node, CHECK, Status.OK, f"{counted(len(ves), 'VE')} with a schedule, none late")
        ]
    return found


def _judge(seen: Overview, now_s: float) -> Iterator[tuple[Status, str, str]]:
    names = {each.record.name for each in seen.targets}
    idle = {each.record.name: each.record.access.address for each in seen.targets if not each.runner}
    for name, where in idle.items():
        fix = f"mount it, or start its server; luc backup ls --target {name} says why"
        yield Status.WARNING, f"no host reaches the target {name} at {where}", fix
    for duty in seen.duties:
        name, target = duty.state.name, duty.state.target
        if not (why := duty.trouble(now_s)):
            continue
        status = Status.ERROR if duty.state.error or duty.state.done_s else Status.WARNING
        if target not in names and name != DAMAGE:
            yield status, f"{name}: {why}", "luc backup target add makes one"
        elif name == DAMAGE:
            fix = f"luc backup create makes intact ones; luc backup rm --target {target} deletes these"
            yield status, why, fix
        elif duty.state.stuck and not duty.state.error:
            abandon = f"luc backup prune --target {target} --abandon {min(duty.state.stuck)}"
            yield Status.WARNING, why, f"if that host is permanently lost, or has lost the target: {abandon}"
        elif name == PRUNE:
            other = "only if its credentials may not delete, add it again with --append-only"
            yield Status.WARNING, why, f"luc backup prune --target {target}; {other}"
        elif name == SCRUB:
            yield Status.WARNING, why, f"it is retried within an hour; luc backup verify --target {target}"
        elif name == OF_CLUSTER:
            yield status, f"{display_name(name)}: {why}", f"luc backup create --cluster --target {target}"
        else:
            yield status, f"{name}: {why}", f"luc backup create {name} --target {target}"
