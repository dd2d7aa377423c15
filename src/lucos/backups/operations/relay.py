"""Runs a backup request on a host that can reach its target: this host, or another."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, TypeVar

import msgspec

from lucos.actors import address
from lucos.api import requests
from lucos.api.backups import BackupRow
from lucos.api.protocol import op_at
from lucos.backups.control.messages import BACKUPS, AbortBackups, AskBackups
from lucos.backups.control.offer_server import offer_of
from lucos.backups.control.targets import find_repository, hosts_without, in_repository, probe
from lucos.backups.rows import rows_of
from lucos.common.errors import LucError, OperationFailed, Refused, UnknownObject
from lucos.control import backup_targets as registry
from lucos.control.calls import call
from lucos.control.context import Context
from lucos.control.journal import Cancellation
from lucos.control.orders import until_abort, with_progress
from lucos.control.queries.trackers import without_witness
from lucos.environments.backups.former_names import FORMER_NAMES, with_new_names
from lucos.environments.backups.inheritance import HERITAGES, with_inherited
from lucos.environments.backups.records import TARGETS_MAX, TargetRecord
from lucos.model import Event
from lucos.storage.repository import Backup, Repository

RELAYED = (
    requests.RunBackup,
    requests.Backups,
    requests.RestoreBackup,
    requests.VerifyBackups,
    requests.PlanPrune,
    requests.PruneBackups,
)
UNDER_WAY_S, SILENCE_S = 10.0, 180.0

T = TypeVar("T")
Work = Callable[[Context, TargetRecord], Coroutine[Any, Any, T]]


async def at_target(context: Context, request: requests.Request[T], target: str, work: Work[T]) -> T:
    """Run `work` here if the target is reachable. Otherwise forward `request` to another host.

    The work may take hours, so it continues if the client disconnects. `luc operation cancel` stops it.
    """
    agent = context.agent
    record, runner = await find_repository(agent, target)
    own = replace(context, cancellation=Cancellation())
    try:
        if agent.config.agent.witness:
            raise Refused(
                "a witness does no backup work", hint=f"mount {record.access.address} on another host"
            )
        await probe(record.access)
    except LucError as error:
        if runner in ("", agent.node):
            runner = min(
                {*without_witness(agent, agent.present())}
                - {agent.node, *await hosts_without(agent, record.name)},
                default="",
            )
        if not runner:
            # Change the error's type: after `UnknownObject`, the agent would retry with other spellings.
            raise OperationFailed(f"{agent.node}: {error.message}", hint=error.hint) from None
        working = relay(own, request, runner)
    else:
        working = work(own, record)
    try:
        return await cancellable(context, working, {request.subject, record.name, *_ve_of(request)})
    except UnknownObject as error:
        reads = isinstance(request, requests.Backups | requests.RestoreBackup | requests.VerifyBackups)
        if reads and not context.caller.confined_to and await offer_of(agent, record):
            hint = f"luc backup ls lists this site's; for another site's, add --target {record.name}@SITE"
            raise UnknownObject(error.message, hint=hint) from None
        raise


def _ve_of(request: requests.Request[Any]) -> tuple[str, ...]:
    """With a target in the request, its `subject` is that target."""
    return (ve, f"{ve}.*") if (ve := getattr(request, "ve", "")) else ()


async def cancellable(context: Context, working: Coroutine[Any, Any, T], subjects: set[str]) -> T:
    """Await `working`, forwarding events about `subjects`. `luc operation cancel` interrupts it."""
    task = asyncio.create_task(with_progress(context, working, subjects))
    try:
        context.begin_step()
        if await until_abort(context, task):
            task.cancel()
        result: T = await task
    finally:
        task.cancel()
    return result


async def relay(context: Context, request: requests.Request[T], node: str) -> T:
    runtime, to, name = context.agent.runtime, address(node, BACKUPS), secrets.token_hex(6)
    op = op_at("", request.op, context.caller.confined_to)  # a host that cannot confine it refuses this form
    asked = partial(
        AskBackups, id=name, user=context.caller.name, op=op, request=msgspec.json.encode(request)
    )
    try:
        answer = await call(context.agent, to, asked, SILENCE_S)
    except asyncio.CancelledError:
        runtime.deliver(to, AbortBackups(name), BACKUPS)
        raise
    for warning in answer.warnings:
        await context.emit(warning)
    return msgspec.json.decode(answer.result, type=request.result_type())


async def rows_at(context: Context, target: TargetRecord) -> list[BackupRow]:
    if target.site:
        return await in_repository(target.access, rows_of)
    luc = await registry.luc_id(context.agent)
    log = await FORMER_NAMES.values(context.agent)
    heritages = await HERITAGES.values(context.whole_agent)

    def read(repository: Repository) -> list[BackupRow]:
        rows = rows_of(repository, luc, _manifests(repository.id))
        return with_new_names(with_inherited(rows, heritages, luc), log)

    return await in_repository(target.access, read)


@lru_cache(maxsize=TARGETS_MAX)
def _manifests(_repository: str) -> dict[str, Backup]:
    return {}


def quiet(context: Context) -> Context:
    """A context that emits only waits, for steps whose other events `at_target` already forwards."""

    async def emit(event: Event) -> None:
        if event.is_wait:
            await context.emit(event)

    return replace(context, emit=emit)
