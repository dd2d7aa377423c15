"""`luc --site SELECTOR COMMAND`: which commands it covers, and how the results of the sites are shown."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from typing import Any

import typer

from lucos.api import Client, requests
from lucos.api.requests.nodes import SelectedSite
from lucos.cli.options import Format, require_terminal
from lucos.cli.output.render import Column, rows_for_people, show
from lucos.cli.site_choice import SELECTED, WORDS
from lucos.cli.site_runs import Batch, Question, SiteRun, Status
from lucos.common.errors import InputError, LucError, OperationFailed, Unreachable
from lucos.common.plain import counted, listed, one_line, plain
from lucos.common.site_commands import at_site
from lucos.model.site_selector import selector_of

SITES_AT_ONCE = 24
"""As many more may have a known outage. Together they stay below the 64 connections of a remote login."""
_SELECTING = ("ps", "host ls", "ve ls", "site ls", "cluster upgrade")
"""These cover all sites by themselves, so they run once."""
_CONVERTING = ("import", "image import", "image fetch", "image build")
"""These take one site at a time, as each may need the space of a disk on this machine."""
_SHARED = re.compile(
    "(user|token|group|quota|web oidc) (?!ls|show).*|rules apply|image offer|rollout .*|site (tag|rm|replace)"
    "|backup target withdraw|alert deputies"
)
_INTERACTIVE = ("console", "screen", "forward")
_WRITING_FILES = ("image export", "backup export", "job results")
_FOR_ONE_SITE = ("site promote", "site split", "site recover")

_STATUS_COLUMNS = (
    Column("SITE", lambda run: run.site, keep=True),
    Column("RESULT", lambda run: run.status, lambda run: "red" if run.exit_code else "green", keep=True),
)


def invoke_in_sites(
    selector: str, sites: list[SelectedSite], path: str, context: Any, invoke: Callable[[Any], Any]
) -> None:
    if path not in _SELECTING:
        _run_in_each(selector, path, context.params, context.meta[WORDS], lambda: invoke(copy(context)))
        return
    token = SELECTED.set((*sites,))
    try:
        invoke(context)
    finally:
        SELECTED.reset(token)


def _run_in_each(
    selector: str, path: str, values: Mapping[str, Any], words: Sequence[str], command: Callable[[], object]
) -> None:
    """`values` are the parameters of the command `path`, and `words` are its command line."""
    line = shlex.join(words)
    _check(path, values, line)
    sites = Client(values.get("socket") or "").call(requests.SelectSites(selector, check_login=True))
    lost = [site.name for site in sites if site.is_lost]
    batch = Batch([site.name for site in sites], lost, 1 if path in _CONVERTING else SITES_AT_ONCE)
    report = _Report(batch.runs, selector, Format(values.get("output") or Format.TABLE))
    # A client that has no run must fail, rather than act on this site.
    Client.default_site = selector
    try:
        batch.run(command, report.ask)
    except KeyboardInterrupt:
        report.show()
        print(f"the hosts continue what has begun; see luc --site {selector} operation ls", file=sys.stderr)
        if left := [run.site for run in batch.runs if run.status is Status.NOT_STARTED]:
            print(f"for those not started: luc --site {selector_of(left)} {line}", file=sys.stderr)
        raise
    finally:
        Client.default_site = ""
    report.show()
    if any(run.exit_code for run in batch.runs):
        raise _failure(batch.runs, line)


def _check(path: str, values: Mapping[str, Any], line: str) -> None:
    if _SHARED.fullmatch(path):
        raise InputError(f"luc {path} concerns all sites already", hint=f"leave out --site: luc {line}")
    if path in _INTERACTIVE or (path == "ssh" and not values["command"]):
        why = "is interactive"
    elif values.get("follow"):
        why = "--follow never ends"
    elif _writes_files(path, values):
        why = "writes local files"
    elif path in _FOR_ONE_SITE or values.get("for_sites") or values.get("deputies"):
        why = "must happen only once"
    else:
        return
    raise InputError(f"luc {path} {why}, so it takes one site", hint=f"name one: luc --site SITE {line}")


def _writes_files(path: str, values: Mapping[str, Any]) -> bool:
    if path == "cp":
        return bool(re.match("[^/:]+:", values["source"]))
    if path == "backup files":
        return bool(values["to"])
    return path in _WRITING_FILES or bool(values.get("svg") or values.get("bundle"))


def _failure(runs: Sequence[SiteRun], line: str) -> LucError:
    left = [run for run in runs if run.exit_code]
    groups = _sites_by_text({run.site: run.status for run in left})
    details = "; ".join(f"{status}: {listed(sites)}" for status, sites in groups.items())
    kind = Unreachable if groups.keys() == {Status.UNREACHABLE} else OperationFailed
    return kind(
        f"done in {len(runs) - len(left)} of {counted(len(runs), 'site')}; {details}",
        hint=f"for the rest: luc --site {selector_of([run.site for run in left])} {line}",
    )


def _sites_by_text(texts: Mapping[str, str]) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for site, text in texts.items():
        if text:
            groups.setdefault(text, []).append(site)
    return groups


class _Report:
    def __init__(self, runs: Sequence[SiteRun], selector: str, output: Format) -> None:
        self._runs, self._selector, self._output = runs, selector, output

    def ask(self, questions: dict[str, Question]) -> bool:
        if self._output is Format.TABLE and (plans := [*self._take_tables(), *self._take_texts()]):
            print(*plans, sep="\n", flush=True)
        texts = self._folded({site: question.text for site, question in questions.items()})
        print(*self._errors(), *texts, sep="\n", file=sys.stderr)
        question = f"do this in {counted(len(questions), 'site')}?"
        require_terminal(question)
        if any(each.is_optional for each in questions.values()):
            return typer.confirm(question, default=None, err=True)
        return typer.confirm(question, abort=True, err=True)

    def show(self) -> None:
        if self._output is not Format.TABLE:
            show([*map(_document, self._runs)], self._output, list)
            return
        without_row = [run for run in self._runs if run.exit_code or not run.rows]
        statuses = rows_for_people(without_row, _STATUS_COLUMNS) if without_row else []
        parts = (self._take_tables(), self._take_texts(), statuses)
        print("\n\n".join("\n".join(lines) for lines in parts if lines), flush=True)
        for line in self._errors():
            print(line, file=sys.stderr)

    def _take_tables(self) -> list[str]:
        """Tables with the same titles become one."""
        tables: dict[tuple[str, ...], list[tuple[str, Any, Sequence[Column]]]] = {}
        for run in self._runs:
            for row, columns in run.rows:
                tables.setdefault(tuple(each.title for each in columns), []).append((run.site, row, columns))
            run.rows = []
        return [line for rows in tables.values() for line in rows_for_people(rows, _with_site(rows[0][2]))]

    def _take_texts(self) -> list[str]:
        return self._folded({run.site: plain(run.take_output()).strip("\n") for run in self._runs})

    def _errors(self) -> list[str]:
        return self._folded({run.site: _error_line(run) for run in self._runs})

    def _folded(self, texts: Mapping[str, str]) -> list[str]:
        """Each text once, after all sites that have it."""
        lines, anywhere = [], "luc --site SITE "
        general = {site: text.replace(f"luc --site {site} ", anywhere) for site, text in texts.items()}
        for pattern, sites in _sites_by_text(general).items():
            selector = self._selector if len(sites) == len(self._runs) else selector_of(sites)
            text, names = pattern.replace(anywhere, f"luc --site {selector} "), ", ".join(sites)
            if "\n" in text:
                lines += [f"{names}:", *(f"  {line}".rstrip() for line in text.split("\n"))]
            else:
                lines.append(f"{names}: {text}")
        return lines


def _error_line(run: SiteRun) -> str:
    error = LucError(run.error.removeprefix(f"the site {run.site} is "), hint=run.hint)
    return one_line(at_site(error.in_full, run.site).replace("\n", "; "))


def _with_site(columns: Sequence[Column]) -> list[Column]:
    """For rows that consist of a site, its row, and its own columns."""

    def merged(index: int) -> Column:
        return columns[index]._replace(
            cell=lambda it: it[2][index].cell(it[1]), style=lambda it: it[2][index].style(it[1])
        )

    return [Column("SITE", lambda it: it[0], keep=True), *map(merged, range(len(columns)))]


def _document(run: SiteRun) -> dict[str, Any]:
    return {
        "site": run.site,
        "status": run.status.value,
        "exit_code": run.exit_code,
        "result": run.result,
        "output": run.take_output(),
        "error": run.error,
        "hint": at_site(run.hint, run.site),
    }
