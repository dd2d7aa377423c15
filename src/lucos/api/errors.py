"""The API's own errors, and the file beside the socket that says why an agent has ended.

`lucos.common.errors` has the other error classes. On the wire, each is a `lucos.common.jsonlines.Failure`.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from lucos.common.errors import ErrorKind, InputError, LucError, Refused, Unreachable
from lucos.model.ready import ready


class UnknownOperation(InputError):
    """The agent does not have this operation."""

    cause = ErrorKind.UNKNOWN_OPERATION

    def __init__(self, op: str, *, hint: str = "") -> None:
        super().__init__(f"no operation {op!r}", hint=hint)


class UnknownArgument(InputError):
    """The agent has the operation, but not one of its arguments."""

    cause = ErrorKind.UNKNOWN_ARGUMENT


class ConnectionLost(Unreachable):
    """The connection to the agent ended before the answer."""


class Removed(Refused):
    """This host was removed from its cluster."""


@ready
class Ending(msgspec.Struct, frozen=True):
    """Why an agent exited. `error` is the exception's class name: `Removed` for a removed host."""

    error: str
    message: str
    hint: str = ""

    @property
    def removed(self) -> bool:
        return self.error == Removed.__name__


def ending_file(socket: str) -> Path:
    return Path(f"{socket}.error")


def write_ending(socket: str, error: LucError) -> None:
    with suppress(OSError):  # the log has it, too
        content = msgspec.json.encode(Ending(type(error).__name__, error.message, error.hint))
        ending_file(socket).parent.mkdir(parents=True, exist_ok=True)
        ending_file(socket).write_bytes(content)


def clear_ending(socket: str) -> None:
    with suppress(OSError):
        ending_file(socket).unlink(missing_ok=True)


def read_ending(socket: str) -> Ending | None:
    """None when the agent runs, was stopped, or never ran."""
    with suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode(ending_file(socket).read_bytes(), type=Ending)
    return None
