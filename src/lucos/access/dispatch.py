"""Carries out a request, with the caller's rights and for one owner."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from typing import Any, TypeVar

from lucos.access.owners.acting import acting_owner
from lucos.access.owners.confinement import confined, with_account
from lucos.access.owners.rules import Rule, rule
from lucos.access.trail import audited
from lucos.api.requests import CancelOperation, Request
from lucos.common.errors import Forbidden
from lucos.control.context import Context, Permission
from lucos.control.outdated_hosts import refuse_beside_outdated
from lucos.control.table import TABLE, OwnerAccess

T = TypeVar("T")


def check_permission(context: Context, request: Request[Any]) -> None:
    entry = TABLE[type(request)]
    context.require(entry.needs, request.op)
    if entry.local and context.caller.token and not (entry.forwarded and context.caller.from_site):
        raise Forbidden(f"{request.op} works only on a host itself", hint="type the command there, as root")
    if context.caller.confined_to and entry.owners is OwnerAccess.DENIED:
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
    if entry.recorded and not entry.local:  # a host can always shut down, or leave
        await refuse_beside_outdated(context.agent)
    result: T
    # The gate has already audited a request with a token.
    async with (
        audited(context, request) if entry.always_audited and not context.caller.token else nullcontext()
    ):
        if not context.caller.confined_to or entry.owners is OwnerAccess.PUBLIC:
            result = await entry.handler(context, request)
        elif isinstance(entry.owners, Rule):
            result = await confined(context, request, entry.handler, entry.owners, reads=entry.reads)
        else:
            result = await entry.handler(await with_account(context), request)
    return result
