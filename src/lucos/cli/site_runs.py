"""Runs one command for several sites at once.

1. Each site has a thread, which runs the command as `luc --site NAME` would.
2. A thread's output and results are collected. Its progress goes to stderr at once, after the site's name.
3. A thread that has a question waits until all others have one, or have ended. The user answers once.
4. Sites with a known outage take turns among themselves, so that their timeouts delay no other site.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from contextvars import Context, ContextVar
from enum import StrEnum
from functools import wraps
from queue import SimpleQueue
from threading import Lock, Semaphore, Thread
from typing import Any, NamedTuple, ParamSpec, TextIO, TypeVar, cast

import typer

from lucos.common.errors import LucError, Unreachable
from lucos.common.plain import plain

T = TypeVar("T")
P = ParamSpec("P")

_RUN = ContextVar["SiteRun | None"]("run", default=None)


class Status(StrEnum):
    NOT_STARTED = "not started"
    INTERRUPTED = "interrupted"
    OK = "ok"
    FAILED = "failed"
    UNREACHABLE = "unreachable"


class Question(NamedTuple):
    text: str
    is_optional: bool = False
    """The command continues after a no."""


class SiteRun:
    """`result` is the last value that the command showed, and `rows` have their table's columns."""

    def __init__(self, site: str, turns: Semaphore, batch: Batch) -> None:
        self.site, self.batch, self._turns = site, batch, turns
        self.status, self.exit_code, self.error, self.hint = Status.NOT_STARTED, 130, "", ""
        self.result: Any = None
        self.rows: list[tuple[Any, Sequence[Any]]] = []
        self.question: Question | None = None
        self.answers = SimpleQueue[bool]()
        self._output = io.BytesIO()
        self.stdout = io.TextIOWrapper(self._output, "utf-8", "replace", write_through=True)
        self.stderr = _Progress(site, sys.stderr)

    def take_output(self) -> str:
        text = self._output.getvalue().decode(errors="replace")
        self._output.seek(0)
        self._output.truncate()
        return text

    def ask(self, question: Question) -> bool:
        self.question, self.status = question, Status.NOT_STARTED
        self._turns.release()
        self.batch.idle.put(self)
        answer = self.answers.get()
        self._take_turn()
        return answer

    def run(self, command: Callable[[], object]) -> None:
        from lucos.api.client import THREAD_SITE

        _RUN.set(self)
        THREAD_SITE.set(self.site)
        try:
            self._take_turn()
            command()
            self._end(0)
        except typer.Abort:
            pass
        except typer.Exit as end:
            self._end(end.exit_code, f"exit code {end.exit_code}" if end.exit_code else "")
        except LucError as error:
            self._end(error.exit_code, error.message, error.hint)
            if isinstance(error, Unreachable):
                self.status = Status.UNREACHABLE
        except Exception as error:  # the user must still learn what the other sites did
            self._end(1, f"{type(error).__name__}: {error}")
        finally:
            self._turns.release()
            self.batch.idle.put(self)

    def _take_turn(self) -> None:
        self._turns.acquire()
        if self.batch.has_ended:
            raise typer.Abort
        self.question, self.status = None, Status.INTERRUPTED  # until it ends

    def _end(self, exit_code: int, error: str = "", hint: str = "") -> None:
        self.status = Status.FAILED if exit_code else Status.OK
        self.exit_code, self.error, self.hint = exit_code, error, hint
        self.stderr.write("\n")


class Batch:
    def __init__(self, sites: Sequence[str], lost: Sequence[str], at_once: int) -> None:
        self.idle = SimpleQueue[SiteRun]()
        self.has_ended = False
        self._inputs: dict[object, Any] = {}
        self._reading = Lock()
        turns, lost_turns = Semaphore(at_once), Semaphore(at_once)
        self.runs = [SiteRun(site, lost_turns if site in lost else turns, self) for site in sites]

    def run(self, command: Callable[[], object], ask: Callable[[dict[str, Question]], bool]) -> None:
        """`ask` gets the questions by site. After an error of `ask`, or ctrl-C, no further site starts."""
        with self._collecting():
            for run in self.runs:
                Thread(target=run.run, args=(command,), daemon=True).start()
            active = self.runs
            while active:
                for _ in active:
                    self.idle.get()
                questions = self._next_questions()
                answer = bool(questions) and ask(questions)
                active = [run for run in self.runs if run.site in questions]
                for run in active:
                    run.answers.put(answer)

    def _next_questions(self) -> dict[str, Question]:
        waiting = {run.site: run.question for run in self.runs if run.question}
        return {site: question for site, question in waiting.items() if question.is_optional} or waiting

    @contextmanager
    def _collecting(self) -> Iterator[None]:
        stdout, stderr = (cast("TextIO", _ThreadStream(name)) for name in ("stdout", "stderr"))
        with redirect_stdout(stdout), redirect_stderr(stderr):
            try:
                yield
            finally:
                self.has_ended = True
                for run in self.runs:
                    run.answers.put(False)

    def read_once(self, key: object, read: Callable[[], T]) -> T:
        with self._reading:
            if key not in self._inputs:
                try:
                    self._inputs[key] = Context().run(read)  # outside the run, so that a prompt shows
                except (LucError, typer.Abort) as error:
                    self._inputs[key] = error
        if isinstance(found := self._inputs[key], Exception):
            raise found
        return cast("T", found)


def current_run() -> SiteRun | None:
    """None unless this thread runs a command for one of several sites."""
    return _RUN.get()


def once_for_all_sites(read: Callable[P, T]) -> Callable[P, T]:
    """For a function that prompts, or may read a pipe."""

    @wraps(read)
    def shared(*args: P.args, **options: P.kwargs) -> T:
        if run := current_run():
            return run.batch.read_once((read, repr((args, options))), lambda: read(*args, **options))
        return read(*args, **options)

    return shared


class _ThreadStream:
    """Stands for `sys.stdout` or `sys.stderr`, and gives each run its own."""

    def __init__(self, name: str) -> None:
        self._name, self._original = name, getattr(sys, name)

    def __getattr__(self, attribute: str) -> Any:
        return getattr(getattr(current_run(), self._name, self._original), attribute)


class _Progress(io.TextIOBase):
    def __init__(self, site: str, stream: TextIO) -> None:
        self._site, self._stream, self._pending = site, stream, ""

    def write(self, text: str) -> int:
        *lines, self._pending = (self._pending + text).split("\n")
        for line in filter(None, lines):
            self._stream.write(f"{self._site}: {plain(line)}\n")
        return len(text)
