"""Access to backup targets. Short calls run in their own threads, because a share may hang.

Long jobs run in the disk service.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from lucos.api.backups import TargetAccess
from lucos.backups.control import service
from lucos.backups.control.messages import BACKUPS, ProbeTarget
from lucos.backups.rows import target_of
from lucos.common.clock import unix_s
from lucos.common.errors import InputError, LucError, OperationFailed, Refused, Unreachable
from lucos.common.plain import amount
from lucos.control.backup_targets import Known, find_target
from lucos.control.calls import call_each
from lucos.control.components import AgentComponents
from lucos.control.federation.directory import NAME
from lucos.control.queries.trackers import all_hosts
from lucos.disks.service import control
from lucos.environments.backups.records import TargetRecord
from lucos.model import Detail, Event
from lucos.model.events import EventKind
from lucos.storage import protocol
from lucos.storage.repository import Repository

PROBE_S = 20.0
PROGRESS_S = 1.0
CALLS_MAX = 16
"""Concurrent calls per target. At this limit the target counts as hung."""

T = TypeVar("T")

_calls = Counter[str]()


async def at_address(where: str, work: Callable[[], T]) -> T:
    if _calls[where] >= CALLS_MAX:
        raise _silent(where)

    def ended(call: asyncio.Future[T]) -> None:
        _calls.subtract([where])
        call.exception()  # mark it as retrieved: the caller may be gone

    _calls[where] += 1
    (call := service.in_thread(work)).add_done_callback(ended)
    return await asyncio.shield(call)


async def in_repository(access: TargetAccess, work: Callable[[Repository], T]) -> T:
    def opened() -> T:
        with Repository.open(target_of(access)) as repository:
            return work(repository)

    return await at_address(access.address, opened)


def site_repository(target: TargetRecord, site: str) -> TargetRecord:
    inner = target_of(target.access).of_site(site)
    access = TargetAccess(inner.address, inner.key, inner.credentials)
    return replace(target, name=f"{target.name}@{site}", access=access)


async def find_repository(agent: AgentComponents, name: str) -> Known:
    """A target, or with `TARGET@SITE` a site's repository in it. The site may no longer exist."""
    name, mark, site = name.lower().partition("@")
    target, runner = known = await find_target(agent, name)
    if not mark:
        return known
    if not re.match(NAME, site):
        raise InputError(f"{site!r} is not the name of a site", hint="write TARGET@SITE")
    if target.is_remote:
        why = f"{target.name} is {target.access.address}, where this site reads only its own backups"
        raise Refused(why, hint="run the command in the site that has the target")
    return Known(site_repository(target, site), runner)


async def probe(access: TargetAccess) -> None:
    """Raise an error if this host cannot open the target."""
    try:
        await asyncio.wait_for(in_repository(access, lambda _: None), PROBE_S)
    except TimeoutError:
        raise _silent(access.address) from None


def _silent(where: str) -> Unreachable:
    return Unreachable(f"the target {where} does not answer", hint="see whether its server runs")


async def probe_from(agent: AgentComponents, hosts: list[str], target: str) -> dict[str, str]:
    """Those of `hosts` that cannot open the target, with their errors."""
    replies = await call_each(agent, hosts, BACKUPS, partial(ProbeTarget, target=target), PROBE_S + 5.0)
    errors = {host: reply.error.message for host, reply in replies.items() if reply.error}
    errors |= {host: "it does not answer" for host in hosts if host not in replies}
    return dict(sorted(errors.items()))


async def hosts_without(agent: AgentComponents, target: str) -> dict[str, str]:
    """The hosts that cannot open the target, with their errors. A witness is not asked."""
    hosts, unknown = await all_hosts(agent)
    hosts = sorted({*hosts} - await agent.roster.witnesses())
    return await probe_from(agent, hosts, target) | dict.fromkeys(unknown, "unknown")


async def job(agent: AgentComponents, subject: str, request: Callable[[str], control.Request[T]]) -> T:
    """Run `request(job_id)` in the disk service, and report its progress. Cancellation stops the job."""
    name = secrets.token_hex(6)
    work = asyncio.ensure_future(service.ask_service(agent, request(name)))
    try:
        while not (await asyncio.wait([work], timeout=PROGRESS_S))[0]:
            with suppress(LucError, KeyError):
                step, done_bytes, total_bytes = (
                    await service.ask_service(agent, protocol.BackupJobs(), PROBE_S)
                )[name]
                text = f"{step}: {amount(done_bytes)} of {amount(total_bytes)}" if total_bytes else step
                note(agent, EventKind.VM_PROGRESS, subject, text)
        return work.result()
    except Unreachable as error:  # a definite failure, not an unknown result
        raise OperationFailed(error.message, hint=error.hint) from None
    except asyncio.CancelledError:
        work.cancel()
        with suppress(LucError):
            await service.ask_service(agent, protocol.CancelBackupJob(name), PROBE_S)
        raise


def note(agent: AgentComponents, kind: EventKind, subject: str, text: str, **data: Detail) -> None:
    agent.events.record(Event(unix_s(), agent.node, kind, subject, text, data))
