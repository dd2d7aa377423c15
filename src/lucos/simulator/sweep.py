"""Executes a sweep on all cores or on a Dask cluster. After an interruption, finished runs are skipped.

Each run has its own folder `KEY=VALUE,.../seed-N`. A run is done if its summary exists and has identical
settings. `sweep.json` has each run's state: todo, in progress, done, failed.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import tempfile
from collections.abc import Callable, Sequence
from enum import StrEnum
from importlib import import_module
from multiprocessing.connection import wait
from multiprocessing.context import SpawnProcess
from pathlib import Path
from typing import Any, Generic, Protocol, TypeVar

import msgspec

from lucos.common.atomic_files import write_atomically
from lucos.common.errors import EnvironmentMissing, InputError, LucError, OperationFailed, Unreachable
from lucos.simulator.inputs.scenario_files import Run
from lucos.simulator.reports.digest import INDEX as INDEX
from lucos.simulator.run import SUMMARY, InvariantsMode, Progress, run_one
from lucos.simulator.scenario import Scenario, settings_of

FAILURE = "failure.json"
DASK_TIMEOUT_S = 10.0


class RunState(StrEnum):
    TODO = "todo"
    RUNNING = "in progress"
    DONE = "done"
    FAILED = "failed"


class Swept(Protocol):
    """A run of the simulator or of an experiment."""

    @property
    def name(self) -> str: ...
    @property
    def keys(self) -> dict[str, Any]: ...
    @property
    def seed(self) -> int: ...
    @property
    def settings(self) -> dict[str, Any]: ...
    @property
    def folder(self) -> str: ...


R = TypeVar("R", bound=Swept)


class SweepIndex(Generic[R]):
    """The runs, their folders under `out_dir` and their states; `changed` is called at each change.

    Raises `InputError` when two runs would share a folder, or the folder cannot be written to.
    """

    def __init__(self, runs: Sequence[R], out_dir: Path, *, changed: Callable[[Any], None]) -> None:
        self.runs = {run.folder: run for run in runs}
        if len(self.runs) < len(runs):
            raise InputError("two runs of the sweep are the same", hint="a value or a seed is there twice")
        self.out_dir = out_dir
        self.states = dict.fromkeys(self.runs, RunState.TODO)
        self.reasons: dict[str, str] = {}
        self._changed = changed
        for folder, run in self.runs.items():
            if _is_done(out_dir / folder, run):
                self.states[folder] = RunState.DONE
        try:
            out_dir.mkdir(parents=True, exist_ok=True)
            self._tell()
        except OSError as error:
            raise InputError(f"cannot write to {out_dir}: {error.strerror}") from None

    def count(self, state: RunState) -> int:
        return list(self.states.values()).count(state)

    def todo(self) -> list[str]:
        """The folders of the runs that are not done."""
        return [folder for folder, state in self.states.items() if state is not RunState.DONE]

    def summaries(self) -> list[dict[str, Any]]:
        """The summaries of all runs that are done, in their order."""
        done = (folder for folder, state in self.states.items() if state is RunState.DONE)
        return [json.loads((self.out_dir / folder / SUMMARY).read_bytes()) for folder in done]

    def enter(self, folder: str, state: RunState, reason: str = "") -> None:
        self.states[folder] = state
        if state is RunState.FAILED:
            self.reasons[folder] = reason
        self._tell()

    def _tell(self) -> None:
        rows = [
            {
                "folder": folder,
                "keys": run.keys,
                "seed": run.seed,
                "state": self.states[folder],
                **({"reason": self.reasons[folder]} if folder in self.reasons else {}),
            }
            for folder, run in self.runs.items()
        ]
        name = next(iter(self.runs.values())).name
        index = msgspec.json.encode({"scenario": name, "runs": rows})
        write_atomically(self.out_dir / INDEX, msgspec.json.format(index, indent=2))
        self._changed(self)

    def raise_failed(self) -> None:
        """Raises `OperationFailed` when runs failed."""
        failed = [folder for folder, state in self.states.items() if state is RunState.FAILED]
        if failed:
            first = failed[0]
            raise OperationFailed(
                f"{len(failed)} of {len(self.runs)} runs failed; {first}: {self.reasons[first]}",
                hint="fix the cause, then repeat the command: it skips finished runs",
            )


class Sweep(SweepIndex[Run]):
    """Runs of the simulator."""

    def __init__(
        self,
        runs: Sequence[Run],
        out_dir: Path,
        *,
        laws: InvariantsMode = "light",
        changed: Callable[[Sweep], None],
    ) -> None:
        self._invariants: InvariantsMode = laws
        super().__init__(runs, out_dir, changed=changed)

    # --- On this machine ----------------------------------------------------------------------------------

    def run_here(self, jobs: int) -> None:
        """Execute the pending runs in separate processes, `jobs` at a time. An interrupt stops them."""
        context = multiprocessing.get_context("spawn")
        waiting = self.todo()
        under_way: dict[str, SpawnProcess] = {}
        try:
            while waiting or under_way:
                while waiting and len(under_way) < jobs:
                    folder = waiting.pop(0)
                    run = self.runs[folder]
                    arguments = (run, self.out_dir / folder, self._invariants, os.getpid())
                    process = context.Process(target=_work, args=arguments)
                    process.start()
                    under_way[folder] = process
                    self.enter(folder, RunState.RUNNING)
                wait([process.sentinel for process in under_way.values()])
                for folder, process in list(under_way.items()):
                    if not process.is_alive():
                        del under_way[folder]
                        self._ended(folder, process)
        finally:
            for process in under_way.values():
                process.terminate()
            for folder, process in under_way.items():
                process.join()
                self.enter(folder, RunState.TODO)

    def _ended(self, folder: str, process: SpawnProcess) -> None:
        process.join()
        path = self.out_dir / folder
        if process.exitcode == 0 and _is_done(path, self.runs[folder]):
            self.enter(folder, RunState.DONE)
        elif (path / FAILURE).exists():
            self.enter(folder, RunState.FAILED, json.loads((path / FAILURE).read_bytes())["reason"])
        else:
            self.enter(folder, RunState.FAILED, f"its process ended with {process.exitcode}")

    # --- Over a Dask cluster --------------------------------------------------------------------------------

    def run_on_dask(self, address: str) -> None:
        """Execute the pending runs through the Dask scheduler at `address`, and fetch their files.

        Raises `EnvironmentMissing` without Dask, `Unreachable` when no scheduler answers.
        """
        try:
            dask: Any = import_module("distributed")
        except ImportError:
            raise EnvironmentMissing("Dask is not installed", hint="pip install 'lucos[dask]'") from None
        try:
            client = dask.Client(address, timeout=DASK_TIMEOUT_S, set_as_default=False)
        except (OSError, ValueError) as error:
            hint = "give the address of a Dask scheduler, such as tcp://head:8786"
            raise Unreachable(f"no Dask scheduler answers at {address}: {error}", hint=hint) from None
        with client:
            futures: dict[Any, str] = {}
            for folder in self.todo():
                future = client.submit(
                    _work_remotely, self.runs[folder], self._invariants, pure=False, retries=0
                )
                futures[future] = folder
                self.enter(folder, RunState.RUNNING)
            try:
                for future in dask.as_completed(list(futures), loop=client.loop):
                    self._collect_result(futures[future], future)
            finally:
                client.cancel(list(futures))

    def _collect_result(self, folder: str, future: Any) -> None:
        try:
            files: dict[str, bytes] = future.result()
        except Exception as error:
            self.enter(folder, RunState.FAILED, _reason(error))
            return
        path = self.out_dir / folder
        path.mkdir(parents=True, exist_ok=True)
        # The summary last: it says that the run is done.
        for name in sorted(files, key=lambda name: name == SUMMARY):
            write_atomically(path / name, files[name])
        self.enter(folder, RunState.DONE)


def _is_done(path: Path, run: Swept) -> bool:
    try:
        summary = json.loads((path / SUMMARY).read_bytes())
    except (OSError, ValueError):
        return False
    settings = json.loads(msgspec.json.encode(run.settings))
    found = summary.get("settings")
    if found != settings and isinstance(run, Run):
        found = _with_defaults(found)
    return bool(found == settings and summary.get("seed") == run.seed)


def _with_defaults(settings: object) -> object:
    """Add defaults for the settings that a summary of an earlier release lacks. None if it is invalid."""
    try:
        return json.loads(msgspec.json.encode(settings_of(msgspec.convert(settings, Scenario))))
    except (msgspec.ValidationError, InputError):
        return None


def _reason(error: Exception) -> str:
    return error.message if isinstance(error, LucError) else f"{type(error).__name__}: {error}"


class _Orphaned(BaseException):
    """The parent process has ended."""


def _work(run: Run, path: Path, laws: InvariantsMode, parent: int) -> None:
    """One run in a process of its own; the parent handles ctrl-C."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    (path / FAILURE).unlink(missing_ok=True)

    def watch(_: Progress) -> None:
        if os.getppid() != parent:
            raise _Orphaned

    try:
        run_one(run.scenario, run.seed, path, progress=watch, laws=laws)
    except _Orphaned:
        raise SystemExit(1) from None
    except Exception as error:
        path.mkdir(parents=True, exist_ok=True)
        write_atomically(path / FAILURE, msgspec.json.encode({"reason": _reason(error)}))
        raise SystemExit(1) from None


def _work_remotely(run: Run, laws: InvariantsMode) -> dict[str, bytes]:
    """One run on another machine: the files it wrote, by name."""
    with tempfile.TemporaryDirectory() as folder:
        run_one(run.scenario, run.seed, Path(folder), laws=laws)
        return {path.name: path.read_bytes() for path in sorted(Path(folder).iterdir())}
