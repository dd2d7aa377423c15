"""From an experiment file to its runs. Every combination is checked before the first one begins."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterator, Mapping
from copy import copy
from itertools import product
from math import isfinite, prod
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.common.errors import InputError
from lucos.common.plain import counted
from lucos.common.texts import read_text
from lucos.common.tomlfile import Document
from lucos.common.typos import did_you_mean
from lucos.environments.vefile.options import ReadOptions
from lucos.environments.vefile.reader import load_vjob, parse_fleet
from lucos.experiments.file import EVERY_STEP, RUNS_MAX, STEP_FIELDS, Run, Step, Tables, Value, label_of
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model.names import matches
from lucos.model.vm.workload import check_workload
from lucos.policies.source import with_copies

_PARAMETER = re.compile(r"\{\{\s*([\w-]+)\s*\}\}")
_STARTS = ("deploy", "submit")


class _Model(msgspec.Struct):
    hypervisor: FleetSettings


def read_runs(path: Path, sets: Mapping[str, Any], model: Path | None, reading: ReadOptions) -> list[Run]:
    """Read a file's runs. Repetitions are interleaved, so a machine that slows biases no combination."""
    text = read_text(path)
    document = Document(text, str(path))
    for table in document.data:
        for meant in {f"{table}s", table.removesuffix("s")} & {"sweep", *Tables.__struct_fields__} - {table}:
            raise document.error(table, f"the file has no table {table}; did you mean {meant}?")
    sweep = _sweep(document, {key: value for key, value in sets.items() if key != "repeat"})
    if "repeat" in sets:
        document.override("experiment.repeat", sets["repeat"], "--set repeat")
    if model is not None:
        fitted = Document.read(model)
        fitted.convert(_Model)
        for key, value in fitted.data["hypervisor"].items():
            document.override(f"hypervisor.{key}", value, str(model))
    settings = {key: value for key, value in document.data.items() if key not in ("experiment", "published")}
    runs: list[Run] = []
    for values in product(*sweep.values()):
        keys, one = dict(zip(sweep, values, strict=True)), copy(document)
        data = _filled(document.data, keys, document, "")
        one.data = {key: data.pop(key) for key in Tables.__struct_fields__ if key in data}
        try:
            run = Run(keys, 1, one.convert(Tables), settings, str(path.resolve().parent))
            run = _checked(_with_vms(_with_policy(run), path, text, replace(reading, tables=data)), one)
        except InputError as error:
            which = f" (with {label_of(keys)})" if runs else ""
            raise InputError(error.message + which, hint=error.hint) from None
        if (total := prod(map(len, sweep.values())) * run.tables.experiment.repeat) > RUNS_MAX:
            words = f"{total:,} runs: an experiment may have {RUNS_MAX:,}"
            raise document.error("sweep", words, "sweep fewer values, or repeat less often")
        runs.append(run)
    return [replace(run, seed=n + 1) for n in range(runs[0].tables.experiment.repeat) for run in runs]


def _sweep(document: Document, sets: Mapping[str, Any]) -> dict[str, list[Value]]:
    """Takes [sweep] out of the document."""
    sweep = document.data.setdefault("sweep", {})
    if not isinstance(sweep, dict):
        raise document.error("sweep", "sweep must be a table: [sweep]")
    for key, value in sets.items():
        if key not in sweep:
            hint = f"there are {', '.join([*sweep, 'repeat'])}"
            raise InputError(f"--set {key}: [sweep] has no {key}{did_you_mean(key, sweep)}", hint=hint)
        if isinstance(value, str) and re.fullmatch(r"[\d.]+(, ?[\d.]+)+", value):
            raise InputError(f"--set {key}: a list needs brackets", hint=f"--set '{key}=[{value}]'")
        document.override(f"sweep.{key}", value if isinstance(value, list) else [value], f"--set {key}")
    _filled(document.data, dict.fromkeys(sweep, 0), document, "")
    used = _PARAMETER.findall(repr(document.data))
    for key, values in sweep.items():
        place = f"sweep.{key}"
        if key == "repeat":
            raise document.error(place, "repeat belongs under [experiment]")
        if not (isinstance(values, list) and values and all(map(_is_value, values))):
            raise document.error(place, f"{key}: must be a list of numbers or texts", f"{key} = [1, 2, 4]")
        if len(set(values)) < len(values):
            raise document.error(place, f"{key}: a value is there twice", "repeat = 2 runs each twice")
        if key not in used:
            raise document.error(
                place, f"nothing uses {key}", f'write "{{{{{key}}}}}" where its values belong'
            )
    del document.data["sweep"]
    return sweep


def _is_value(value: object) -> bool:
    return isfinite(value) if isinstance(value, float) else isinstance(value, int | str)


def _filled(data: Any, keys: Mapping[str, Value], document: Document, path: str) -> Any:
    """A copy with values in place of `{{parameter}}`. One that stands alone keeps its type."""
    if isinstance(data, dict):
        return {key: _filled(value, keys, document, f"{path}{key}.") for key, value in data.items()}
    if isinstance(data, list):
        return [_filled(value, keys, document, f"{path}{n}.") for n, value in enumerate(data)]
    if not isinstance(data, str):
        return data
    for name in _PARAMETER.findall(data):
        if name not in keys:
            raise document.error(path[:-1], f"[sweep] has no {name}{did_you_mean(name, keys)}")
    alone = _PARAMETER.fullmatch(data)
    return keys[alone[1]] if alone else _PARAMETER.sub(lambda found: str(keys[found[1]]), data)


def _with_policy(run: Run) -> Run:
    """Embed copies of the policy's files in the run, so that results of another version are not reused."""
    given = run.tables.scheduler
    scheduler = replace(
        given, policy=with_copies(given.own_policy, given.policy, Path(run.directory).joinpath)
    )
    copies = {"policy": scheduler.policy.copies} if scheduler.policy.copies else {}
    return replace(run, tables=replace(run.tables, scheduler=scheduler), settings=run.settings | copies)


def _with_vms(run: Run, path: Path, text: str, reading: ReadOptions) -> Run:
    steps = run.tables.step
    if not reading.tables and steps and all(step.do == "local" for step in steps):
        return run
    submit = next((step for step in steps if step.do == "submit"), None)
    if submit is None:
        return replace(run, fleet=parse_fleet(text, file=str(path), reading=reading))
    first = load_vjob(path, "", reading)
    if first.array_size or reading.inputs:
        hint = "count of the step submit says how many vjobs there are"
        raise InputError("[job] of an experiment has no array and no input", hint=hint, file=str(path))
    return replace(
        run, vjobs=tuple(load_vjob(path, f"{first.name}{n + 1}", reading) for n in range(submit.count or 1))
    )


def _checked(run: Run, document: Document) -> Run:
    """The run with a step that deploys its fleet, if the file has none."""
    steps = run.tables.step
    first = (Step("deploy", "deploy"),) if run.fleet and all(step.do != "deploy" for step in steps) else ()
    for n, step in enumerate(steps):
        for field, message in (
            *_wrong_fields(step, document.data["step"][n]),
            *_wrong_targets(step, run),
            *_wrong_order(step, run, (*first, *steps[:n])),
        ):
            raise document.error(f"step.{n}.{field}", message)
    names = [step.name for step in (*first, *steps) if step.name]
    for n, published in enumerate(run.tables.published):
        if published.figure.partition(".")[0] not in names:
            hint = f"a figure is STEP.FIGURE; steps with a name: {', '.join(names)}"
            raise document.error(f"published.{n}.figure", f"no step measures {published.figure}", hint)
        for key in sorted({*published.of, *published.over} - run.keys.keys()):
            raise document.error(f"published.{n}", f"[sweep] has no {key}{did_you_mean(key, run.keys)}")
    return replace(run, tables=replace(run.tables, step=(*first, *steps)))


def _wrong_fields(step: Step, written: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    needed, optional = STEP_FIELDS[step.do]
    for field in written:
        if field not in (known := (*needed, *optional, *EVERY_STEP)):
            yield field, f"{step.do} has no field {field}; there are {', '.join(known)}"
    for field in needed:
        if not written.get(field):
            yield "do", f"{step.do} lacks {field}"
    if step.do == "wait" and len(written.keys() & {"for_s", "until", "command"}) != 1:
        yield "do", "wait needs exactly one of for_s, until and command"
    try:
        check_workload(step.workload or "idle")
    except InputError as error:
        yield "workload", error.in_full


def _wrong_targets(step: Step, run: Run) -> Iterator[tuple[str, str]]:
    if run.fleet:
        found = sum(matches(vm.id, step.vms) for vm in run.vms)
        if not found:
            yield "vms", f"no VM is called {step.vms}; the first one is {run.vms[0].id}"
        if found < (step.count or 0):
            which = "the VE has" if step.vms == "*" else f"{step.vms} matches"
            yield "count", f"count is {step.count}, and {which} only {counted(found, 'VM')}"
    if step.hosts and not fnmatch.filter(run.hosts.names, step.hosts):
        yield "hosts", f"no host is called {step.hosts}; there are h1 to h{run.hosts.count}"
    if step.do == "fault" and not run.spared:
        yield "hosts", "faults hit every host, and the experiment needs one that answers"


def _wrong_order(step: Step, run: Run, before: tuple[Step, ...]) -> Iterator[tuple[str, str]]:
    started = any(other.do in _STARTS for other in before)
    if step.name and any(other.name == step.name for other in before):
        yield "name", f"two steps are called {step.name}"
    if step.do in _STARTS:
        if step.background and step.do == "submit":
            yield "background", "submit does not wait for the vjobs, so it needs no background"
        if started:
            yield "do", "an experiment has one deploy or one submit"
    elif step.until == "finished":
        if not (run.vjobs and started):
            yield "until", "only vjobs finish, and no step before this one submits any"
    elif not (step.do in ("local", "drain", "fault") or step.for_s or (run.fleet and started)):
        yield "do", f"{step.do} needs a fleet, and no step before this one deploys it"
