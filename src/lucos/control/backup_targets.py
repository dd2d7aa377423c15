"""Reads and writes the records about backups. Everything here raises `Unreachable` without the registry."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple

from msgspec.structs import replace

from lucos.common.backoff import Backoff
from lucos.common.clock import unix_s
from lucos.common.errors import InputError, LucError, Refused
from lucos.common.plain import listed
from lucos.common.retries import Attempts
from lucos.control.agent import AgentContext
from lucos.control.federation.directory import DIRECTORY
from lucos.environments.backups.records import (
    LUC_ID,
    SCHEDULES,
    STATES,
    TARGETS,
    State,
    TagSchedule,
    TargetRecord,
)
from lucos.environments.name_lookup import unknown
from lucos.registry.client import put, update
from lucos.registry.renewal import renewing, task_lease, wait_for
from lucos.storage.repository.sessions import new_id

LEASE_S = 30.0
ERROR_MAX = 500
UNFINISHED_MAX = 256
INTERRUPTED = "it was interrupted"
POLL = Backoff(0.5, 5.0)

Tell = Callable[[str], Awaitable[None]]


@asynccontextmanager
async def leased(agent: AgentContext, key: str, what: str, tell: Tell) -> AsyncIterator[None]:
    """Hold a record's lease. Waits while another task holds it, even on this host.

    Work continues if the lease is lost, since a target supports concurrent writers.
    """

    async def waiting(host: str) -> None:
        await tell(f"waiting for {what} on {host}" if host else "waiting for the registry")

    lease = task_lease(agent.node, key, LEASE_S)
    if not await wait_for(agent, lease, Attempts(POLL), waiting):
        raise Refused(f"the record of {what} was removed meanwhile", hint="luc events shows by whom")
    async with renewing(agent, lease):
        yield


@asynccontextmanager
async def turn(agent: AgentContext, target: str, name: str, what: str, tell: Tell) -> AsyncIterator[None]:
    """Exclude other backups of the VE `name` to a target, or other prunes, or other scrubs."""
    new = State(target, name)
    await put(agent, new.key, new)
    async with leased(agent, new.key, what, tell):
        yield


@asynccontextmanager
async def attempt(agent: AgentContext, target: str, name: str, *, manual: bool = False) -> AsyncIterator[str]:
    """Record an attempt within its `turn`, and yield its id. It counts as failed until it succeeds.

    A `manual` attempt that is cancelled has not failed.
    """
    new, began_s, own = State(target, name), unix_s(), new_id()

    async def note(change: Callable[[State], State]) -> None:
        await update(agent, new.key, State, lambda state: change(state or new))

    await note(
        lambda s: replace(
            s,
            tried_s=began_s,
            failures=s.failures + 1,
            error=s.error or INTERRUPTED,
            unfinished=(*s.unfinished, own)[-UNFINISHED_MAX:],
        )
    )
    try:
        yield own
    except LucError as error:
        why = error.message[:ERROR_MAX]
        with suppress(LucError):
            await note(lambda state: replace(state, error=why, tried_s=unix_s()))
        raise
    except asyncio.CancelledError:
        if manual:
            with suppress(LucError):
                await note(lambda s: replace(s, failures=0, error="") if s.failures == 1 else s)
        raise
    with suppress(LucError):  # the work on the target has succeeded anyway
        await note(lambda s: s.succeeded(began_s))


async def luc_id(agent: AgentContext) -> str:
    """The id that labels this cluster's backups. A restored cluster gets a new one: the old may still run."""
    if not (found := await LUC_ID.records(agent)):
        await LUC_ID.put(agent, "", secrets.token_hex(4))
        found = await LUC_ID.records(agent)
    return LUC_ID.value(found[0])


class Known(NamedTuple):
    """A target, and the host that makes its scheduled backups; "" if none does."""

    record: TargetRecord
    runner: str


async def targets(agent: AgentContext) -> list[Known]:
    return [Known(TARGETS.value(record), record.holder) for record in await TARGETS.records(agent)]


async def find_target(agent: AgentContext, name: str) -> Known:
    """Look up a target by name. The name may be empty if there is only one target."""
    known = {each.record.name: each for each in await targets(agent)}
    if not known:
        where, hint = "the cluster", "luc backup target add nas /mnt/nas/luc"
        if await DIRECTORY.get(agent):
            where, hint = "the site", f"{hint}; luc --site SITE uses another site's"
        raise InputError(f"{where} has no target for backups", hint=hint)
    if not name and len(known) > 1:
        raise InputError(f"the cluster has the targets {listed(known)}", hint="name one with --target")
    if name and name.lower() not in known:
        raise unknown("target", name, known)
    return known[name.lower() or min(known)]


async def tag_schedules(agent: AgentContext) -> list[TagSchedule]:
    return await SCHEDULES.values(agent)


async def last_backups_s(agent: AgentContext) -> dict[str, float]:
    """By VE, when its last good backup to any target began."""
    return {it.name: it.done_s for it in sorted(await STATES.values(agent), key=lambda it: it.done_s)}


async def states(agent: AgentContext) -> list[tuple[State, bool]]:
    """All backup states, each with whether an attempt is running."""
    return [(STATES.value(record), bool(record.holder)) for record in await STATES.records(agent)]
