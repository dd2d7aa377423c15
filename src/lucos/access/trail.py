"""Puts requests into this host's audit trail."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from lucos.access import audit
from lucos.api.requests import Request
from lucos.api.web import AuditRow
from lucos.common.errors import LucError, Unreachable
from lucos.control.agent import AgentContext
from lucos.control.context import Caller, Context, Receipt

SUBJECT_MAX = 200

log = logging.getLogger("lucos.audit")


def _row(agent: AgentContext, caller: Caller, op: str, subject: str) -> AuditRow:
    return AuditRow(
        time.time(), agent.node, caller.name, caller.token, caller.address, op, subject[:SUBJECT_MAX]
    )


async def _append(agent: AgentContext, name: str, row: AuditRow, *, durably: bool = False) -> None:
    await asyncio.to_thread(audit.append, Path(agent.config.agent.state_dir, name), row, durably=durably)


async def note_refusal(agent: AgentContext, caller: Caller, op: str, subject: str, error: LucError) -> None:
    with suppress(OSError):
        await _append(agent, audit.REFUSED, replace(_row(agent, caller, op, subject), result=error.cause))


@asynccontextmanager
async def audited(context: Context, request: Request[object]) -> AsyncIterator[Context]:
    """Log a request before it starts, and then its result."""
    agent, caller = context.agent, context.caller
    # Root must be able to revoke a token on a full drive.
    async with noted(
        agent, audit.ADMITTED, caller, request.op, request.subject, always=not caller.token
    ) as receipt:
        receipt.id = context.id
        yield dataclasses.replace(context, receipt=receipt)


@asynccontextmanager
async def noted(
    agent: AgentContext, file: str, caller: Caller, op: str, subject: str, *, always: bool = False
) -> AsyncIterator[Receipt]:
    """With `always`, the work is done even if the trail cannot be written."""
    row, receipt, result = _row(agent, caller, op, subject), Receipt(), ""
    log.info("%s from %s: %s %r", caller.name, caller.address or "the socket", row.op, row.subject)
    try:
        await _append(agent, file, row, durably=True)
    except OSError as error:
        if not always:
            why = f"nothing was done, as {agent.node} cannot write its audit trail: {error.strerror}"
            raise Unreachable(why, hint="ask another host, or type the command on a host") from None
    try:
        yield receipt
        result = "failed" if receipt.failed else "done"
    except LucError as error:
        result = error.cause or error.kind
        raise
    finally:
        with suppress(OSError):
            await _append(agent, file, replace(row, operation=receipt.id, result=result, owner=receipt.owner))
