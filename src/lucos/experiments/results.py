"""What a run leaves in its folder, and the statistics of all runs."""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeVar

import msgspec

from lucos.common.errors import InputError
from lucos.experiments.file import About, Hosts, Published, Value, folder_of
from lucos.simulator.reports.compare import Spread, spread
from lucos.simulator.reports.digest import SUMMARY
from lucos.simulator.sweep import FAILURE

HEADING = "experiment.json"


class Guest(msgspec.Struct, frozen=True, omit_defaults=True):
    """A VM in a `Batch`. One with a `duration_s` booted, or moved `to` another host."""

    host: str
    memory_mib: int
    workload: str
    to: str = ""
    duration_s: float = 0.0


class Batch(msgspec.Struct, frozen=True):
    """Boots or migrations that began together, with the other VMs on their hosts: the model's data."""

    kind: Literal["boot", "migration"]
    hosts: Hosts
    guests: tuple[Guest, ...]

    @property
    def durations_s(self) -> list[float]:
        return [guest.duration_s for guest in self.guests if guest.duration_s]


class Result(msgspec.Struct, frozen=True):
    """The result of one run. `figures` are named STEP.FIGURE. `output` has guest output, by step and VM.

    `luc` is the version that did the run. `accel` is kvm or tcg, if known.
    """

    keys: dict[str, Value]
    seed: int
    settings: dict[str, Any]
    figures: dict[str, float] = {}
    output: dict[str, dict[str, str]] = {}
    batches: list[Batch] = []
    luc: str = ""
    accel: str = ""


class Failure(msgspec.Struct, frozen=True):
    """Why a run has no result. `hint` names the settings that may help, where they are known."""

    keys: dict[str, Value]
    seed: int
    settings: dict[str, Any]
    reason: str
    hint: str = ""


Record = TypeVar("Record", Result, Failure)


class Heading(msgspec.Struct, frozen=True):
    about: About
    published: tuple[Published, ...]
    testbed: str
    folders: tuple[str, ...]


class Combination(NamedTuple):
    keys: dict[str, Value]
    runs: int
    figures: dict[str, Spread]


def finished(directory: Path) -> Iterator[Result]:
    return _records(directory, SUMMARY, Result)


def failed(directory: Path) -> Iterator[Failure]:
    return _records(directory, FAILURE, Failure)


def _records(directory: Path, name: str, kind: type[Record]) -> Iterator[Record]:
    for path in sorted(directory.glob(f"*/seed-*/{name}")):
        try:
            yield msgspec.json.decode(path.read_bytes(), type=kind)
        except msgspec.ValidationError:
            raise InputError(
                f"{path} is not the result of an experiment", hint="choose another folder"
            ) from None
        except msgspec.DecodeError:  # cut short by a power failure: the run is not done
            continue


class Results:
    """The finished `runs` in a folder, and its `failures`. Raises `InputError` when it has neither.

    `missing` counts the failures, and the runs that the last command has not done yet.
    """

    def __init__(self, directory: Path | str) -> None:
        self.directory = Path(directory)
        near = [Path("results", self.directory.stem + end) for end in ("", "-simulated")]
        found = " or ".join(str(p) for p in near if p != self.directory and os.path.exists(p / HEADING))
        hint = f"did you mean {found}?" if found else "luc experiment run FILE -o DIR makes them"
        lacking = InputError(f"{directory} has no results of an experiment", hint=hint)
        try:
            self.heading = msgspec.json.decode((self.directory / HEADING).read_bytes(), type=Heading)
        except (OSError, msgspec.DecodeError):
            raise lacking from None
        self.runs = sorted(finished(self.directory), key=_order)
        done = {folder_of(run.keys, run.seed) for run in self.runs}
        failures = {folder_of(run.keys, run.seed): run for run in failed(self.directory)}
        self.failures = sorted((failures[folder] for folder in failures.keys() - done), key=_order)
        if not (self.runs or self.failures):
            raise lacking
        self.missing = len({*self.heading.folders, *failures} - done)
        self.figures = list(dict.fromkeys(name for run in self.runs for name in run.figures))

    def rows(self) -> list[dict[str, Value | None]]:
        """A row for each run: its parameters, `repeat` and its figures. `pandas.DataFrame` takes them."""
        return [
            {**run.keys, "repeat": run.seed, **{name: run.figures.get(name) for name in self.figures}}
            for run in self.runs
        ]

    def groups(self) -> list[list[Result]]:
        """The runs of each combination."""
        return [list(runs) for _, runs in groupby(self.runs, lambda run: run.keys)]

    def combinations(self) -> list[Combination]:
        """Each figure's mean and 95 % confidence interval over the repetitions."""
        return [
            Combination(
                runs[0].keys,
                len(runs),
                {name: spread([r.figures[name] for r in runs if name in r.figures]) for name in self.figures},
            )
            for runs in self.groups()
        ]

    def ours(self, published: Published) -> list[tuple[dict[str, Value], Spread]]:
        """The measurements to compare with a published result, by the other parameters.

        Ratios pair runs with the same repetition number.
        """
        name, found = published.figure, []
        for runs in self.groups():
            keys = runs[0].keys
            if not published.of.items() <= keys.items() or (published.over and keys == keys | published.over):
                continue
            below = {r.seed: r.figures.get(name) for r in self.runs if r.keys == keys | published.over}
            values = [
                run.figures[name] / divisor
                for run in runs
                if name in run.figures and (divisor := below.get(run.seed) if published.over else 1.0)
            ]
            if values:
                found.append(({k: v for k, v in keys.items() if k not in published.of}, spread(values)))
        return found


def _order(run: Result | Failure) -> tuple[Any, ...]:
    return *((isinstance(value, str), value) for value in run.keys.values()), run.seed
