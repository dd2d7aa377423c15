"""How errors reach a client: in an answer, or in a file beside the socket of an agent that has ended.

`lucos.errors` has the classes of errors.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from lucos.errors import ErrorKind, InputError, LucError, Refused, from_wire
from lucos.model.ready import ready


class UnknownOperation(InputError):
    """The agent does not have this operation. Clients know it by its message, which never changes."""

    def __init__(self, op: str, *, hint: str = "") -> None:
        super().__init__(f"no operation {op!r}", hint=hint)


class Failure(msgspec.Struct, frozen=True):
    """An error on the wire. `kind` is the name of its class in `lucos.errors`."""

    kind: ErrorKind = ErrorKind.OTHER
    message: str = ""
    hint: str = ""

    @classmethod
    def of(cls, error: LucError) -> Failure:
        return cls(error.kind, error.message, error.hint)

    def error(self) -> LucError:
        return from_wire(self.kind, self.message, self.hint)


def defect(error: BaseException) -> LucError:
    """What a client learns of an exception that nobody expected."""
    hint = "the agent's log has the details; this is a defect worth reporting"
    return LucError(f"internal error: {type(error).__name__}: {error}", hint=hint)


class Removed(Refused):
    """This host was removed from its LUC."""


@ready
class Ending(msgspec.Struct, frozen=True):
    """`error` is the name of the error's class: `Removed` for a host that may not come back."""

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
