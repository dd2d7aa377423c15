"""The last error that an export returned to its guest. NBD carries only a number; people need the cause."""

from __future__ import annotations

import errno
import os
from time import monotonic

import msgspec

from lucos.common.errors import LucError, unwrapped


class Fault(msgspec.Struct, frozen=True):
    """An error from `age_s` ago. Without a `message`, `errno` comes from this host's own drive."""

    errno: int
    message: str = ""
    hint: str = ""
    age_s: float = 0.0


class ExportHealth(msgspec.Struct, frozen=True):
    """`waiting_s` is the age of the oldest request that has no answer yet."""

    fault: Fault | None = None
    waiting_s: float = 0.0


class LastFault:
    """Keeps one export's latest error. Any thread may call it."""

    def __init__(self) -> None:
        self._last: tuple[Fault, float] | None = None

    def note(self, error: OSError) -> int:
        """Remember the error, and return its errno for the guest."""
        fault = fault_of(error)
        if fault.errno != errno.ENOTSUP:  # QEMU then does it another way
            self._last = fault, monotonic()
        return error.errno or errno.EIO

    def read(self) -> Fault | None:
        last = self._last
        return last and msgspec.structs.replace(last[0], age_s=monotonic() - last[1])


def fault_of(error: OSError) -> Fault:
    """The outermost cause with a message for users, or else the innermost system error."""
    number, cause = unwrapped(error)
    number = number or errno.EIO
    if isinstance(cause, LucError):
        return Fault(number, cause.message, cause.hint)
    if cause is not None:
        return Fault(number, f"the disk service failed: {cause!r}")
    if number == errno.ESHUTDOWN:
        return Fault(number, "its disk is closed, or was handed to another host")
    return Fault(number)


def is_remote(error: OSError) -> bool:
    """Whether the cause is another host, the image store or the registry, and not this host's drive."""
    return isinstance(unwrapped(error)[1], LucError)


def cause_of(error: OSError | LucError) -> str:
    """The cause in one line, worded for a user who may be on another host."""
    fault = fault_of(error) if isinstance(error, OSError) else Fault(errno.EIO, error.message, error.hint)
    if fault.message:
        return f"{fault.message} ({fault.hint})" if fault.hint else fault.message
    return f"the drive of its new host fails: {os.strerror(fault.errno)} (luc doctor --all checks all hosts)"
