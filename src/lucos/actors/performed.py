"""The reply to most requests of the Hypervisor port."""

from __future__ import annotations

import msgspec

from lucos.actors.message import Answer
from lucos.common.errors import ErrorKind, LucError, from_wire
from lucos.common.plain import one_line


class Ran(msgspec.Struct, frozen=True):
    """A command in a guest. `code` is None while it runs. `cut` means that its output was truncated."""

    pid: int
    code: int | None = None
    out: bytes = b""
    err: bytes = b""
    cut: bool = False

    @property
    def err_tail(self) -> str:
        """The end of `err` as one line, for messages."""
        return one_line(self.err.decode(errors="replace").strip()[-200:])


class Performed(Answer, frozen=True):
    """The hypervisor's answer. On failure, `error` says why and `kind` names a `LucError` class.

    `downtime_ms` is the guest's freeze in a migration. `version` is the result of a `Checkpoint`. `time_s` is
    the host's time, for display. After a `Discard`, `images` has one image per VM, "" if it had no disk.
    `note` is what the user should know about a success. With `unsure`, what failed may happen all the same.
    `space_share`: the share of its pool's free space that a `RevertDisk` would need.
    `busy`: the request was refused only because of other work on its VM.
    """

    ok: bool
    error: str = ""
    kind: ErrorKind = ErrorKind.NONE
    duration_s: float = 0.0
    downtime_ms: float = 0.0
    version: int = 0
    time_s: float = 0.0
    images: tuple[str, ...] = ()
    ran: Ran | None = None
    note: str = ""
    unsure: bool = False
    space_share: float = 0.0
    busy: bool = False

    def as_error(self) -> LucError | None:
        return None if self.ok else from_wire(self.kind, self.error)
