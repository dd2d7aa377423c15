"""How results look: tables that fit, colours on terminals only, JSON and YAML for programs."""

from __future__ import annotations

import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple, TextIO

import msgspec

from lucos.cli.options import Format
from lucos.cli.site_choice import site_note, with_site
from lucos.cli.site_runs import current_run
from lucos.common.plain import amount, one_line
from lucos.compat.message_texts import is_keepalive
from lucos.model import Event
from lucos.model.events import PROGRESS_KINDS, EventKind

WIDTH_MAX = 100
PROGRESS_S = 30.0
_GAP = "  "
_NARROWEST = 6
_CODES = {"red": "31", "green": "32", "yellow": "33", "blue": "34", "cyan": "36", "dim": "2", "bold": "1"}


class Column(NamedTuple):
    """One column: its text for a row, and its colour for a row. A column to `keep` is cut last."""

    title: str
    cell: Callable[[Any], str]
    style: Callable[[Any], str] = lambda _row: ""
    right: bool = False
    keep: bool = False


def colours_on(stream: TextIO) -> bool:
    return stream.isatty() and "NO_COLOR" not in os.environ and os.environ.get("TERM") != "dumb"


def paint(text: str, style: str, stream: TextIO) -> str:
    """`text` in a colour of `_CODES` when `stream` shows colours."""
    return _painted(text, style) if style and colours_on(stream) else text


def width_of(stream: TextIO) -> int:
    """Columns to fill: the terminal's, else 100."""
    return shutil.get_terminal_size((WIDTH_MAX, 24)).columns if stream.isatty() else WIDTH_MAX


def table(rows: Sequence[Any], columns: Sequence[Column], *, width: int, colour: bool) -> list[str]:
    """The lines of a table at most `width` wide, its titles first. Columns empty in all rows are left out."""
    texts = [[one_line(column.cell(row)) for row in rows] for column in columns]
    shown = [i for i, column in enumerate(columns) if any(texts[i]) or (column.keep and not rows)]
    widths = {i: max(map(len, [columns[i].title, *texts[i]])) for i in shown}
    _fit(widths, [i for i in shown if not columns[i].keep], shown, width)

    def cell(i: int, text: str, style: str) -> str:
        text = text if len(text) <= widths[i] else text[: widths[i] - 1] + "…"
        padding = " " * (widths[i] - len(text))
        text = _painted(text, style) if style and colour else text
        return padding + text if columns[i].right else text + padding

    lines = [[cell(i, columns[i].title, "bold") for i in shown]]
    for n, row in enumerate(rows):
        lines.append([cell(i, texts[i][n], columns[i].style(row)) for i in shown])
    return [_GAP.join(line).rstrip() for line in lines]


def _fit(widths: dict[int, int], first: list[int], then: list[int], width: int) -> None:
    """Narrow the widest of `first`, then of `then`, until the columns fit in `width`."""
    over = sum(widths.values()) + len(_GAP) * (len(widths) - 1) - width
    for candidates in (first, then):
        while over > 0 and candidates:
            widest = max(candidates, key=widths.__getitem__)
            if widths[widest] <= _NARROWEST:
                break
            widths[widest] -= 1
            over -= 1


def show(value: Any, output: Format, lines: Callable[[], Sequence[str]], *, verbatim: bool = False) -> None:
    """Print `value` (structs of api.answers) as JSON or YAML, or else the `lines` made for people."""
    if output is not Format.TABLE and (run := current_run()):
        run.result = value
    elif output is Format.JSON:
        print(msgspec.json.format(msgspec.json.encode(value), indent=2).decode())
    elif output is Format.YAML:
        import yaml

        print(yaml.safe_dump(msgspec.to_builtins(value), sort_keys=False, allow_unicode=True), end="")
    else:
        text = "\n".join(lines())
        print(text, flush=True)
        if not verbatim and (note := site_note(text)):
            say(note)


def show_rows(
    rows: Sequence[Any], columns: Sequence[Column], output: Format, *, empty: str = "nothing"
) -> None:
    """Print a listing; `empty` is what a table without rows says."""
    if rows and output is Format.TABLE and (run := current_run()):
        run.rows += [(row, columns) for row in rows]
        return
    show(rows, output, lambda: rows_for_people(rows, columns) if rows else [with_site(empty)])


def rows_for_people(rows: Sequence[Any], columns: Sequence[Column]) -> list[str]:
    """Format rows as a table. Cells are truncated only on terminals."""
    width = width_of(sys.stdout) if sys.stdout.isatty() else sys.maxsize
    return table(rows, columns, width=width, colour=colours_on(sys.stdout))


def fact_lines(title: str, facts: Mapping[str, str]) -> list[str]:
    """A title, and below it the facts that have a value."""
    width = max(map(len, facts), default=0)
    return [title, *(f"  {key:<{width}}  {one_line(value)}" for key, value in facts.items() if value)]


def section_lines(title: str, sections: Mapping[str, Sequence[str]]) -> list[str]:
    """A title, and below it each section that has lines."""
    lines = [one_line(title)]
    for heading, texts in sections.items():
        if texts:
            lines += ["", heading, *(f"  {one_line(text)}" for text in texts)]
    return lines


def say(line: str) -> None:
    """Print a progress message on standard error, so that standard output stays clean."""
    print(with_site(line), file=sys.stderr, flush=True)


# The last matching word of an event's kind decides: violation.start, migration.failed, node.dead.
_EVENT_STYLES = {
    "red": ("dead", "failed", "crashed", "lost", "start", "stuck"),
    "green": ("end", "ended", "alive", "done", "arrived", "solved"),
    "yellow": ("suspect", "grow", "cut", "refused", "deferred"),
}
_EVENT_STYLE_OF = {word: style for style, words in _EVENT_STYLES.items() for word in words}


def event_line(event: Event, stream: TextIO) -> str:
    """`21:04:33.120  h1  violation.start  h1  text`, aligned, coloured for `stream`."""
    moment = time.strftime("%H:%M:%S", time.localtime(event.time_s))
    style = next((s for w in reversed(event.kind.split(".")) if (s := _EVENT_STYLE_OF.get(w, ""))), "")
    return "  ".join(
        (
            paint(f"{moment}.{int(event.time_s % 1 * 1000):03}", "dim", stream),
            f"{event.node:<6}",
            paint(f"{event.kind:<20}", style, stream),
            f"{one_line(event.subject):<14}",
            one_line(f"{event.text} (by {event.by})" if event.by else event.text),
        )
    ).rstrip()


def warn(event: Event) -> None:
    """Print a warning event, such as one about an incomplete result."""
    say(f"{paint('warning:', 'yellow', sys.stderr)} {one_line(event.text)}")


@contextmanager
def working(what: str, *, watch: bool = False, goes_on: bool = False) -> Iterator[Callable[[Event], None]]:
    """Show the progress of a long operation. Yields a callback for its events.

    With `watch`, each event is printed. Otherwise a terminal shows the latest beside a spinner,
    and a log gets what `delay_printer` prints.
    `goes_on` means that the operation continues if this process is interrupted.
    """

    try:
        with _shown(what, watch) as tell:
            yield (
                lambda event: (
                    say(f"warning: {one_line(event.text)}")
                    if event.kind in (EventKind.WARNING, EventKind.VOLUME_BEHIND, EventKind.VOLUME_UNSAVED)
                    else tell(event)
                )
            )
    except KeyboardInterrupt:
        if goes_on:
            say(f"interrupted while {what}; the hosts continue what has begun; see luc events --follow")
        raise


def event_printer(line: Callable[[Event, TextIO], str] = event_line) -> Callable[[Event], None]:
    """Prints events as lines. Progress that differs only in its figures gets one each `PROGRESS_S`."""
    reported_s: dict[tuple[str, str], float] = {}

    def tell(event: Event) -> None:
        if event.kind in PROGRESS_KINDS:
            key = event.subject, re.sub(r"[\d.]+", "", event.text)
            if key in reported_s and 0.0 <= event.time_s - reported_s[key] < PROGRESS_S:
                return
            reported_s[key] = event.time_s
        say(line(event, sys.stderr))

    return tell


def delay_printer() -> Callable[[Event], None]:
    """Prints why a command takes long: waits and failed migrations at once, progress after `PROGRESS_S`."""
    due_s, printer = time.monotonic() + PROGRESS_S, event_printer(lambda event, _: _brief(event))

    def tell(event: Event) -> None:
        is_progress = event.kind in PROGRESS_KINDS and not is_keepalive(event)
        if (
            event.is_wait
            or event.kind == EventKind.MIGRATION_FAILED
            or (is_progress and time.monotonic() >= due_s)
        ):
            printer(event)

    return tell


def _brief(event: Event) -> str:
    failed = "migration failed" if event.kind == EventKind.MIGRATION_FAILED else ""
    return one_line(": ".join(filter(None, (event.subject, failed, event.text))))


@contextmanager
def _shown(what: str, watch: bool) -> Iterator[Callable[[Event], None]]:
    if watch or not sys.stderr.isatty():
        yield event_printer() if watch else delay_printer()
        return
    from rich.console import Console
    from rich.markup import escape

    waits: set[str] = set()

    def tell(event: Event) -> None:
        # These get a line of their own, as the next event replaces the spinner's text.
        words = re.sub(r"\b[\d.]+", "", _brief(event))
        if event.is_wait and words not in waits:
            waits.add(words)
            say(_brief(event))
        elif event.kind == EventKind.MIGRATION_FAILED:
            say(_brief(event))
        elif not is_keepalive(event):
            status.update(escape(one_line(f"{what}: {event.subject} {event.text}")))

    with Console(stderr=True).status(escape(what)) as status:
        yield tell


@contextmanager
def byte_bar(of: str) -> Iterator[Callable[[str, int, int], None]]:
    """A progress bar. The function that it yields takes the step's name, the bytes done and the total.

    Without a terminal, it prints a line each `PROGRESS_S`.
    """
    if not sys.stderr.isatty():
        printer = delay_printer()
        yield lambda what, done, total: printer(
            Event(time.time(), "", EventKind.VM_PROGRESS, of, f"{what} {amount(done)} of {amount(total)}")
        )
        return
    from rich.console import Console
    from rich.markup import escape
    from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (TextColumn("{task.description}"), BarColumn(), DownloadColumn(binary_units=True))
    with Progress(*columns, TimeRemainingColumn(), console=Console(stderr=True), transient=True) as bar:
        tasks: dict[str, Any] = {}

        def tell(what: str, done: int, total: int) -> None:
            step, text = what.partition(" (")[0], escape(one_line(f"{what} {of}"))  # a retry keeps its bar
            if step not in tasks:
                tasks[step] = bar.add_task(text, total=total)
            bar.update(tasks[step], description=text, completed=done, total=total)

        yield tell


def _painted(text: str, style: str) -> str:
    return f"\033[{_CODES[style]}m{text}\033[0m"
