"""The one table of operations: for each request its handler, and the permission that it needs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeVar

from lucos.agent.operations.context import Context, Permission
from lucos.api.requests import Request
from lucos.common.errors import Forbidden

T = TypeVar("T")
Handler = TypeVar("Handler", bound=Callable[[Context, Any], Awaitable[Any]])


@dataclass(frozen=True)
class Entry:
    """An operation's handler, permission and flags.

    `recorded`: each request gets an id and a record with its result. Otherwise only a request with a key gets
    a record, without its result.
    `interruptible`: the handler stops as soon as it is cancelled, even in the middle of a step.
    `reads`: read-only, whatever permission it needs.
    `local`: a step of a command that runs on a host; not offered over HTTPS.
    `open_to_owners`: the handler checks ownership itself. Otherwise owners need a rule in `owners/rules.py`.
    """

    handler: Callable[[Context, Any], Awaitable[Any]]
    needs: Permission
    recorded: bool
    interruptible: bool
    reads: bool = False
    local: bool = False
    open_to_owners: bool = False


TABLE: dict[type[Request[Any]], Entry] = {}


def operation(
    request: type[Request[Any]],
    *,
    needs: Permission,
    recorded: bool = True,
    interruptible: bool = False,
    reads: bool = False,
    local: bool = False,
    open_to_owners: bool = False,
) -> Callable[[Handler], Handler]:
    """Register a function as the handler of `request`. See `Entry`."""
    reads = reads or needs is Permission.LOOK

    def enter(handler: Handler) -> Handler:
        assert request not in TABLE, f"{request.__name__} has two handlers"
        TABLE[request] = Entry(
            handler, needs, recorded and not reads, interruptible, reads, local, open_to_owners
        )
        return handler

    return enter


def check_permission(context: Context, request: Request[Any]) -> None:
    entry = TABLE[type(request)]
    context.require(entry.needs, request.op)
    if entry.local and context.caller.token:
        raise Forbidden(f"{request.op} works only on a host itself", hint="type the command there, as root")
    if context.caller.confined_to and not entry.open_to_owners:
        from lucos.access.owners.confinement import check_offered

        check_offered(context, request)


async def answer(context: Context, request: Request[T]) -> T:
    """Carry out a request. Raises `Forbidden` if the caller lacks the permission."""
    check_permission(context, request)
    entry = TABLE[type(request)]
    result: T
    if context.caller.confined_to:
        from lucos.access.owners.confinement import confined

        result = await confined(context, request, entry.handler, reads=entry.reads)
    else:
        result = await entry.handler(context, request)
    return result
