"""Offline placement commands: solve, check, explain. Only `check --lose` may contact an agent."""

from __future__ import annotations

import gc
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from typer.core import TyperCommand

from lucos.cli.hints import usage_message
from lucos.cli.options import Socket
from lucos.cli.output.render import Column, colours_on, rows_for_people, width_of, working
from lucos.cli.signatures import command
from lucos.common.errors import InputError, LucError
from lucos.common.memory_usage import peak_rss_mb
from lucos.common.plain import counted, listed, one_line
from lucos.model import Event, Plan

if TYPE_CHECKING:
    from lucos.placement.problem import Problem, Solution

# The budget suggested after a search without result: LONG_S, or LONGER times the given budget.
LONG_S, LONGER = 60, 5
SOLVED, BAD_INPUT, INFEASIBLE, UNKNOWN, BROKEN = 0, 1, 2, 3, 4
ROWS_MAX = 40

app = typer.Typer()


class Shown(StrEnum):
    TABLE = "table"
    JSON = "json"
    GANTT = "gantt"


class CheckFormat(StrEnum):
    TABLE = "table"
    JSON = "json"


class _Command(TyperCommand):
    """A command that exits with 1 on bad input, because its exit code 2 means infeasible."""

    def make_context(self, *args: Any, **extra: Any) -> Any:
        try:
            return super().make_context(*args, **extra)
        except Exception as error:
            # Typer's usage errors: their class lives in click or in typer, by the version.
            if not hasattr(error, "format_message"):
                raise
            summary = InputError(usage_message(error), hint=f"luc {self.name} --help shows how it is used")
            raise _bad_input(summary) from None

    def invoke(self, ctx: Any) -> Any:
        try:
            return super().invoke(ctx)
        except InputError as error:
            raise _bad_input(error) from None


def _bad_input(error: LucError) -> LucError:
    error.exit_code = BAD_INPUT
    return error


_FORMATS = "JSON of LUC OS or BtrPlace, or an export of RVTools or Proxmox VE"
Instance = Annotated[Path, typer.Argument(help=f"The cluster: {_FORMATS}.")]
Rules = Annotated[
    Path | None, typer.Option(help="A Plasma script with more rules for the instance.", show_default=False)
]


@command(
    app,
    "luc solve cluster.json -o plan.json",
    "luc solve cluster.json.gz --objective migrations,makespan --budget 10 --format gantt",
    "luc solve RVTools_export.xlsx --rules drain.plasma",
    "luc solve cluster.json --rules site.plasma -o plan.svg --summary",
    cls=_Command,
)
def solve(
    instance: Instance,
    objective: Annotated[str, "What to minimise, the most important first: NAME[,NAME]."] = "",
    budget: Annotated[
        float | None,
        typer.Option(min=0.001, max=1e6, help="Seconds to search. Default: a fixed amount of work."),
    ] = None,
    moves: Annotated[
        int | None, typer.Option(min=0, help="Migrate at most this many VMs, beyond those that rules need.")
    ] = None,
    seed: Annotated[int, typer.Option(min=0, max=2**31 - 1, help="Seed of the search.")] = 0,
    output: Annotated[
        Path | None,
        typer.Option("-o", "--output", help="Write the plan here (.svg: as a picture).", show_default=False),
    ] = None,
    form: Annotated[Shown, typer.Option("--format", help="How to print the plan.")] = Shown.TABLE,
    summary: Annotated[bool, "Print one JSON summary instead."] = False,
    rules: Rules = None,
) -> None:
    """Find the best plan after which a cluster satisfies its rules.

    Exits with 0 when solved, 1 for bad input, 2 when proved infeasible, 3 when not known within the budget.
    """
    from lucos.placement.problem import OUT_OF_BUDGET, Budget, Solution, Status
    from lucos.placement.solver.solve import solve as solved

    began_s = time.perf_counter()
    problem = _loaded(instance, rules, objective)
    loaded_s = time.perf_counter()
    with working("solving") as tell, _about(instance):
        if gaps := _gaps(problem):
            solution = Solution(Status.UNKNOWN, reasons=gaps)
        else:
            solution = solved(
                problem, Budget(time_s=budget, seed=seed, moves=moves), _progress_reporter(tell, problem)
            )
    took = {part: solution.stats.get(part, 0.0) for part in ("plan_s", "check_s")}
    took["solve_s"] = max(time.perf_counter() - loaded_s - sum(took.values()), 0.0)
    took["load_s"] = loaded_s - began_s
    if output is not None and solution.solved:
        _write(output, problem, solution, f"{instance.name}: {solution.status}")
    text = _summary(solution, took)
    if summary:
        print(msgspec.json.encode(text).decode())
    elif form is Shown.JSON:
        print(_document(problem, solution).decode())
    else:
        lines = _lines(problem, solution, text, form)
        if typed := _commands(problem, solution.plan):
            lines += ["", "on Proxmox VE, each after the one before it has ended:", *typed]
        if OUT_OF_BUDGET in solution.reasons:
            lines.append(one_line(f"to search longer: {_longer(instance, rules, objective, budget, seed)}"))
        print("\n".join(lines))
    if not solution.solved:
        raise typer.Exit(INFEASIBLE if solution.status == "infeasible" else UNKNOWN)


def _gaps(problem: Problem) -> tuple[str, ...]:
    """The evidence that an export is incomplete."""
    from lucos.placement.exports.inventory import Exported

    return problem.gaps if isinstance(problem, Exported) else ()


def _commands(problem: Problem, plan: Plan) -> list[str]:
    from lucos.placement.exports.inventory import Exported
    from lucos.placement.exports.proxmox import commands

    return commands(problem, plan) if isinstance(problem, Exported) else []


def _longer(instance: Path, rules: Path | None, objective: str, budget: float | None, seed: int) -> str:
    """The same command with more time."""
    given = {"--rules": rules, "--objective": objective, "--seed": seed}
    options = [f"{name} {quote(str(value))}" for name, value in given.items() if value]
    more_s = LONGER * budget if budget else LONG_S
    return " ".join(["luc solve", quote(str(instance)), *options, f"--budget {more_s:g}"])


@command(
    app,
    "luc check cluster.json",
    "luc check cluster.json plan.json --orders",
    "luc check cluster.json --lose 1",
    "luc check --lose site",
    cls=_Command,
)
def check(
    instance: Annotated[
        Path | None, typer.Argument(help=f"The cluster: {_FORMATS}. Default with --lose: the live cluster.")
    ] = None,
    plan: Annotated[
        Path | None, typer.Argument(help="The plan to check. Default: check the current placement.")
    ] = None,
    orders: Annotated[bool, "Also check every order that the dependencies allow."] = False,
    form: Annotated[CheckFormat, typer.Option("--format", help="The output format.")] = CheckFormat.TABLE,
    json: Annotated[bool, typer.Option("--json", hidden=True)] = False,
    rules: Rules = None,
    lose: Annotated[
        str,
        typer.Option(
            metavar="1|2|site|NAMES",
            help="Check that all VMs can fail over after losing 1 or 2 hosts, a site, or named hosts.",
            show_default=False,
        ),
    ] = "",
    socket: Socket = "",
) -> None:
    """Check a plan at every instant, or a cluster as it is, or which hosts it can lose.

    Exits with 0 when everything holds, 1 for bad input, 3 when not known, 4 when something is broken.
    """
    json = json or form is CheckFormat.JSON
    if lose and (plan or orders or (rules and not instance)):
        raise InputError(
            "--lose takes no plan, and --rules only with a file", hint="luc check cluster.json --lose 1"
        )
    if lose:
        _check_losses(instance, rules, lose, json, socket)
        return
    if instance is None:
        raise InputError("name the file of a cluster", hint="luc check --lose 1 asks the running cluster")
    from lucos.placement.interchange import tells_orders
    from lucos.placement.verification.checker import check as checked
    from lucos.placement.verification.checker import check_orders

    problem, judged = _judged(instance, rules, plan)
    if orders and plan is not None and any(s.start_s for s in judged.actions) and not tells_orders(plan):
        raise InputError(f"{plan} has no dependencies between actions", hint="check it without --orders")
    with working("checking"):
        faults = checked(problem, judged)
        if orders:
            faults += check_orders(problem, judged)
    gaps = _gaps(problem)
    if json:
        answer = {"holds": not (faults or gaps), "faults": faults}
        print(msgspec.json.encode(answer | ({"doubts": gaps} if gaps else {})).decode())
    else:
        lines = [one_line(str(fault)) for fault in faults[:ROWS_MAX]]
        lines += [f"... {len(faults) - ROWS_MAX} more"] if len(faults) > ROWS_MAX else []
        lines += [one_line(f"not known: {gap}") for gap in gaps]
        counts = f"{_size(problem)}, {counted(len(judged.actions), 'action')} in {judged.makespan_s:.6g} s"
        print("\n".join(lines or [f"everything holds: {counts}"]))
    if faults or gaps:
        raise typer.Exit(BROKEN if faults else UNKNOWN)


def _check_losses(instance: Path | None, rules: Path | None, lose: str, json: bool, socket: str) -> None:
    from lucos.api import requests
    from lucos.api.client import Client
    from lucos.cli.commands.placement.losses import lines_of
    from lucos.placement.exports.inventory import Exported
    from lucos.placement.losses.exported import exported_losses
    from lucos.placement.losses.live import live_losses, unchecked
    from lucos.placement.losses.survival import cases_of, losses
    from lucos.placement.verification.checker import check as checked

    if instance is None:
        exposure = Client(socket).call(requests.Exposure())
        if exposure.absent:
            _note(
                f"no answer from {', '.join(exposure.absent)}: their capacity and their VMs are not counted"
            )
        answers, untold = live_losses(exposure, lose), unchecked(exposure)
    else:
        problem, nothing = _judged(instance, rules, None)
        if faults := [
            f for f in checked(problem, nothing) if not f.constraint or f.constraint.kind != "running"
        ]:
            first = faults[0]
            rule = f"{first.constraint}: " if first.constraint else ""
            text = rule + first.text.removesuffix(" in the result")
            _note(f"{counted(len(faults), 'fault')} now, which the migrations also fix: {text}")
        if isinstance(problem, Exported):
            answers, untold = exported_losses(problem, lose), [*problem.risks.unchecked]
        else:
            answers, untold = losses(problem, cases_of(problem.cluster, lose)), []
    with working("checking"):
        found = list(answers)
    bad = [loss for loss in found if not loss.borne]
    if json:
        print(msgspec.json.encode({"holds": not bad, "losses": found, "unchecked": untold}).decode())
    else:
        print("\n".join(map(one_line, [*lines_of(found), *(f"not checked: {each}" for each in untold)])))
    if bad:
        raise typer.Exit(BROKEN if any(loss.stranded and loss.proved for loss in bad) else UNKNOWN)


def _note(text: str) -> None:
    print(f"note: {one_line(text)}", file=sys.stderr)


@command(app, "luc explain cluster.json plan.json web1", cls=_Command)
def explain(
    instance: Instance,
    plan: Annotated[Path, "The plan, as luc solve -o wrote it."],
    vm: Annotated[str, "The VM."],
    rules: Rules = None,
) -> None:
    """Explain why a plan moves a VM, or why not.

    Exits with 0, or 1 for bad input.
    """
    from lucos.placement.display.explain import explain as explained

    problem, judged = _judged(instance, rules, plan)
    for gap in _gaps(problem):
        _note(gap)
    text = explained(problem, judged, vm)
    for name in (*problem.cluster.vms, *problem.cluster.nodes):
        text = text if name.isprintable() else text.replace(name, one_line(name))
    print(text)


@contextmanager
def _without_gc() -> Iterator[None]:
    """Disable Python's garbage collector while a problem loads, then exclude the loaded objects from it."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@contextmanager
def _about(file: Path) -> Iterator[None]:
    """Attribute any `InputError` in the block to this file."""
    try:
        yield
    except InputError as error:
        raise InputError(error.message, hint=error.hint, file=str(file)) from None


def _loaded(instance: Path, rules: Path | None, objective: str = "") -> Problem:
    """The problem in a file, with the rules of a script and other objectives, if any."""
    from lucos.placement.exports.inventory import Exported
    from lucos.placement.interchange import load
    from lucos.placement.losses.survival import after_loss, victims

    if instance.suffix.lower() == ".luc":
        hint = f"luc plan {quote(str(instance))} checks it, and plans it for the hosts of a cluster"
        raise InputError("this is a VE file, not a cluster in JSON", hint=hint, file=str(instance))
    if instance.suffix.lower() == ".plasma":
        hint = f"name the cluster first: luc solve cluster.json --rules {quote(str(instance))}"
        raise InputError("these are rules, not a cluster in JSON", hint=hint, file=str(instance))
    with working("reading"), _without_gc():
        problem = load(instance, validated=False)
    if rules is not None:
        from lucos.placement.interchange.scripts import with_rules

        problem = with_rules(problem, rules)
    for note in problem.notes if isinstance(problem, Exported) else ():
        _note(note)
    if down := victims(problem):
        for node, vms in down.items():
            _note(f"{node} is down, so these are off, and to boot elsewhere if they ran: {listed(vms)}")
        problem = after_loss(problem, down)
    return msgspec.structs.replace(problem, objective=_objectives(objective)) if objective else problem


def _judged(instance: Path, rules: Path | None, plan: Path | None) -> tuple[Problem, Plan]:
    """Load and validate a problem, and load the plan to check."""
    from lucos.placement.interchange import load_plan
    from lucos.placement.preparation.validation import validate

    problem = _loaded(instance, rules)
    with _about(instance):
        validate(problem)
    return problem, load_plan(plan, problem) if plan is not None else Plan()


def _objectives(names: str) -> tuple[Any, ...]:
    from lucos.placement.problem import Objective

    known = ", ".join(Objective)
    try:
        chosen = tuple(Objective(name.strip()) for name in names.split(","))
    except ValueError:
        wrong = next(name for name in names.split(",") if name.strip() not in list(Objective))
        raise InputError(f"there is no objective {wrong.strip()!r}", hint=f"there are {known}") from None
    if len(set(chosen)) < len(chosen):
        raise InputError(f"{names}: an objective is named twice")
    return chosen


def _progress_reporter(tell: Any, problem: Problem) -> Any:
    def on_progress(_what: str, best: Solution) -> None:
        text = ", ".join(_values(problem, best))
        tell(Event(0.0, "", "solve", "best so far", text))

    return on_progress


def _values(problem: Problem, solution: Solution) -> list[str]:
    """`migrations 3 (optimal)`, `sum of ends 819 (at least 800)`."""
    from lucos.placement.objectives import objectives_of

    names = [name.replace("_", " ") for name in objectives_of(problem)]
    return [
        f"{name} {value:.10g}" + (f" (at least {bound:.10g})" if bound < value - 1e-6 else "")
        for name, value, bound in zip(names, solution.values, solution.bounds, strict=True)
    ]


def _summary(solution: Solution, took: dict[str, float]) -> dict[str, Any]:
    from lucos.placement.verification.timeline import kind_of

    steps = solution.plan.actions
    peak_mb = peak_rss_mb()
    return {
        "status": solution.status,
        "objective": _one(solution.values),
        "bound": _one(solution.bounds),
        "actions": dict(sorted(Counter(kind_of(step.action) for step in steps).items())),
        "makespan_s": solution.plan.makespan_s,
        "sum_of_ends_s": sum(step.end_s for step in steps),
        **{part: round(took[part], 4) for part in ("load_s", "solve_s", "plan_s", "check_s")},
        "peak_rss_mb": None if peak_mb is None else round(peak_mb, 1),
    }


def _one(values: tuple[float, ...]) -> float | list[float] | None:
    """The number itself when there is one objective; all in order when there are several."""
    return list(values) if len(values) > 1 else values[0] if values else None


_COLUMNS = (
    Column("#", lambda s: str(s.number), right=True, keep=True),
    Column("START", lambda s: f"{s.start_s:.6g}", right=True, keep=True),
    Column("END", lambda s: f"{s.end_s:.6g}", right=True, keep=True),
    Column("ACTION", lambda s: _kind(s), keep=True),
    Column("VM", lambda s: s.action.vm, keep=True),
    Column("WHERE", lambda s: _where(s), keep=True),
    Column("WHY", lambda s: s.reason),
)


def _kind(step: Any) -> str:
    from lucos.placement.verification.timeline import kind_of

    return kind_of(step.action).replace("_", " ")


def _where(step: Any) -> str:
    from lucos.placement.display.gantt import where

    return where(step)


def _lines(problem: Problem, solution: Solution, summary: dict[str, Any], form: Shown) -> list[str]:
    from lucos.placement.display.explain import conflict
    from lucos.placement.objectives import objectives_of
    from lucos.placement.problem import Objective

    steps = solution.plan.actions
    lines: list[str] = []
    if not solution.solved:
        first, *others = map(one_line, conflict(problem, solution))
        lines = [f"{solution.status}: {first}", *others]
    elif not steps:
        broken = dict(zip(objectives_of(problem), solution.values, strict=True)).get(Objective.PENALTY)
        lines = [f"nothing to do: {'every hard rule' if broken else 'everything'} holds as it is"]
    elif form is Shown.GANTT:
        from lucos.placement.display.gantt import text_of

        lines = [text_of(solution.plan, width=width_of(sys.stdout), colour=colours_on(sys.stdout)).rstrip()]
    else:
        # In a truncated table, other actions matter more than changes of allocation.
        ranked = sorted(steps, key=lambda step: _kind(step) == "allocate") if len(steps) > ROWS_MAX else steps
        lines = rows_for_people(ranked[:ROWS_MAX], _COLUMNS)
        lines += [_rest(ranked[ROWS_MAX:])] if len(steps) > ROWS_MAX else []
    if solution.solved:
        counts = ", ".join(f"{n} {kind.replace('_', ' ')}" for kind, n in summary["actions"].items())
        lines += ["", "; ".join([f"{solution.status}: {counts or 'no action'}", *_values(problem, solution)])]
    times = ", ".join(
        f"{part.removesuffix('_s')} {summary[part]:.2f} s"
        for part in ("load_s", "solve_s", "plan_s", "check_s")
    )
    memory = "" if summary["peak_rss_mb"] is None else f"; {summary['peak_rss_mb']:.0f} MB"
    return [*lines, f"{_size(problem)}; {times}{memory}"]


def _rest(steps: Any) -> str:
    start, end = min(step.start_s for step in steps), max(step.end_s for step in steps)
    return f"... {len(steps)} more, between {start:.6g} and {end:.6g} s (-o PLAN.json has them all)"


def _size(problem: Problem) -> str:
    cluster = problem.cluster
    sizes = {"node": len(cluster.nodes), "VM": len(cluster.vms), "rule": len(problem.constraints)}
    return ", ".join(counted(size, noun) for noun, size in sizes.items())


def _document(problem: Problem, solution: Solution) -> bytes:
    """The plan in the format of the instance."""
    from lucos.placement.interchange import Numbered, btrplace_plan, native

    if isinstance(problem, Numbered) and solution.solved:
        return btrplace_plan.write_plan(problem, solution.plan)
    return native.write_plan(solution.plan, problem, solution)


def _write(path: Path, problem: Problem, solution: Solution, title: str) -> None:
    if path.suffix == ".svg":
        from lucos.placement.display.gantt import svg_of

        data = svg_of(solution.plan, title=title).encode()
    else:
        data = _document(problem, solution)
    try:
        path.write_bytes(data)
    except OSError as error:
        raise InputError(f"cannot write: {error.strerror}", file=str(path)) from None
