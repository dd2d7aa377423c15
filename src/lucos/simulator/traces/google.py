"""The traces of Google's clusters: tasks with what they ask for, and what they use every five minutes.

Times are in microseconds, CPU and memory are parts of the largest machine.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from lucos.simulator.traces.downloads import rows_in
from lucos.simulator.traces.recorder import Recorder

_US = 1e6
_WRONG = "not a row of Google's trace"


class _Event(NamedTuple):
    """A task is scheduled (`begins`), or it ends."""

    time_us: float
    task: str
    job: str
    begins: bool
    cpu: float
    memory: float


def google_2011(path: Path, recorder: Recorder) -> None:
    """task_events and task_usage of clusterdata-2011-2."""
    _tasks(_events_2011(path), recorder)
    with rows_in(path, r"task_usage/part[^/]*\.csv(\.gz)?$", _WRONG) as rows:
        for row in rows:
            start_us, _, job, index, _, cpu = row[:6]
            _use(recorder, f"{job}/{index}", float(start_us), float(cpu or "nan"))
    recorder.cores_to_percent()


def _events_2011(path: Path) -> Iterator[_Event]:
    with rows_in(path, r"task_events/part[^/]*\.csv(\.gz)?$", _WRONG) as rows:
        for row in rows:
            time_us, _, job, index, _, kind, _, _, _, cpu, memory = row[:11]
            # 1 schedule; 2 evict, 3 fail, 4 finish, 5 kill, 6 lost.
            if 1 <= int(kind) <= 6:
                size = float(cpu or 0), float(memory or 0)
                yield _Event(float(time_us), f"{job}/{index}", job, kind == "1", *size)


class _Resources(msgspec.Struct):
    cpus: float | None = None
    memory: float | None = None


class _InstanceEvent(msgspec.Struct):
    time: int = 0
    type: int = 0
    collection_id: int = 0
    instance_index: int = 0
    collection_type: int | None = 0
    resource_request: _Resources | None = None


class _InstanceUsage(msgspec.Struct):
    start_time: int = 0
    collection_id: int = 0
    instance_index: int = 0
    collection_type: int | None = 0
    average_usage: _Resources | None = None


def google_2019(path: Path, recorder: Recorder) -> None:
    """instance_events and instance_usage of one cell, as JSON lines. Alloc sets only reserve room."""
    _tasks(_events_2019(path), recorder)
    decoder = msgspec.json.Decoder(_InstanceUsage, strict=False)
    with rows_in(path, r"instance_usage[^/]*\.json(\.gz)?$", _WRONG, iter) as lines:
        for said in map(decoder.decode, lines):
            cpu = said.average_usage.cpus if said.average_usage else None
            if not said.collection_type:
                task = f"{said.collection_id}/{said.instance_index}"
                _use(recorder, task, said.start_time, np.nan if cpu is None else cpu)
    recorder.cores_to_percent()


def _events_2019(path: Path) -> Iterator[_Event]:
    decoder = msgspec.json.Decoder(_InstanceEvent, strict=False)
    with rows_in(path, r"instance_events[^/]*\.json(\.gz)?$", _WRONG, iter) as lines:
        for said in map(decoder.decode, lines):
            # 3 schedule; 4 evict, 5 fail, 6 finish, 7 kill, 8 lost.
            if 3 <= said.type <= 8 and not said.collection_type:
                job, asked = str(said.collection_id), said.resource_request or _Resources()
                task = f"{job}/{said.instance_index}"
                yield _Event(said.time, task, job, said.type == 3, asked.cpus or 0.0, asked.memory or 0.0)


def _tasks(events: Iterator[_Event], recorder: Recorder) -> None:
    """A VM for each task, from its first start to its last end; the times between them are not told apart."""
    tasks: dict[str, list[float]] = {}
    jobs: dict[str, str] = {}
    for event in events:
        task = tasks.setdefault(event.task, [np.inf, -np.inf, 0.0, 0.0])
        jobs[event.task] = event.job
        if event.begins:
            recorder.left_out["pauses between two runs of a task"] += task[1] > -np.inf
            task[0], task[1] = min(task[0], event.time_us), -np.inf
        else:
            task[1] = event.time_us
        task[2], task[3] = max(task[2], event.cpu), max(task[3], event.memory)
    wishes = recorder.wishes
    for name, (start_us, end_us, cpu, memory) in tasks.items():
        # A task without a start began before the trace.
        start_s = 0.0 if start_us == np.inf else start_us / _US
        end_s = np.inf if end_us == -np.inf else max(end_us / _US, start_s)
        size = cpu * wishes.machine_cores, memory * wishes.machine_memory_mib
        recorder.vm(name, jobs[name], start_s, end_s, *size)
    recorder.choose()


def _use(recorder: Recorder, task: str, start_us: float, cpu: float) -> None:
    number = recorder.numbers.get(task)
    if number is not None:
        recorder.sample(number, start_us / _US, cpu * recorder.wishes.machine_cores)
