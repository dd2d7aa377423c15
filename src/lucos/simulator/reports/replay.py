"""Replays a run around an instant: its messages, with loads and partitions before and after."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec

from lucos.actors import Message, actor_of, node_of
from lucos.common.errors import InputError, UnknownObject
from lucos.model import Event, Resources
from lucos.resources.messages import SCHEDULER, Execute, Executed
from lucos.resources.schedulers.dvms import messages as m
from lucos.resources.schedulers.dvms.messages import Renew
from lucos.simulator.outputs.schedule_states import ScheduleStates
from lucos.simulator.outputs.transcript import Transcript
from lucos.simulator.reports.digest import SCENARIO, Run, find_runs
from lucos.simulator.run import ClusterRun
from lucos.simulator.scenario import Scenario

SHOWN_MAX = 12

WORDS_MAX = 120


def find_run(folder: Path, seed: int | None) -> Run:
    """The run of that seed in the folder of a run or of a sweep; raises `InputError` if there is not one."""
    runs = find_runs(folder)
    found = [run for run in runs if seed is None or run.summary.get("seed") == seed]
    if len(found) == 1:
        return found[0]
    if not found:
        known = ", ".join(sorted({str(run.summary.get("seed")) for run in runs}))
        raise InputError(f"{folder} has no run with seed {seed}", hint=f"it has the seeds {known}")
    names = ", ".join(str(run.folder) for run in found[:4])
    more = ", ..." if len(found) > 4 else ""
    raise InputError(f"{folder} has {len(found)} such runs", hint=f"name one: {names}{more}")


def replay(
    folder: Path,
    at_s: float,
    *,
    seed: int | None = None,
    for_s: float = 10.0,
    node: str = "",
    everything: bool = False,
) -> str:
    """Run the scenario of a finished run again and tell the `for_s` seconds around `at_s`, its trace's time.

    Shows events, and messages between nodes from or to their schedulers; with `everything` all deliveries
    but those of timers. With `node`, only what concerns that host. Raises `InputError` when the run is not
    there, is of another kind or does not reach that instant, `UnknownObject` for a host it does not have.
    """
    found = find_run(folder, seed)
    with closing(ClusterRun(_scenario(found), int(found.summary["seed"]))) as run:
        return _transcribe(run, at_s, for_s, node, everything=everything)


def conversation(message: Message) -> str | None:
    """Describe a DVMS protocol message. None for others, such as leases and periodic samples."""
    match message:
        case m.Visit(isp=isp, version=version, members=members):
            return f"Visit {isp} v{version}: will you join {', '.join(members)} and lead?"
        case m.Busy(isp=isp, holder=holder, full=True):
            return f"Busy for {isp}: {holder.node} has no room"
        case m.Busy(isp=isp, holder=holder):
            return f"Busy for {isp}: {holder.node} is held by {holder.isp or 'its own actions'}"
        case m.Joined(isp=isp, version=version, leader=leader, absorbed=absorbed):
            return f"Joined {isp} v{version}: {leader} leads{f', {absorbed} absorbed' if absorbed else ''}"
        case m.State(isp=isp, version=version, snapshot=snapshot):
            load = sum((i.demand for i in snapshot.instances), Resources())
            return f"State {isp} v{version}: {snapshot.node.name} at {load.cpu_pct:.0f} % CPU"
        case m.Apply(isp=isp, version=version):
            return f"Apply {isp} v{version}"
        case m.Applying(isp=isp, version=version, ok=ok):
            return f"Applying {isp} v{version}: {'agreed' if ok else 'refused'}"
        case m.Dissolve(isp=isp, outcome=outcome):
            return f"Dissolve {isp}: {outcome}"
        case m.Blocked(isp=isp, leader=leader, holder=holder):
            return f"Blocked: {isp} led by {leader} waits for {holder}"
        case m.HandOver(to=to, isp=isp, members=members):
            return f"HandOver {isp} to {to}: {', '.join(members)}"
        case m.Freed(node=node):
            return f"Freed: {node}"
        case Executed(ok=ok, error=error):
            return f"Executed: {'ok' if ok else error}"
        case _:
            return None


def in_words(message: Message) -> str:
    """Describe any message, by `conversation` or by its type and fields, truncated to `WORDS_MAX`."""
    text = conversation(message)
    if isinstance(message, Execute):
        action = message.action
        parts = type(action).__name__.lower(), action.vm, " -> ".join(action.nodes)
        text = f"Execute: {' '.join(filter(None, parts))}"
    if text is None:
        fields = (f"{name}={value}" for name, value in msgspec.structs.asdict(message).items())
        text = f"{type(message).__name__} {', '.join(fields)}".rstrip()
    return text if len(text) <= WORDS_MAX else f"{text[: WORDS_MAX - 1]}…"


def between_schedulers(to: str, sender: str) -> bool:
    """Whether a message passes between nodes, from or to a scheduler."""
    return node_of(to) != node_of(sender) and SCHEDULER in (actor_of(to), actor_of(sender))


def _transcribe(run: ClusterRun, at_s: float, for_s: float, node: str, *, everything: bool) -> str:
    scenario = run.scenario
    if node and node not in run.luc.names:
        raise UnknownObject(f"there is no host {node}", hint=f"hosts are {', '.join(run.luc.names[:3])}, ...")
    end_s = run.begin_s + scenario.duration_s
    if not run.begin_s <= at_s <= end_s:
        span = f"the run goes from {run.begin_s:g} to {end_s:g} s"
        raise InputError(f"--at {at_s:g} is outside the run", hint=span)
    schedules = ScheduleStates(_nothing, _nothing, _nothing)
    run.luc.simulation.listeners.append(schedules.hear)
    run.to(max(at_s - for_s / 2.0 - run.begin_s, 0.0))

    def hears(to: str, sender: str) -> bool:
        if node and node not in (node_of(to), node_of(sender)):
            return False
        return to != sender if everything else between_schedulers(to, sender)

    def words(message: Message) -> str | None:
        return None if isinstance(message, Renew) and not everything else in_words(message)

    def sees(event: Event) -> bool:
        return not node or _concerns(event, node)

    transcript = Transcript(run.luc.simulation, words, hears=hears, sees=sees)
    transcript.note(f"{scenario.name}, seed {run.luc.simulation.seed}: {situation(run, schedules, node)}")
    run.to(min(at_s - run.begin_s, scenario.duration_s))
    transcript.note(situation(run, schedules, node))
    run.to(min(at_s + for_s / 2.0 - run.begin_s, scenario.duration_s))
    transcript.note(situation(run, schedules, node))
    return transcript.text()


def _nothing(*_: Any) -> None:
    """A no-op callback: a replay reads only the current state."""


def _scenario(found: Run) -> Scenario:
    try:
        scenario = msgspec.convert(found.settings, Scenario)
    except msgspec.ValidationError as error:
        path = str(found.folder / SCENARIO)
        hint = "another version of luc wrote it: run it again"
        raise InputError(str(error), hint=hint, file=path) from None
    if scenario.kind != "luc":
        raise InputError(f"a run of kind {scenario.kind} has no messages to replay")
    return scenario


def _concerns(event: Event, node: str) -> bool:
    members = event.data.get("members")
    names = [event.node, event.subject, event.data.get("source"), event.data.get("destination")]
    return node in names or (isinstance(members, list) and node in members)


def situation(run: ClusterRun, schedules: ScheduleStates, node: str) -> str:
    """One line with the overloaded hosts (or `node`), the DVMS partitions and the migration count."""
    fleet = run.luc.fleet
    loads = {host.name: 100.0 * host.demand_pct / host.capacity.cpu_pct for host in fleet.hosts}
    busy = [node] if node else [name for name, load in loads.items() if load > 100.0]
    shown = [f"{name} at {loads[name]:.0f} % CPU" for name in busy[:SHOWN_MAX]]
    partitions = [
        f"partition {name} of {', '.join(members)}"
        for name, members in schedules.partitions().items()
        if not node or node in members
    ]
    return "; ".join(
        (
            ", ".join(shown) + _more(busy) if shown else "no host in violation",
            "; ".join(partitions[:SHOWN_MAX]) + _more(partitions) if partitions else "no partition",
            f"{len(fleet.migrations())} migrations under way",
        )
    )


def _more(items: list[str]) -> str:
    return f" and {len(items) - SHOWN_MAX} more" if len(items) > SHOWN_MAX else ""
