"""The one table of operations: the handler and the rights of each request."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from lucos.access.owners.acting import acting_owner
from lucos.access.owners.confinement import confined, with_account
from lucos.access.owners.rules import Owners, Rule, rule
from lucos.access.trail import audited
from lucos.agent.operations.context import Context, Permission
from lucos.api.requests import CancelOperation, Request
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
    owners: Rule | Owners = Owners.DENIED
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
    owners: Rule | Owners = Owners.DENIED,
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


def check_permission(context: Context, request: Request[Any]) -> None:
    entry = TABLE[type(request)]
    context.require(entry.needs, request.op)
    if entry.local and context.caller.token and not (entry.forwarded and context.caller.from_site):
        raise Forbidden(f"{request.op} works only on a host itself", hint="type the command there, as root")
    if context.caller.confined_to and entry.owners is Owners.DENIED:
        why = f"{context.caller.owner} operates only its own VEs, and {request.op} concerns more"
        raise Forbidden(why, hint="ask an admin")


async def for_owner(context: Context, request: Request[Any], chosen: str = "") -> Context:
    """Confine a request to the `chosen` owner. A group member's change always acts for one owner."""
    caller, entry = context.caller, TABLE[type(request)]
    changes = entry.needs is Permission.OPERATE and not isinstance(request, CancelOperation)
    if changes and caller.groups and caller.confined_to and not (chosen or caller.acts_for):
        chosen = await acting_owner(
            context, request, entry.owners if isinstance(entry.owners, Rule) else rule()
        )
    if not chosen:
        return context
    caller = caller.acting_for(chosen)
    context.receipt.owner = "" if chosen == caller.name else chosen
    return replace(context, caller=caller)


async def answer(context: Context, request: Request[T]) -> T:
    """Carry out a request. Raises `Forbidden` if the caller lacks the permission."""
    check_permission(context, request)
    entry, context = TABLE[type(request)], await for_owner(context, request)
    result: T
    # The gate has already audited a request with a token.
    async with (
        audited(context, request) if entry.always_audited and not context.caller.token else nullcontext()
    ):
        if not context.caller.confined_to or entry.owners is Owners.PUBLIC:
            result = await entry.handler(context, request)
        elif isinstance(entry.owners, Rule):
            result = await confined(context, request, entry.handler, entry.owners, reads=entry.reads)
        else:
            result = await entry.handler(await with_account(context), request)
    return result
