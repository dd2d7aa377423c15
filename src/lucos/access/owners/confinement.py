"""Carries out the request of an owner by the rule of its operation."""

from __future__ import annotations

import asyncio
import dataclasses
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, cast
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from lucos.access.owners.admission import no_quota
from lucos.access.owners.ledger import accounts_named
from lucos.access.owners.rules import Rule
from lucos.access.owners.scope import Scope
from lucos.access.owners.stock import read_live
from lucos.access.owners.view import View
from lucos.access.quotas.fields import defaults_of
from lucos.api.requests import Request
from lucos.common.errors import Forbidden, InputError, LucError, UnknownObject, Unreachable
from lucos.compat.message_texts import is_keepalive
from lucos.control.components import AgentComponents
from lucos.control.context import Context
from lucos.environments.accounts import Account
from lucos.model import Event
from lucos.model.events import EventKind

REGISTRY_WAIT_S = 0.3
_last_read: WeakKeyDictionary[object, dict[str, Account]] = WeakKeyDictionary()


async def confined(
    context: Context,
    request: Request[Any],
    handler: Callable[[Context, Any], Awaitable[Any]],
    rule: Rule,
    *,
    reads: bool,
) -> Any:
    agent, owner = context.whole_agent, context.caller.owner
    accounts = await accounts_named(agent, context.caller.owners)
    if not (accounts or reads):
        raise no_quota(owner)
    view = View(agent, accounts or [Account(owner, math.inf)], await read_live(agent))

    async def emit(event: Event) -> None:
        if event.kind == EventKind.WARNING or is_keepalive(event) or (event.is_wait and not event.subject):
            await context.emit(view.masked(event))
            return
        with suppress(Unreachable):  # the operation continues without progress events
            if await view.shows(event):
                await context.emit(view.masked(event))

    seen = cast("AgentComponents", view)
    own = dataclasses.replace(
        context, agent=seen, unconfined=agent, emit=emit, uplink=view.account.quota.uplink
    )
    scope, checked = Scope(own, view, handler), {}
    for field, default in defaults_of(type(request)).items():
        if (value := getattr(request, field)) not in (default, []):
            if (check := rule.arguments.get(field)) is None:
                raise Forbidden(
                    f"an owner cannot send {request.op} with `{field}`", hint="leave it out, or ask an admin"
                )
            checked[field] = await check(scope, value)
    try:
        return await rule.work(scope, replace(request, **checked))
    except LucError as error:
        # These errors quote the caller's input. Masking a name would reveal that the VM exists.
        if not isinstance(error, UnknownObject | Forbidden | InputError):
            error.message = view.masked(error.message)
            error.args = (error.message,)
        error.hint = view.masked(error.hint)
        raise


async def with_account(context: Context) -> Context:
    """The context for a handler that filters by `own_names`. An owner without an account matches nothing.

    The web UI polls these handlers, so cached accounts are used during a leader election.
    """
    owners, known = context.caller.owners, _last_read.setdefault(context.agent, {})
    is_cached = any(owner in known for owner in owners)
    try:
        async with asyncio.timeout(REGISTRY_WAIT_S if is_cached else None):
            found = await accounts_named(context.agent, owners)
        for owner in owners:
            known.pop(owner, None)
        known.update({each.owner: each for each in found})
    except (TimeoutError, Unreachable):
        if not is_cached:
            raise
    return dataclasses.replace(
        context, own_names={each: known[each].names for each in owners if each in known}
    )
