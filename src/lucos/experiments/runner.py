"""An experiment from its first run to its last. Runs that are finished are not repeated."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.common.atomic_files import write_atomically
from lucos.common.errors import InputError, LucError, OperationFailed, Refused
from lucos.common.file_locks import try_lock
from lucos.common.plain import listed
from lucos.environments.vefile.options import ReadOptions
from lucos.experiments.file import Run, folder_of, label_of
from lucos.experiments.reader import read_runs
from lucos.experiments.real import Lab, RunningCluster, clean_up
from lucos.experiments.results import HEADING, Failure, Heading, Results, failed, finished
from lucos.experiments.steps import Steps
from lucos.experiments.testbeds import Simulator, Testbed
from lucos.simulator.run import SUMMARY
from lucos.simulator.sweep import FAILURE, RunState, SweepIndex


class Experiment:
    """The `runs` of an experiment file. Raises `InputError` if any run is invalid.

    `sets` overrides parameters of [sweep] with a value or a list, and may set `repeat`. `model` is a file
    that `luc experiment fit` wrote.
    """

    def __init__(
        self,
        file: Path | str,
        sets: Mapping[str, Any] | None = None,
        *,
        model: Path | str | None = None,
        reading: ReadOptions | None = None,
    ) -> None:
        self.runs = read_runs(
            Path(file), sets or {}, Path(model) if model else None, reading or ReadOptions()
        )

    def run(
        self,
        directory: Path | str,
        *,
        simulated: bool = False,
        socket: str = "",
        say: Callable[[str], None] = lambda _: None,
    ) -> Results:
        """Do the runs that `directory` lacks. Raises `OperationFailed` at the end if some failed."""
        directory, first = Path(directory), self.runs[0]
        testbed = _testbed(first, directory, simulated, socket)
        settings = {**first.settings, "testbed": testbed.title}
        runs = [replace(run, settings=settings) for run in self.runs]
        with _locked(directory):
            clean_up(directory)
            _check_folder(directory, settings)
            index = SweepIndex(runs, directory, changed=lambda _: None)
            todo = [index.runs[folder] for folder in index.todo()]
            for label, run in {label_of(run.keys): run for run in todo}.items():
                try:
                    testbed.check(run)
                except Refused as error:
                    message = f"with {label}: {error.message}" if label else error.message
                    raise Refused(message, hint=error.hint) from None
            for old in failed(directory):
                if old.settings != settings:  # of a file that has been changed since, before any result
                    (directory / folder_of(old.keys, old.seed) / FAILURE).unlink(missing_ok=True)
            heading = Heading(first.tables.experiment, first.tables.published, testbed.title, (*index.runs,))
            write_atomically(directory / HEADING, msgspec.json.encode(heading))
            if len(todo) < len(runs):
                say(f"{len(runs) - len(todo)} of {len(runs)} runs are done already")
            for number, run in enumerate(todo, len(runs) - len(todo) + 1):
                say(f"run {number} of {len(runs)}: {label_of({**run.keys, 'repeat': run.seed})}")
                _perform(run, testbed, index, say)
        try:
            index.raise_failed()
        except OperationFailed as error:
            remedy = next(filter(None, (_remedy(why, testbed) for why in index.reasons.values())), error.hint)
            hint = f"{remedy}. luc experiment report {shlex.quote(str(directory))} shows results and failures"
            raise OperationFailed(error.message, hint=hint) from None
        return Results(directory)


def _testbed(run: Run, directory: Path, simulated: bool, socket: str) -> Testbed:
    if simulated and socket:
        raise InputError("--simulated asks no agent", hint="leave out --socket")
    if simulated:
        return Simulator()
    if not run.vms:
        return Testbed()
    if socket or run.tables.hosts is None:
        if "scheduler" in run.settings or "{{" in repr(run.settings.get("hosts")):
            hint = "remove [scheduler] and the parameters in [hosts]; a lab needs [hosts] and no --socket"
            raise InputError(
                "an experiment cannot choose the hosts or scheduler of a running cluster", hint=hint
            )
        return RunningCluster(directory, socket)
    return Lab(directory)


def _perform(run: Run, testbed: Testbed, index: SweepIndex[Run], say: Callable[[str], None]) -> None:
    path = index.out_dir / run.folder
    path.mkdir(parents=True, exist_ok=True)

    async def work() -> None:
        # Before the cleaning up, which takes a while and may be interrupted.
        result = await Steps(run, testbed, say).perform()
        write_atomically(path / SUMMARY, msgspec.json.format(msgspec.json.encode(result)))

    index.enter(run.folder, RunState.RUNNING)
    try:
        testbed.perform(run, work)
    except LucError as error:
        say(f"  failed: {error.in_full}")
        failure = Failure(run.keys, run.seed, run.settings, error.message, _remedy(error.message, testbed))
        write_atomically(path / FAILURE, msgspec.json.format(msgspec.json.encode(failure)))
        index.enter(run.folder, RunState.FAILED, error.message)
    else:
        (path / FAILURE).unlink(missing_ok=True)
        index.enter(run.folder, RunState.DONE)


def _remedy(reason: str, testbed: Testbed) -> str:
    """The settings of the file that help against a failure; "" if none is known to."""
    full = re.search(r"has no room: \d+ of \d+ % CPU and (\d+) of (\d+) MiB", reason)
    if full and int(full[1]) > int(full[2]) and testbed.described:
        change = "raise memory_mib"
    elif "dirtied too fast" in reason and testbed.simulated:
        change = (
            "simulated guests are not slowed down to let a migration end: set post_copy or raise link_mibps"
        )
    else:
        return ""
    return f"{change} of [hosts]; changed settings need another folder (-o)"


def _check_folder(directory: Path, settings: dict[str, Any]) -> None:
    """Refuse a folder that has results with other settings, as those may have taken hours."""
    for result in finished(directory):
        if other := list(_differences(result.settings, settings)):
            hint = "choose another folder with -o, or remove this one"
            raise InputError(f"{directory} has results with other settings: {listed(other)}", hint=hint)


def _differences(old: Any, new: Any, place: str = "") -> Iterator[str]:
    """The fields that differ, such as `at_once of step 2 (move)`."""
    if old == new:
        return
    if isinstance(old, dict | None) and isinstance(new, dict | None) and (old or new):
        old, new = old or {}, new or {}
        for key in new | old:
            yield from _differences(old.get(key), new.get(key), f"{key} of {place}" if place else key)
    elif isinstance(old, list) and isinstance(new, list) and all(isinstance(x, dict) for x in old + new):
        if len(old) != len(new):
            yield f"{len(old)} of [[{place}]] there and {len(new)} here"
            return
        for n, (was, now) in enumerate(zip(old, new, strict=True), 1):
            called = was.get("name") or was.get("do")
            yield from _differences(was, now, f"{place} {n}" + (f" ({called})" if called else ""))
    else:
        yield place


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    try:
        directory.mkdir(parents=True, exist_ok=True)
        lock = (directory / ".lock").open("w")
    except OSError as error:
        raise InputError(f"cannot write to {directory}: {error.strerror}", hint="choose another -o") from None
    with lock:
        if not try_lock(lock):
            raise Refused(f"another experiment is running in {directory}", hint="wait for its end")
        yield
