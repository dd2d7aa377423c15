"""The one table of operations: the handler and the rights of each request."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, TypeVar

from lucos.api.requests import Request
from lucos.control.context import Context, Permission

T = TypeVar("T")
Handler = TypeVar("Handler", bound=Callable[[Context, Any], Awaitable[Any]])


class OwnerAccess(Enum):
    """How an operation without an `OwnerRule` treats owners."""

    DENIED = auto()
    PUBLIC = auto()
    """The result reveals no owner's objects."""
    FILTERED = auto()
    """The handler filters a confined caller's result by `own_names`."""


class OwnerRule:
    """Confines an operation to an owner's objects. `access.owners.rules.rule` makes one."""


@dataclass(frozen=True)
class Entry:
    """An operation's handler, permission and flags.

    `recorded`: each request gets an id and a record with its result. Otherwise only a request with a key gets
    a record, without its result.
    `interruptible`: the handler stops as soon as it is cancelled, even in the middle of a step.
    `reads`: read-only, whatever permission it needs.
    `local`: a step of a command that runs on a host; not offered over HTTPS.
    `forwarded`: although `local`, a command on a host may send the operation to another site.
    `owners`: what the operation does for an operator, who is confined to own objects. Denied by default.
    `always_audited`: audited on the local socket too. Over HTTPS, every change is audited.
    """

    handler: Callable[[Context, Any], Awaitable[Any]]
    needs: Permission
    recorded: bool
    interruptible: bool
    reads: bool = False
    local: bool = False
    owners: OwnerRule | OwnerAccess = OwnerAccess.DENIED
    always_audited: bool = False
    forwarded: bool = False


TABLE: dict[type[Request[Any]], Entry] = {}


def operation(
    request: type[Request[Any]],
    *,
    needs: Permission,
    recorded: bool = True,
    interruptible: bool = False,
    reads: bool = False,
    local: bool = False,
    owners: OwnerRule | OwnerAccess = OwnerAccess.DENIED,
    always_audited: bool = False,
    forwarded: bool = False,
) -> Callable[[Handler], Handler]:
    """Register a function as the handler of `request`. See `Entry`."""
    reads = reads or needs is Permission.LOOK

    def enter(handler: Handler) -> Handler:
        assert request not in TABLE, f"{request.__name__} has two handlers"
        TABLE[request] = Entry(
            handler,
            needs,
            recorded and not reads,
            interruptible,
            reads,
            local,
            owners,
            always_audited,
            forwarded,
        )
        return handler

    return enter


async def run_step(context: Context, request: Request[T]) -> T:
    """Run another operation as a step of the current one, whose rights are already checked."""
    result: T = await TABLE[type(request)].handler(context, request)
    return result
