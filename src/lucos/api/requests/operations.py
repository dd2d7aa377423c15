"""Requests about operations that have an id."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from lucos.api.answers import OperationRow
from lucos.api.requests.base import Command, Request


class Operations(Request[list[OperationRow]], frozen=True):
    """List the operations of all hosts, the newest last.

    `limit`: how many finished operations to list.
    """

    command: ClassVar = Command("operation ls", example="--limit 100")
    limit: Annotated[int, msgspec.Meta(ge=0)] = 20


class ShowOperation(Request[OperationRow], frozen=True):
    """Show an operation's progress or result.

    `id`: the operation's id.
    """

    command: ClassVar = Command("operation show", example="3f9c01d27ab4")
    id: str


class WaitOperation(Request[OperationRow], frozen=True):
    """Wait until an operation has finished, and fail unless it succeeded.

    `id`: the operation's id.
    `timeout_s`: stop waiting after this many seconds; the operation continues.
    """

    command: ClassVar = Command("operation wait", example="3f9c01d27ab4")
    id: str
    timeout_s: Annotated[float, msgspec.Meta(ge=0)] | None = None


class CancelOperation(Request[OperationRow], frozen=True):
    """Abort a migration or a drain. Any other operation stops after its current step.

    `id`: the operation's id.
    """

    command: ClassVar = Command("operation cancel", example="3f9c01d27ab4")
    id: str
