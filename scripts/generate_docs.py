"""Writes the parts of docs/ that come from the code, between `<!-- generated: NAME -->` and `<!-- end -->`.

With --check it writes nothing and exits 1 when a page is outdated.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
import tomllib
import warnings
from collections.abc import Iterable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any, get_args, get_origin

import msgspec
import typer
from release_record import manual_table
from typer.main import get_command

from lucos.agent.catalog import TABLE
from lucos.api import alerts, answers, backups, diskstream, metrics, protocol, releases, web
from lucos.api.requests import REQUESTS, JobFile, VeFile
from lucos.cli.main import app, sections
from lucos.common import errors
from lucos.compat.command_line import RENAMED, RESHAPED
from lucos.compat.moved_modules import MOVED
from lucos.control import config
from lucos.disks.state.record import DISK_LIFE
from lucos.hypervisors.adapters import Driver
from lucos.hypervisors.command import protocol as program
from lucos.model import VE_LIFE, VM_LIFE, Event
from lucos.model.conditions import Condition
from lucos.model.lifecycle import VOLUME_LIFE
from lucos.model.ve.backup import Keep, Schedule
from lucos.model.ve.vjob import Exit
from lucos.monitoring.metrics import MEANINGS
from lucos.placement import Budget
from lucos.policies import Decision, Host, Job, State, Vm
from lucos.simulator import scenario
from lucos.simulator.inputs import platform_table, vms_table
from lucos.simulator.outputs import trace_rows
from lucos.simulator.traces import columns

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
NEXT = "\n\n"
_MEANING = re.compile(r"^`(\w+)`: (.+(?:\n(?!`\w+`: |\n).+)*)\n?", re.MULTILINE)
_BLOCK = re.compile(r"(<!-- generated: (\S+) -->\n).*?(<!-- end -->)", re.DOTALL)


def parse_doc(struct: type[msgspec.Struct]) -> tuple[str, dict[str, str]]:
    """A struct's docstring: its text, and what its (and its bases') lines "`field`: meaning" say."""
    meanings: dict[str, str] = {}
    for cls in reversed(struct.__mro__):
        found = _MEANING.findall(inspect.cleandoc(cls.__dict__.get("__doc__") or ""))
        meanings |= {name: " ".join(meaning.split()).removesuffix(".") for name, meaning in found}
    return _MEANING.sub("", inspect.cleandoc(struct.__doc__ or "")).strip(), meanings


def table(rows: list[list[str]]) -> str:
    """A Markdown table; the first row is its head, and a column that is empty below it is left out."""
    used = [any(row[column] for row in rows[1:]) for column in range(len(rows[0]))]
    rows.insert(1, ["---"] * len(used))
    kept = [[cell for cell, shown in zip(row, used, strict=True) if shown] for row in rows]
    return "".join(f"| {' | '.join(row)} |\n" for row in kept)


def default_of(field: Any) -> Any:
    """The default value of a field, or `NODEFAULT`."""
    made = field.default_factory
    return field.default if made is msgspec.NODEFAULT else made()


def shown(value: Any) -> str:
    """Formats a default value. Empty for a required field."""
    if value is msgspec.NODEFAULT:
        return ""
    if value is msgspec.UNSET:
        return "left out"
    return f"`{value:g}`" if isinstance(value, float) else f"`{msgspec.json.encode(value).decode()}`"


def fields_table(struct: type[msgspec.Struct]) -> str:
    """A Markdown table of a struct's fields: name, type, default and meaning, as far as any has one."""
    kinds = {
        name: kind for cls in reversed(struct.__mro__) for name, kind in inspect.get_annotations(cls).items()
    }
    _, meanings = parse_doc(struct)
    rows = [["field", "type", "default", "meaning"]]
    for field in msgspec.structs.fields(struct):
        kind = f"`{kinds[field.name]}`".replace(" | msgspec.UnsetType", "").replace("|", r"\|")
        rows.append([f"`{field.encode_name}`", kind, shown(default_of(field)), meanings.get(field.name, "")])
    return table(rows)


def meanings_table(struct: type[msgspec.Struct]) -> str:
    """As `fields_table`, for readers who write JSON and no Python."""
    meanings, rows = parse_doc(struct)[1], [["field", "meaning", "default"]]
    for field in msgspec.structs.fields(struct):
        default = "" if field.required else f"`{msgspec.json.encode(default_of(field)).decode()}`"
        rows.append([f"`{field.name}`", meanings[field.name], default])
    return table(rows)


def section(struct: type[msgspec.Struct]) -> str:
    """A headed table of fields, with what the struct's docstring says above it."""
    text, _ = parse_doc(struct)
    return f"### {struct.__name__}\n\n" + (f"{text}\n\n" if text else "") + fields_table(struct)


def agent_config() -> str:
    """A section for each table of `agent.toml`. Tables with equal fields and defaults are shown once."""
    placed: dict[str, str] = {}
    parts: list[str] = []

    def add(name: str, settings: msgspec.Struct | type[msgspec.Struct]) -> None:
        struct = settings if isinstance(settings, type) else type(settings)
        text, meanings = parse_doc(struct)
        rows, inner = [["field", "default", "meaning"]], []
        for field in msgspec.structs.fields(struct):
            value = getattr(settings, field.name) if struct is not settings else default_of(field)
            if isinstance(value, msgspec.Struct):
                if (key := repr(value)) not in placed:
                    placed[key] = f"{name}.{field.name}"
                    inner.append((placed[key], value))
                default = f"[its table](#{placed[key].replace('.', '')})"
            else:
                default = shown(msgspec.UNSET if value is None else value)  # TOML has no null
            rows.append([f"`{field.name}`", default, meanings[field.name]])
        title = text.removeprefix(f"[{name}]: ")
        parts.append(f"### [{name}]\n\n{title[0].upper()}{title[1:]}\n\n{table(rows)}")
        for path, value in inner:
            add(path, value)

    for part in msgspec.structs.fields(config.AgentConfig):
        add(part.name, part.type if part.required else part.default)
    return "\n".join(parts)


def api_structs() -> str:
    structs = (
        answers.VmRow,
        answers.NodeRow,
        Condition,
        answers.VeRow,
        answers.VjobRow,
        Exit,
        answers.CheckpointRow,
        answers.Info,
        answers.Outcome,
        answers.DrainReport,
        releases.HostRelease,
        answers.Proposal,
        answers.ImageList,
        answers.ImageRow,
        answers.ImageDetails,
        answers.ImageVersion,
        answers.VersionRow,
        answers.ImageDiff,
        answers.ByteRange,
        answers.ImageCollection,
        answers.ImageVerification,
        answers.DamageRow,
        backups.BackupRow,
        backups.TargetRow,
        backups.TargetAccess,
        backups.ScheduleRow,
        backups.BackupVerification,
        backups.BackupsPruned,
        alerts.AlertRow,
        alerts.ReceiverRow,
        alerts.Mail,
        metrics.ScrapeTarget,
        Keep,
        Schedule,
        VeFile,
        JobFile,
        web.WebState,
        web.WebSettings,
        web.WebHost,
        web.UserRow,
        web.TokenRow,
        web.NewToken,
        web.Identity,
        web.AuditRow,
        web.EventPage,
        answers.OperationRow,
        Event,
    )
    return "\n".join(section(struct) for struct in structs)


def _as_json(default: object) -> str:
    return "left out" if default is msgspec.UNSET else msgspec.json.encode(default).decode()


def operations() -> str:
    """A table of the API operations; arguments with a default may be left out."""
    rows = ["| op | args | result | needs | id | |", "| --- " * 6 + "|"]
    for op, request in REQUESTS.items():
        fields = [
            field.name if field.required else f"{field.name} = {_as_json(default_of(field))}"
            for field in msgspec.structs.fields(request)
        ]
        kind = request.result_type()
        result = re.sub(r"\w+\.", "", str(kind) if get_args(kind) else kind.__name__)
        about = " ".join((vars(request)["__doc__"] or "").split())  # a table's row is one line
        args, entry = ", ".join(f"`{field}`" for field in fields), TABLE[request]
        rows.append(
            f"| `{op}` | {args} | `{result}` | {entry.needs} | {'yes' if entry.recorded else ''} | {about} |"
        )
    return "\n".join(rows).replace("`NoneType`", "null") + "\n"


def module_text(module: object) -> str:
    """A module's docstring without its first line, which is its title."""
    return inspect.cleandoc(module.__doc__ or "").partition("\n\n")[2] + "\n"


def commands() -> str:
    """Every `luc` command with its one-line help: a table for each heading of `luc --help`."""

    def rows(group: Any, names: Iterable[str], path: str) -> Iterator[list[str]]:
        context = typer.Context(group)
        for name in names:
            command = group.get_command(context, name)
            if hasattr(command, "list_commands"):
                yield from rows(command, command.list_commands(context), f"{path} {name}")
            else:
                yield [f"`{path} {name}`", command.get_short_help_str(limit=200)]

    current = "\n".join(
        f"## {title}\n\n" + table([["command", "what it does"], *rows(get_command(app), names, "luc")])
        for title, names in sections().items()
    )
    old = [[f"`luc {old}`", f"`luc {new}`"] for old, new in (RENAMED | RESHAPED).items()]
    return f"{current}\n## Older forms\n\n" + table([["still accepted", "current form"], *old])


def moved_modules() -> str:
    rows = [[f"`{old}`", ", ".join(f"`{home}`" for home in homes)] for old, homes in sorted(MOVED.items())]
    return table([["deprecated path", "its names are in"], *rows])


def transitions(life: dict[tuple[Any, Any], Any]) -> str:
    starts: dict[tuple[str, str], list[str]] = {}
    for (start, event), end in life.items():
        starts.setdefault((event, end), []).append(f"`{start}`")
    rows = [[event, ", ".join(states), f"`{end}`"] for (event, end), states in starts.items()]
    return table([["event", "from", "to"], *rows])


def file_docstring(path: Path) -> str:
    return ast.get_docstring(ast.parse(path.read_text())) or ""


def summary(path: Path) -> str:
    """The first line of a file's docstring, without a sentence that refers to the manual."""
    return re.sub(r" (See )?docs/.*", "", file_docstring(path).partition("\n")[0])


def named_table(head: str, texts: Iterable[Iterable[str]]) -> str:
    """A table of pairs of a name and its description."""
    return table([[head, "description"], *([f"`{name}`", text] for name, text in texts)])


def shipped_files(kind: str, folder: str) -> str:
    """The scenarios or experiments in a folder."""
    files = (tomllib.loads(path.read_text()) for path in sorted((ROOT / folder).glob("*.toml")))
    heads = (file.get(kind, file) for file in files)
    return named_table(kind, ((head["name"], head["description"]) for head in heads))


def scenario_tables() -> str:
    """A section for each struct of the scenario's modules whose docstring begins with `[table]: `."""
    parts = []
    for module in (platform_table, vms_table, scenario):
        structs = [each for each in vars(module).values() if isinstance(each, type)]
        for struct in sorted(structs, key=lambda each: str(each.__doc__).startswith("[[")):  # subtables last
            name, _, text = inspect.cleandoc(struct.__doc__ or "").partition(": ")
            if struct.__module__ != module.__name__ or not name.startswith("["):
                continue
            rows = [["field", "default", "choices"]]
            for field in msgspec.structs.fields(struct):
                value = default_of(field)
                omitted = value is None or isinstance(value, msgspec.Struct)
                kind = get_args(field.type)[0] if get_origin(field.type) is tuple else field.type
                choices = ", ".join(f"`{each}`" for each in get_args(kind) if isinstance(each, str))
                rows.append([f"`{field.name}`", shown(msgspec.UNSET if omitted else value), choices])
            parts.append(f"### {name}\n\n{text[0].upper()}{text[1:]}\n\n{table(rows)}")
    return "\n".join(parts)


def driver_functions() -> str:
    rows = []
    for name, function in vars(Driver).items():
        if not name.startswith("_"):
            _, *arguments = inspect.signature(function).parameters
            rows.append((f"{name}({', '.join(arguments)})", " ".join(function.__doc__.split())))
    return named_table("function", rows)


def is_deprecated(module: object, name: str) -> bool:
    with warnings.catch_warnings(record=True, action="always") as caught:
        getattr(module, name)
    return any(f".{name} is deprecated" in str(warning.message) for warning in caught)


def public_names() -> str:
    rows = [["package", "what for", "names"]]
    for path in sorted((ROOT / "src").rglob("__init__.py")):
        if "\n__all__" in path.read_text():
            package = import_module(".".join(path.parent.relative_to(ROOT / "src").parts))
            names = [f"`{name}`" for name in sorted(package.__all__) if not is_deprecated(package, name)]
            if names:
                rows.append([f"`{package.__name__}`", summary(path), ", ".join(names)])
    return table(rows)


def blocks() -> dict[str, str]:
    """Every generated block by its name in the pages."""
    tools = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]
    markers = (marker.split(": ", 1) for marker in tools["pytest"]["ini_options"]["markers"])
    return {
        "release-check": manual_table(),
        "test-markers": named_table("pytest marker", markers),
        "invariant-options": file_docstring(ROOT / "tests/invariants/conftest.py") + "\n",
        "scenarios": shipped_files("scenario", "src/lucos/simulator/scenarios"),
        "scenario-tables": scenario_tables(),
        "experiments": shipped_files("experiment", "experiments"),
        "trace-rows": module_text(trace_rows),
        "trace-columns": module_text(columns),
        "driver-functions": driver_functions(),
        "public-names": public_names(),
        "budget": parse_doc(Budget)[0] + "\n",
        "vm-life": transitions(VM_LIFE),
        "ve-life": transitions(VE_LIFE),
        "disk-life": transitions(DISK_LIFE),
        "volume-life": transitions(VOLUME_LIFE),
        "agent-config": agent_config(),
        "commands": commands(),
        "metrics": table(
            [["metric", "meaning"], *([f"`luc_{name}`", text] for name, text in MEANINGS.items())]
        ),
        "moved-modules": moved_modules(),
        "exit-codes": f"```text\n{module_text(errors).partition(NEXT)[0]}\n```\n",
        "disk-stream": module_text(diskstream),
        "api": f"{module_text(protocol)}\n{operations()}",
        "api-structs": api_structs(),
        "policy-types": "\n".join(section(struct) for struct in (State, Host, Vm, Job, Decision)),
        "program-describe": meanings_table(program.Described),
        "program-board": meanings_table(program.Board),
        "program-started": meanings_table(program.Started),
    }


def refreshed(page: str, made: dict[str, str]) -> str:
    """The page's text with every generated block refreshed; an unknown name is a `KeyError`."""
    return _BLOCK.sub(lambda found: f"{found[1]}{made[found[2]]}{found[3]}", page)


def stale_pages() -> dict[Path, str]:
    """The expected text of each outdated page."""
    made = blocks()
    pages = {path: path.read_text() for path in sorted(DOCS.rglob("*.md"))}
    wanted = {path: refreshed(text, made) for path, text in pages.items()}
    return {path: text for path, text in wanted.items() if text != pages[path]}


def main() -> int:
    stale = stale_pages()
    check = "--check" in sys.argv[1:]
    for path, text in stale.items():
        print(f"{'out of date' if check else 'wrote'}: docs/{path.relative_to(DOCS)}")
        if not check:
            path.write_text(text)
    return 1 if check and stale else 0


if __name__ == "__main__":
    sys.exit(main())
