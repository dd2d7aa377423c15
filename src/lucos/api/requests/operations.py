"""Requests about operations that have an id."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Any, ClassVar

import msgspec

from lucos.api.requests.base import Command, Request
from lucos.jsonlines import Failure
from lucos.model import Event
from lucos.model.ready import ready


class OperationState(StrEnum):
    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    CANCELLED = "cancelled"
    UNKNOWN = "unknown"


@ready
class OperationRow(msgspec.Struct, frozen=True):
    """An operation that has an id.

    `subject`: what it is about, such as a VM, a host or a VE file.
    `caller`: who asked for it.
    `node`: the host that was asked, and runs it.
    `started_s`: Unix time.
    `state`: `running`, `done`, `failed`, `cancelled` or `unknown`.
    `ended_s`: Unix time; 0 if its host has told no end.
    `progress`: its latest event, while it runs.
    `note`: why it was to end early, although the hosts had its order.
    `error`: why it is not `done`: `kind`, `message` and `hint`.
    `has_result`: whether `result` is there. Lists leave it out.
    """

    id: str
    op: str
    subject: str
    caller: str
    node: str
    started_s: float
    state: OperationState = OperationState.RUNNING
    ended_s: float = 0.0
    progress: Event | None = None
    note: str = ""
    error: Failure | None = None
    has_result: bool = False
    result: Any = None


class Operations(Request[list[OperationRow]], frozen=True):
    """List the operations of all hosts, the newest last.

    `limit`: how many that have ended to list.
    """

    command: ClassVar = Command("operation ls", example="--limit 100")
    limit: Annotated[int, msgspec.Meta(ge=0)] = 20


class ShowOperation(Request[OperationRow], frozen=True):
    """Show how an operation stands, or how it has ended.

    `id`: the operation's id.
    """

    command: ClassVar = Command("operation show", example="3f9c01d27ab4")
    id: str


class WaitOperation(Request[OperationRow], frozen=True):
    """Wait until an operation has ended, and fail if it is not done.

    `id`: the operation's id.
    `timeout_s`: stop waiting after this many seconds; the operation goes on.
    """

    command: ClassVar = Command("operation wait", example="3f9c01d27ab4")
    id: str
    timeout_s: Annotated[float, msgspec.Meta(ge=0)] | None = None


class CancelOperation(Request[OperationRow], frozen=True):
    """Let an operation begin no further step. The hosts finish the step that is under way.

    `id`: the operation's id.
    """

    command: ClassVar = Command("operation cancel", example="3f9c01d27ab4")
    id: str
