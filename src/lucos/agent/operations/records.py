"""Handlers that list, show, wait for and cancel journaled operations."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from contextlib import suppress
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from lucos.access.dispatch import answer
from lucos.access.owners.rules import rule
from lucos.api import requests
from lucos.api.answers import OperationRow, OperationState
from lucos.common.errors import ErrorKind, Refused, ResultLost, Unreachable
from lucos.common.jsonlines import Failure
from lucos.control.context import Context, Permission
from lucos.control.orders import QUIET_S
from lucos.control.table import operation
from lucos.model import Event

POLL_S = 0.5
ABORT_S = 5.0
"""How long `cancel` waits for an aborted migration to stop."""
_ABORTED = ("migrate", "drain", "restarthost", "hostpoweroff")
T = TypeVar("T")


@operation(requests.Operations, needs=Permission.LOOK, owners=rule("limit"))
async def operations(context: Context, request: requests.Operations) -> list[OperationRow]:
    rows = await context.agent.journal.rows()
    newest = {row.id for row in [row for row in reversed(rows) if not _runs(row)][: request.limit]}
    listed = (_seen(context, row) for row in rows if _runs(row) or row.id in newest)
    return [replace(row, result=None, has_result=False) for row in listed]


@operation(requests.ShowOperation, needs=Permission.LOOK, owners=rule("id"))
async def show(context: Context, request: requests.ShowOperation) -> OperationRow:
    return _seen(context, await context.agent.journal.find(request.id))


@operation(requests.WaitOperation, needs=Permission.LOOK, owners=rule("id timeout_s"))
async def wait(context: Context, request: requests.WaitOperation) -> OperationRow:
    row = await context.agent.journal.find(request.id)
    try:
        async with asyncio.timeout(request.timeout_s):
            row = await _ended(context, row.id) if _runs(row) else row
    except TimeoutError:
        why = f"operation {request.id} has not ended after {request.timeout_s:g} s"
        raise Unreachable(
            why, hint=f"it continues; luc operation show {request.id} shows its progress"
        ) from None
    if error := _seen(context, row).error:
        raise error.error()
    return _seen(context, row)


@operation(requests.CancelOperation, needs=Permission.OPERATE, recorded=False, owners=rule("id"))
async def cancel(context: Context, request: requests.CancelOperation) -> OperationRow:
    journal, caller = context.agent.journal, context.caller
    row = await journal.find(request.id)
    if _runs(row):
        row = await journal.find(row.id, cancel=f"{caller.name} cancelled it")
    elif row.ended_s:
        raise Refused(f"operation {row.id} has ended already", hint=f"luc operation show {row.id} shows how")
    if row.error and not row.ended_s:
        raise row.error.error()
    if not row.note:
        return await _ended(context, row.id)
    if row.op in _ABORTED:
        with suppress(TimeoutError):
            return await asyncio.wait_for(_ended(context, row.id), ABORT_S)
    return row


async def repeated(context: Context, request: requests.Request[T], name: str) -> T:
    """Answer a request with a repeated idempotency key: wait for operation `name` and return its result."""
    if context.caller.confined_to:  # an earlier user of this name may have used the key
        caller = dataclasses.replace(context.caller, acts_for="")  # the first request may have removed the VE
        await answer(dataclasses.replace(context, caller=caller), requests.ShowOperation(name))
    row = await _ended(context, name)
    if row.has_result:
        return msgspec.convert(row.result, request.result_type())
    if row.error:
        raise row.error.error()
    raise ResultLost(f"operation {name} is done, but its result is not kept", hint="it was not started again")


async def _ended(context: Context, name: str) -> OperationRow:
    """Forward the operation's progress events until it stops running."""
    clock = asyncio.get_running_loop().time
    reported, reported_s = None, clock()
    while _runs(row := await context.agent.journal.find(name)):
        if row.progress and row.progress != reported:
            reported, reported_s = row.progress, clock()
            await context.emit(reported)
        elif clock() > reported_s + QUIET_S:
            reported_s = clock()
            await context.emit(Event.keepalive(time.time(), row.node, row.subject))
        await asyncio.sleep(POLL_S)
    return row


def _seen(context: Context, row: OperationRow) -> OperationRow:
    """Hide input errors from viewers: the text may quote a secret from a VE file."""
    if row.op == "edit" and not context.may(Permission.OPERATE):  # its plan has digests of such secrets
        row = replace(row, result=None, has_result=False)
    if context.may(Permission.OPERATE) or not row.error or row.error.kind is not ErrorKind.INPUT_ERROR:
        return row
    return replace(row, error=Failure(row.error.kind, "its request had an error"))


def _runs(row: OperationRow) -> bool:
    return row.state is OperationState.RUNNING
