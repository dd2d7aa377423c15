"""The process of a policy: `python -m lucos.policies.worker`. It exits at end of input, or on a timeout."""

from __future__ import annotations

import faulthandler
import os
import random
import reprlib
import signal
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping
from functools import reduce
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any

import msgspec

import lucos
from lucos.common.errors import InputError, LucError
from lucos.common.frames import PIPE_FRAMES
from lucos.common.texts import suggestion
from lucos.policies.confinement import confine, limit
from lucos.policies.protocol import Answer, Question, Start, frame, own_line
from lucos.policies.source import Source
from lucos.policies.state import Decision, Host, Job, State, Vm

# Freed when memory runs out, so that the error's location can still be reported.
_RESERVE_BYTES = 4 * 2**20
_ERROR_CHARACTERS_MAX = 400


class _Session:
    """One instance of the policy's class, made at the first question."""

    def __init__(self, start: Start) -> None:
        self._start = start
        self._decide: Callable[[State], object] | None = None
        self._reserve = bytes(_RESERVE_BYTES)
        self._frame: FrameType | None = None

    def answer(self, question: bytearray) -> Answer:
        source, self._frame = self._start.source, None
        try:
            state = msgspec.msgpack.decode(question, type=Question).state
            decide = self._decide = self._decide or _load(source, self._start.options)
            if state is None:
                return Answer()
            sys.setprofile(self._entered)
            return _plain(decide(state), own_line(self._returned(), source))
        except BaseException as error:
            self._reserve = b""
            sys.setprofile(None)
            stack = [(at.f_code.co_filename, line) for at, line in traceback.walk_tb(error.__traceback__)]
            if isinstance(error, SyntaxError):
                stack.append((error.filename or "", error.lineno or 1))
            at = own_line((*reversed(stack), *self._returned()), source)
            return Answer(error=self._describe(error)[:_ERROR_CHARACTERS_MAX], at=at)

    def _entered(self, called: FrameType, event: str, _argument: object) -> None:
        """Keep the frame of `decide`: afterwards it knows which line returned."""
        if event == "call":
            self._frame = called
            sys.setprofile(None)

    def _returned(self) -> list[tuple[str, int]]:
        return [(self._frame.f_code.co_filename, self._frame.f_lineno)] if self._frame else []

    def _describe(self, error: BaseException) -> str:
        if isinstance(error, MemoryError):
            return f"it needs more than {self._start.memory_mib} MiB (scheduler.policy.memory_mib)"
        if isinstance(error, LucError):
            return error.in_full
        words = error.msg if isinstance(error, SyntaxError) else str(error)
        return f"{type(error).__name__}{': ' if words else ''}{words}".encode(errors="replace").decode()


def _load(source: Source, options: Mapping[str, object]) -> Callable[[State], object]:
    if source.file:
        module = sys.modules["__policy__"] = ModuleType("__policy__")
        module.__file__ = source.file
        exec(compile(source.text, source.file, "exec", dont_inherit=True), vars(module))
    else:
        module = import_module(source.module)
    try:
        made: Any = reduce(getattr, source.name.split("."), module)
    except AttributeError:
        raise InputError(f"it has no class {source.name}{suggestion(source.name, vars(module))}") from None
    if not isinstance(made, type) or not callable(getattr(made, "decide", None)):
        raise InputError(f"{source.name} is not a class with a method decide(self, state)")
    decide: Callable[[State], object] = made(**options).decide
    return decide


def _plain(decision: object, at: str) -> Answer:
    if not isinstance(decision, Decision):
        raise InputError(f"decide must return a Decision, not {reprlib.repr(decision)}")
    if not isinstance(decision.places, Mapping):
        raise InputError(f"places must be a dict, not {reprlib.repr(decision.places)}")
    places = {
        vm: _names([where] if isinstance(where, str) else where, f"the place of {vm}")
        for vm, where in zip(_names(decision.places, "places"), decision.places.values(), strict=True)
    }
    return Answer(_names(decision.run, "run"), places, at=at)


def _names(given: object, what: str) -> tuple[str, ...]:
    if isinstance(given, str) or not isinstance(given, Iterable):
        raise InputError(f"{what} must be a list of names, not {reprlib.repr(given)}")
    names = tuple(given)
    for name in names:
        if isinstance(name, Host | Job | Vm):
            raise InputError(f"{what} must have names, not a {type(name).__name__}: take its .name")
        if not isinstance(name, str):
            raise InputError(f"{what} must have names, not {reprlib.repr(name)}")
    return tuple(name.encode(errors="replace").decode() for name in names)


def _folders(source: Source) -> list[str]:
    """Where Python finds modules. Those of editable installations may be outside `sys.path`."""
    folders = [sys.prefix, sys.base_prefix, *sys.path, str(Path(lucos.__file__).parent)]
    if source.module and (spec := find_spec(source.module.partition(".")[0])):
        folders += spec.submodule_search_locations or [spec.origin or ""]
    return [folder for folder in folders if folder]


def main() -> None:
    questions = PIPE_FRAMES.bodies(os.fdopen(os.dup(0), "rb").readinto)
    answers = os.fdopen(os.dup(1), "wb")
    # Keep the policy's stdin and stdout separate from the protocol frames.
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    if not (first := next(questions, None)):
        return
    start = msgspec.msgpack.decode(first, type=Start)
    faulthandler.enable(start.faults_fd, all_threads=False)
    # This also works in the midst of native code, and no `except` catches it. Then the signal ends us.
    faulthandler.register(signal.SIGALRM, start.faults_fd, all_threads=False, chain=True)
    random.seed(start.seed)
    session, refusal = _Session(start), None
    limit(start.memory_mib)
    if start.confined:
        try:
            confine(_folders(start.source))
        except OSError as error:
            refusal = Answer(error=f"its process cannot be confined: {error}")
    for question in questions:
        signal.setitimer(signal.ITIMER_REAL, start.timeout_s)
        answer = frame(refusal or session.answer(question))
        signal.setitimer(signal.ITIMER_REAL, 0.0)
        answers.write(answer)
        answers.flush()


if __name__ == "__main__":
    main()
