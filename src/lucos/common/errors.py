"""Every error a user can meet, in one hierarchy.

    LucError                      exit code 1
     ├─ InputError                2   what was typed or written is wrong: file, line, field at fault
     │   ├─ UnknownObject         2   no such VM, VE, host, image
     │   └─ AlreadyExists         2   two VEs of one name
     ├─ EnvironmentMissing        3   not root, a program or library absent or too old
     ├─ Unreachable               4   the agent or a peer does not answer
     │   └─ RegistryFailed        4   the registry does not answer, or a record cannot be read
     ├─ Refused                   5   understood, but cannot be done now: no capacity, busy, constraints
     └─ OperationFailed           6   started, but ended in a definite state other than the one wanted
         └─ ResultLost            6   a guest has lost the result of a command that it started

A message says what is at fault and what to do; `hint` is printed on a line of its own.
"""

from __future__ import annotations

import re
from enum import StrEnum

from lucos.common.plain import one_line


class ErrorKind(StrEnum):
    """The class of an error, in a reply that has its text. `NONE` is for a reply without an error."""

    NONE = ""
    OTHER = "LucError"
    INPUT_ERROR = "InputError"
    UNKNOWN_OBJECT = "UnknownObject"
    ALREADY_EXISTS = "AlreadyExists"
    ENVIRONMENT_MISSING = "EnvironmentMissing"
    UNREACHABLE = "Unreachable"
    REGISTRY_FAILED = "RegistryFailed"
    REFUSED = "Refused"
    OPERATION_FAILED = "OperationFailed"
    RESULT_LOST = "ResultLost"
    # These have no class. They travel as `cause` beside the kind, which earlier releases must know.
    DISK_FAILED = "DiskFailed"
    KERNEL_PANIC = "KernelPanic"
    UNKNOWN_OPERATION = "UnknownOperation"
    UNKNOWN_ARGUMENT = "UnknownArgument"
    FILE_NOT_SENT = "FileNotSent"
    UNAUTHENTICATED = "Unauthenticated"
    FORBIDDEN = "Forbidden"
    STALE = "Stale"
    BUSY = "Busy"
    CODE_REQUIRED = "CodeRequired"

    @classmethod
    def _missing_(cls, _value: object) -> ErrorKind:
        """Map an unknown kind to `OTHER`, so that the reply of a later release is not dropped."""
        return cls.OTHER


class LucError(Exception):
    """Base of all errors shown to users; `exit_code` is what `luc` exits with."""

    exit_code = 1
    cause = ErrorKind.NONE

    def __init__(self, message: str, *, hint: str = "") -> None:
        message = re.sub(r"\[Errno -?\d+\] ", "", message)  # the text of an OSError says the same
        super().__init__(message)
        self.message = message
        self.hint = hint

    @property
    def in_full(self) -> str:
        """The message and its hint on one line."""
        return f"{self.message} ({self.hint})" if self.hint else self.message

    @property
    def kind(self) -> ErrorKind:
        """The error's kind on the wire: the name of its nearest class in `_BY_NAME`. See `from_wire`."""
        return ErrorKind(next(cls.__name__ for cls in type(self).__mro__ if cls.__name__ in _BY_NAME))


class InputError(LucError):
    exit_code = 2

    def __init__(
        self,
        message: str,
        *,
        hint: str = "",
        file: str = "",
        line: int = 0,
        column: int = 0,
    ) -> None:
        place = ":".join(str(part) for part in (one_line(file), line, column) if part)
        super().__init__(f"{place}: {message}" if place else message, hint=hint)


class UnknownObject(InputError):
    pass


class AlreadyExists(InputError):
    pass


class EnvironmentMissing(LucError):
    exit_code = 3


class Unreachable(LucError):
    exit_code = 4


class RegistryFailed(Unreachable):
    """A registry request failed. Internal only: users get `Unreachable`, which names the silent members."""


class Refused(LucError):
    exit_code = 5


class Unauthenticated(Refused):
    """The token is missing, wrong, revoked or expired."""

    cause = ErrorKind.UNAUTHENTICATED


class CodeRequired(Refused):
    """The password is right, and the login also needs a TOTP code."""

    cause = ErrorKind.CODE_REQUIRED


class Forbidden(Refused):
    """The caller lacks a permission."""

    cause = ErrorKind.FORBIDDEN


class Stale(Refused):
    """The object to be changed no longer has the expected revision."""

    cause = ErrorKind.STALE


class Busy(Refused):
    """There are too many requests, or other work is in the way. The same request may work later."""

    cause = ErrorKind.BUSY


class OperationFailed(LucError):
    exit_code = 6


class ResultLost(OperationFailed):
    pass


_BY_NAME: dict[str, type[LucError]] = {
    cls.__name__: cls
    for cls in (
        LucError,
        InputError,
        UnknownObject,
        AlreadyExists,
        EnvironmentMissing,
        Unreachable,
        RegistryFailed,
        Refused,
        OperationFailed,
        ResultLost,
    )
}


def unwrapped(error: BaseException | None) -> tuple[int | None, BaseException | None]:
    """The innermost errno in a chain of `OSError`s, and the first cause of another kind. Disks raise EIO."""
    number = None
    while isinstance(error, OSError):
        number, error = error.errno or number, error.__cause__
    return number, error


def from_wire(kind: str, message: str, hint: str = "") -> LucError:
    """Rebuild an error that crossed a socket; an unknown kind becomes the base class."""
    return _BY_NAME.get(kind, Stale if kind == ErrorKind.STALE else LucError)(message, hint=hint)
