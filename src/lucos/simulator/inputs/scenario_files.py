"""Scenario files: read, overridden by `--set`, and multiplied by their `[sweep]` into runs.

Everything is checked before the first run begins.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from itertools import product
from pathlib import Path
from typing import Any

import msgspec
from msgspec.inspect import StructType

from lucos.common.bad_values import field_info
from lucos.common.errors import InputError
from lucos.common.texts import suggestion
from lucos.common.tomlfile import Document, read_value
from lucos.common.typos import did_you_mean
from lucos.policies.settings import file_of, is_policy
from lucos.policies.source import with_copies
from lucos.simulator.inputs.host_inventory import read_inventory
from lucos.simulator.inputs.validation import problems
from lucos.simulator.scenario import TABLES, Scenario, guests_of, settings_of
from lucos.simulator.traces.columns import Trace
from lucos.simulator.traces.sample import there
from lucos.simulator.workload.injectors import stream_of

SHIPPED = Path(__file__).parents[1] / "scenarios"

# The short keys of --set and [sweep]; the others are written with their table (load.slots).
SHORT: dict[str, dict[str, str]] = {
    "luc": {
        "hosts": "platform.hosts",
        "sites": "platform.sites",
        "vms_per_host": "vms.per_host",
        "placement": "vms.placement",
        "mean_pct": "load.mean_pct",
        "sigma_pct": "load.sigma_pct",
        "interval_s": "load.interval_s",
        "trace": "load.trace",
        "crash_period_s": "faults.crash_period_s",
        "strategy": "scheduler.strategy",
        "variant": "scheduler.dvms.variant",
        "fidelity": "overlay.fidelity",
        "duration_s": "duration_s",
        "seed": "seed",
    },
    "cloudsim": {
        "strategy": "cloudsim.strategy",
        "hosts": "cloudsim.hosts",
        "vms": "cloudsim.vms",
        "trace": "cloudsim.trace",
        "seed": "seed",
    },
    "vjobs": {
        "strategy": "vjobs.queue.policy.policy",
        "hosts": "vjobs.hosts",
        "vjobs": "vjobs.vjobs",
        "seed": "seed",
    },
}


class Run(msgspec.Struct, frozen=True):
    """One run of a scenario. `keys` are the sweep's values for it, as `--set` would give them."""

    keys: dict[str, Any]
    scenario: Scenario

    @property
    def seed(self) -> int:
        return self.scenario.seed

    @property
    def name(self) -> str:
        return self.scenario.name

    @property
    def settings(self) -> dict[str, Any]:
        return settings_of(self.scenario)

    @property
    def folder(self) -> str:
        return folder_of(self.keys, self.seed)


def folder_of(keys: Mapping[str, Any], seed: int) -> str:
    """Where the results of a run go, relative to those of its sweep."""
    name = ",".join(f"{key}={_plain(value)}" for key, value in keys.items())
    return f"{name or 'all'}/seed-{seed}"


def _plain(value: object) -> str:
    return "".join(c if c.isalnum() or c in "._+-" else "-" for c in str(value))


def scenario_path(name: str) -> Path:
    """A file, or a shipped scenario by its name; raises `InputError` when there is neither."""
    if Path(name).is_file():
        return Path(name)
    shipped = SHIPPED / f"{name.removesuffix('.toml')}.toml"
    if "/" not in name and shipped.is_file():
        return shipped
    known = sorted(path.stem for path in SHIPPED.glob("*.toml"))
    near = [*known, *map(str, Path(name).parent.glob("*.toml"))]
    raise InputError(
        f"there is no scenario {name}{suggestion(name, near)}",
        hint=f"give a file, or one of {', '.join(known)}",
    )


def load_scenario(path: Path, sets: Sequence[str] = ()) -> Scenario:
    """Load a file's scenario, without its sweep. Raises `InputError` if it is invalid."""
    document = Document.read(path)
    _sweep(document)
    _override(document, sets, {})
    return _checked(document, path)


def load_runs(
    path: Path, sets: Sequence[str] = (), seed: int | None = None, notes: list[str] | None = None
) -> list[Run]:
    """The runs of a file: one, or all of its [sweep]. Keys fixed by `sets` or `seed` are not swept.

    Raises `InputError` if any run is invalid. `notes` gets remarks on the inventory, such as ignored columns.
    """
    document = Document.read(path)
    sweep = _sweep(document)
    _override(document, sets, sweep)
    seeds = sweep.pop("seeds", None)
    paths = {key: _resolved(document, key, sweep, f"{path}: [sweep]") for key in sweep}
    runs = []
    for values in product(*sweep.values()):
        one, keys = deepcopy(document), dict(zip(sweep, values, strict=True))
        for key, value in keys.items():
            one.override(paths[key], value, f"{key} = {value}", key)
        scenario = _checked(one, path, notes)
        chosen = [seed] if seed is not None else _seeds(document, seeds, scenario.seed)
        runs += [Run(keys, msgspec.structs.replace(scenario, seed=n)) for n in chosen]
    if len(runs) > 1:
        _read_loads(runs)
    return runs


def _read_loads(runs: Sequence[Run]) -> None:
    """Raise `InputError` for an invalid load trace now, rather than in each run."""
    read = set()
    for scenario in (run.scenario for run in runs if run.scenario.kind == "luc"):
        load = (scenario.load, scenario.vm_count, scenario.duration_s)
        if scenario.load.trace and load not in read:
            read.add(load)
            names = [guest.name for guest in guests_of(scenario, scenario.seed)]
            next(stream_of(scenario, names, scenario.seed), None)


# --- Overrides ------------------------------------------------------------------------------------


def _override(document: Document, sets: Sequence[str], sweep: dict[str, Any]) -> None:
    """Apply each `--set key=value` and remove the key from the sweep. Raises `InputError` if malformed."""
    assigned = [text.partition("=") for text in sets]
    # The strategy first: it decides which other keys concern the scenario.
    for key, equals, value in sorted(assigned, key=lambda part: part[0] != "strategy"):
        origin = f"--set {key}{equals}{value}"
        if not equals or not key:
            raise InputError(f"{origin}: not of the form key=value", hint="--set hosts=512")
        path = _resolved(document, key, sweep, origin)
        document.override(path, read_value(value), origin)
        for other in [other for other in sweep if _path(document, other) == path]:
            del sweep[other]


def _path(document: Document, key: str) -> str:
    """Expand a short key to its dotted field name."""
    short = SHORT.get(str(document.data.get("kind", "luc")), {})
    return "seed" if key == "seeds" else short.get(key, key)


def _resolved(document: Document, key: str, sweep: Mapping[str, Any], origin: str = "") -> str:
    """Expand a key to its dotted field name. Raises `InputError` if it does not apply to the scenario."""
    kind = str(document.data.get("kind", "luc"))
    path, short = _path(document, key), SHORT.get(kind, {})
    steps = tuple(path.split("."))
    if steps[1:3] == ("policy", "options") and len(steps) == 4 and steps[0] in TABLES.get(kind, ()):
        return path
    info = field_info(Scenario, steps)
    elsewhere = steps[0] not in TABLES.get(kind, ()) if len(steps) > 1 else path not in short.values()
    if info is None or isinstance(info, StructType) or elsewhere:
        tables = ", ".join(TABLES.get(kind, ()))
        hint = f"keys are {', '.join(short)}; fields of the tables {tables} are written TABLE.FIELD"
        raise InputError(f"{origin}: this scenario has no {key}{did_you_mean(key, short)}", hint=hint)
    if len(steps) == 3 and steps[0] == "scheduler":
        table = document.data.get("scheduler", {})
        chosen = next((sweep[each] for each in ("strategy", "scheduler.strategy") if each in sweep), None)
        chosen = chosen or [table.get("strategy", "dvms") if isinstance(table, dict) else ""]
        own = any(is_policy(str(each)) for each in chosen)
        if steps[1] not in (*chosen, "policy", *(("entropy",) if own else ())):
            runs = ", ".join(map(str, chosen))
            words = f"{origin}: {key} concerns the strategy {steps[1]}, this scenario runs {runs}"
            raise InputError(words, hint=f"--set strategy={steps[1]} runs it")
    return path


# --- Sweeps -----------------------------------------------------------------------------------------


def _sweep(document: Document) -> dict[str, Any]:
    """Key -> its values, `seeds` among them; removes [sweep] from the document."""
    table = document.data.get("sweep", {})
    if not isinstance(table, dict):
        raise document.error("sweep", "sweep must be a table: [sweep]")
    found = dict(_flat(table, ""))
    if "seed" in found and "seeds" not in found:
        found["seeds"] = found.pop("seed")
    for key, values in found.items():
        if key != "seeds" and (not isinstance(values, list) or not values):
            hint = f"{key} = [{values}, ...]"
            raise document.error(f"sweep.{key}", f"{key}: must be a list of values, not {values!r}", hint)
    _seeds(document, found.get("seeds"), 0)
    document.data.pop("sweep", None)
    return found


def _flat(table: Mapping[str, Any], path: str) -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _flat(value, f"{path}{key}.")
        else:
            yield path + key, value


def _seeds(document: Document, seeds: Any, first: int) -> list[int]:
    match seeds:
        case None:
            return [first]
        case int() if seeds > 0 and seeds is not True:
            return list(range(first, first + seeds))
        case [_, *_] if all(type(seed) is int and seed >= 0 for seed in seeds):
            return list(dict.fromkeys(seeds))
    raise document.error(
        "sweep.seeds", f"seeds: must be how many, or a list of whole numbers, not {seeds!r}", "seeds = 5"
    )


# --- Checks -----------------------------------------------------------------------------------------


def _checked(document: Document, path: Path, notes: list[str] | None = None) -> Scenario:
    scenario = document.convert(Scenario)
    for table in document.data:
        if isinstance(document.data[table], dict) and table not in TABLES[scenario.kind]:
            words = f"[{table}] does not concern a scenario of kind {scenario.kind}"
            raise document.error(table, words, f"it has {', '.join(TABLES[scenario.kind])}")
    if scenario.kind == "luc":
        scenario = _with_inventory(scenario, document, path, notes)
        for field, message, hint in problems(scenario):
            raise document.error(field, message, hint)
    return _with_policy(_with_trace(scenario, document, path), document, path)


def _with_policy(scenario: Scenario, document: Document, path: Path) -> Scenario:
    """The scenario with copies of its policy's files. So results say what ran, and other machines have it."""
    replace, scheduler, vjobs = msgspec.structs.replace, scenario.scheduler, scenario.vjobs

    def finder(name: str, field: str) -> Callable[[str], Path]:
        table = f"{field.partition('.')[0]}.policy.table"
        return lambda file: _file(file, field if file == file_of(name) else table, document, path)

    if scenario.kind == "vjobs" and is_policy(scenario.strategy):
        find = finder(scenario.strategy, "vjobs.queue.policy.policy")
        policy = with_copies(scenario.strategy, vjobs.policy, find)
        return replace(scenario, vjobs=replace(vjobs, policy=policy))
    if scenario.kind == "luc" and (name := scheduler.own_policy):
        field = "scheduler.strategy" if name == scheduler.strategy else "scheduler.queue.policy.policy"
        policy = with_copies(name, scheduler.policy, finder(name, field))
        return replace(scenario, scheduler=replace(scheduler, policy=policy))
    return scenario


def _with_inventory(scenario: Scenario, document: Document, path: Path, notes: list[str] | None) -> Scenario:
    """The scenario with the hosts of its inventory written out: it is complete without the file."""
    platform = scenario.platform
    if not platform.inventory:
        return scenario
    if platform.host:
        hint = "leave out either of them"
        raise document.error("platform.inventory", "[[platform.host]] says which hosts there are", hint)
    hosts = read_inventory(_file(platform.inventory, "platform.inventory", document, path), notes)
    platform = msgspec.structs.replace(platform, host=hosts, inventory="")
    return msgspec.structs.replace(scenario, platform=platform)


def _with_trace(scenario: Scenario, document: Document, path: Path) -> Scenario:
    """The scenario with the file of its trace, which is beside it or in the folder that LUC_DATA names."""
    if scenario.kind == "cloudsim":
        return _with_day(scenario, document, path)
    if scenario.kind == "vjobs" and scenario.vjobs.trace:
        file = str(_file(scenario.vjobs.trace, "vjobs.trace", document, path))
        return msgspec.structs.replace(scenario, vjobs=msgspec.structs.replace(scenario.vjobs, trace=file))
    load = scenario.load
    if scenario.kind != "luc" or load.kind not in ("planetlab", "csv", "trace"):
        return scenario
    if not load.trace:
        words = f"a load of kind {load.kind} needs a trace"
        raise document.error("load.kind", words, 'add trace = "planetlab/20110303.tar.gz"')
    found = _file(load.trace, "load.trace", document, path)
    if load.kind == "trace" and not (scenario.vms.count or scenario.vms.kind):
        count = len(there(Trace(found), scenario.duration_s))
        scenario = msgspec.structs.replace(scenario, vms=msgspec.structs.replace(scenario.vms, count=count))
    return msgspec.structs.replace(scenario, load=msgspec.structs.replace(load, trace=str(found)))


def _with_day(scenario: Scenario, document: Document, path: Path) -> Scenario:
    """Resolve a CloudSim trace's path. The shipped scenario may lack its trace; the summary says so."""
    trace, field = scenario.cloudsim.trace, "cloudsim.trace"
    found: Path | str | None = trace
    if trace:
        lacks = path.parent == SHIPPED and not document.overridden(field)
        found = _found(trace, path) if lacks else _file(trace, field, document, path)
    cloudsim = msgspec.structs.replace(scenario.cloudsim, trace=str(found or ""))
    return msgspec.structs.replace(scenario, cloudsim=cloudsim)


def _file(name: str, field: str, document: Document, path: Path) -> Path:
    """The file that a field names; raises `InputError` when there is none."""
    found = _found(name, path)
    if found is None:
        folders = _folders(path)
        hint = f"looked in {' and in '.join(map(str, folders))}; LUC_DATA names the folder of traces"
        known = [file.name for folder in folders if folder.is_dir() for file in folder.iterdir()]
        words = f"there is no {field.rpartition('.')[2]} {name}{suggestion(name, known)}"
        raise document.error(field, words, hint)
    return found


def _folders(path: Path) -> list[Path]:
    data = [Path(data) for data in (os.environ.get("LUC_DATA"),) if data]
    return list(dict.fromkeys([path.parent, *data, Path()]))


def _found(trace: str, path: Path) -> Path | None:
    return next((file.resolve() for folder in _folders(path) if (file := folder / trace).exists()), None)
