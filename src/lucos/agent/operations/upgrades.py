"""The operations that `luc cluster upgrade` is made of."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.forwarding.origin import is_other_site
from lucos.actors import Ask, address
from lucos.api import requests
from lucos.api.answers import Finding
from lucos.api.protocol import OUTAGE_S
from lucos.api.releases import HeldPackage, HostRelease
from lucos.cluster.upgrade.messages import (
    INSTALLER,
    AskInstaller,
    AskPackage,
    BeginInstall,
    InstallerState,
    PackagePiece,
    PassPiece,
    PlanReboot,
)
from lucos.cluster.upgrade.rollout import PIECE_BYTES
from lucos.common.backoff import Backoff
from lucos.common.errors import InputError, Unreachable
from lucos.common.jsonlines import OPENED
from lucos.common.plain import amount
from lucos.common.releases import PREVIOUS_RELEASE, is_before
from lucos.common.retries import Attempts
from lucos.control.calls import Question, call
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.maintenance import LOCK, Work, take_lock
from lucos.control.queries.description import AGENT, Describe
from lucos.control.queries.examination import DOCTOR, EXAMINE_S, Examine
from lucos.control.queries.trackers import member_of
from lucos.control.table import operation
from lucos.environments.name_lookup import unknown
from lucos.environments.records.moves import MOVES
from lucos.hosts.reboot import drain_and_reboot
from lucos.sites.health import outages_of

ASKED_MAX = 32
DESCRIBE_S, STATE_S, ORDER_S = 3.0, 15.0, 100.0
PIECE_BYTES_MAX = 1 << 20
LEAD_MAX_S = 600.0


@operation(requests.Releases, needs=Permission.LOOK)
async def releases(context: Context, request: requests.Releases) -> list[HostRelease]:
    agent, turns = context.agent, asyncio.Semaphore(ASKED_MAX)
    hosts = await agent.roster.addresses() | {m.node: m.address for m in agent.members() if m.present}
    if request.node not in ("", *hosts):
        raise unknown("host", request.node, hosts)

    async def ask(node: str) -> HostRelease:
        async with turns:
            with suppress(Unreachable):
                return replace(await _release_of(context, node), address=hosts[node])
        return HostRelease(node, hosts[node])

    if request.node:
        return [replace(await ask(request.node), arrivals=await arrivals_at(agent, request.node) or UNSET)]
    return await asyncio.gather(*map(ask, sorted(hosts)))


async def arrivals_at(agent: AgentComponents, node: str) -> tuple[str, ...]:
    """Leaves out the migrations that wait for the end of a cut."""
    moves = await MOVES.values(agent) if agent.sites.federated else []
    if not (moves := [move for move in moves if move.incoming and move.host == node and not move.owner]):
        return ()
    reachable = agent.sites.cells.keys() - {outage.cell for outage in await outages_of(agent)}
    return tuple(f"{move.peer}/{move.vm}" for move in moves if move.peer in reachable)


async def _release_of(context: Context, node: str) -> HostRelease:
    member = await member_of(context.agent, node)
    if member is None or not member.present:
        return HostRelease(node)
    described = await call(context.agent, address(node, AGENT), Describe, DESCRIBE_S)
    version, pid = str(described.facts["luc"]), int(str(described.facts["pid"]))
    if is_before(version, PREVIOUS_RELEASE):  # it has missed an offline upgrade
        return HostRelease(node, version=version, pid=pid)
    state = await _order(context, node, AskInstaller, STATE_S)
    assert state.release
    return replace(state.release, pid=pid)


@operation(requests.ExamineHost, needs=Permission.GOVERN, recorded=False)
async def examine_host(context: Context, request: requests.ExamineHost) -> list[Finding]:
    question = partial(Examine, others=tuple({context.agent.node} - {request.node}))
    answer = await call(context.agent, address(request.node, DOCTOR), question, EXAMINE_S)
    return [*answer.findings]


@operation(requests.LeadUpgrade, needs=Permission.GOVERN, recorded=False, local=True, forwarded=True)
async def lead_upgrade(context: Context, request: requests.LeadUpgrade) -> int | None:
    if not 0 <= request.for_s <= LEAD_MAX_S:
        raise InputError(f"for_s is {request.for_s:g}, and must be from 0 to {LEAD_MAX_S:g}")
    holder = context.caller.address if context.caller.from_site else context.agent.node
    lease = LOCK.lease(holder, request.for_s)
    if not request.for_s:
        await lease.release(context.agent)
        return None
    epoch = await take_lock(context.agent, Work.UPGRADE, lease, request.epoch or 0)
    return None if request.epoch is None else epoch  # a client of 0.4.0 accepts no result


@operation(requests.SendPackage, needs=Permission.GOVERN, recorded=False, local=True)
async def send_package(context: Context, request: requests.SendPackage) -> None:
    if len(request.data) > PIECE_BYTES_MAX:
        raise InputError(f"a piece of a package has at most {PIECE_BYTES_MAX} bytes")
    await _send_piece(context, request.node, request.offset, partial(PackagePiece, data=request.data))


@operation(requests.SitesToUpgrade, needs=Permission.GOVERN, reads=True, local=True)
async def sites_to_upgrade(context: Context, request: requests.SitesToUpgrade) -> tuple[str, list[str]]:
    sites = context.agent.sites
    await sites.refresh()
    only = {site.lower() if await is_other_site(sites, site) else sites.name for site in request.only}
    return sites.name, [site for site in (*sites.others, sites.name) if site in only or not only]


@operation(requests.ShowPackage, needs=Permission.GOVERN, reads=True, local=True, forwarded=True)
async def show_package(context: Context, request: requests.ShowPackage) -> HeldPackage:
    answer = await call(context.agent, address(request.node, INSTALLER), AskPackage, ORDER_S)
    return answer.held


@operation(requests.StagePackage, needs=Permission.GOVERN, recorded=False, local=True, forwarded=True)
async def stage_package(context: Context, request: requests.StagePackage) -> None:
    await context.stream.write(OPENED)
    offset = request.offset
    while True:
        piece = b""
        while len(piece) < PIECE_BYTES and (data := await context.stream.read()):
            piece += data
        if not piece:
            break
        await _order(context, request.node, partial(PackagePiece, offset=offset, data=piece))
        offset += len(piece)
    await context.stream.write(OPENED)


@operation(requests.PassPackage, needs=Permission.GOVERN, recorded=False, local=True, forwarded=True)
async def pass_package(context: Context, request: requests.PassPackage) -> None:
    if request.source == request.node:
        raise InputError(f"{request.node} cannot send a package to itself")
    held = await show_package(context, requests.ShowPackage(request.source))
    for offset in range(0, held.size_bytes, PIECE_BYTES):
        piece = partial(PassPiece, node=request.node, size_bytes=PIECE_BYTES)
        await _send_piece(context, request.node, offset, piece, request.source)


@operation(requests.InstallPackage, needs=Permission.GOVERN, local=True, forwarded=True)
async def install_package(context: Context, request: requests.InstallPackage) -> None:
    await _order(context, request.node, partial(BeginInstall, sha256=request.sha256))


@operation(requests.RebootHost, needs=Permission.GOVERN, local=True, forwarded=True)
async def reboot_host(context: Context, request: requests.RebootHost) -> None:
    order = partial(PlanReboot, now=request.now, ignore=request.ignore, downtime=request.downtime)
    await _order(context, request.node, order)


@operation(requests.RestartHost, needs=Permission.GOVERN)
async def restart_host(context: Context, request: requests.RestartHost) -> str:
    return await drain_and_reboot(context, request)


async def _send_piece(
    context: Context, node: str, offset: int, piece: Callable[..., Ask[InstallerState]], source: str = ""
) -> None:
    """Retries through an outage. A host refuses a piece that it has already, so a retry asks first."""
    await context.progress(node, f"has {amount(offset)} of the package")
    async for retries in Attempts(Backoff(1.0, 30.0), OUTAGE_S):
        try:
            if retries and 0 < offset < (await show_package(context, requests.ShowPackage(node))).size_bytes:
                return
            await _order(context, source or node, partial(piece, offset=offset))
            return
        except Unreachable as error:
            failure = error
            await context.progress(node, f"waiting to send more of the package: {error.message}")
    raise failure


async def _order(
    context: Context, node: str, order: Question[InstallerState], timeout_s: float = ORDER_S
) -> InstallerState:
    return await call(context.agent, address(node, INSTALLER), order, timeout_s)
