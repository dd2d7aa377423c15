"""The protocol between a policy's process and its parent: msgpack frames with a 4-byte length prefix."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import msgspec

from lucos.common.frames import PIPE_FRAMES
from lucos.model.ready import ready
from lucos.policies.source import Source
from lucos.policies.state import State

ANSWER_BYTES_MAX = 16 * 2**20
_INTERNAL_PATHS = ("<", str(Path(__file__).parents[1]) + "/")


class Start(msgspec.Struct, frozen=True):
    """The first frame. `faults_fd` gets the Python stack if the process times out or crashes."""

    source: Source
    options: dict[str, bool | int | float | str]
    timeout_s: float
    memory_mib: int
    faults_fd: int
    confined: bool
    seed: int | None


class Question(msgspec.Struct, frozen=True):
    """Without a state, the policy is only loaded."""

    state: State | None


@ready
class Answer(msgspec.Struct, frozen=True):
    """A decision, or the `error` in its place. `at` is the `FILE:LINE` that returned or raised it."""

    run: tuple[str, ...] = ()
    places: dict[str, tuple[str, ...]] = {}
    error: str = ""
    at: str = ""


def frame(message: Start | Question | Answer) -> bytes:
    return PIPE_FRAMES.encode(msgspec.msgpack.encode(message))


def own_line(stack: Iterable[tuple[str, int]], source: Source) -> str:
    """`FILE:LINE` of the policy's innermost frame in a stack of (file, line), the innermost first."""
    top = source.module.partition(".")[0]
    for file, line in stack:
        if source.file and file in (source.file, source.file.encode("ascii", "backslashreplace").decode()):
            return f"{source.file}:{line}"
        if (
            top
            and (f"/{top}/" in file or file.endswith(f"/{top}.py"))
            and not file.startswith(_INTERNAL_PATHS)
        ):
            return f"{file}:{line}"
    return source.file or source.module
