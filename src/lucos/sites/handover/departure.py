"""The source's steps of `luc migrate`. They need no signature, so a transfer may outlast the user's login."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress
from functools import partial

from lucos.actors import address
from lucos.actors.crossing import Machine
from lucos.api.requests import SendPart
from lucos.common.clock import now_s
from lucos.common.errors import LucError, Refused, Stale, Unreachable
from lucos.common.tasks import running
from lucos.control.calls import call
from lucos.control.context import Context
from lucos.control.orders import abort_moves, until_abort, with_progress
from lucos.control.queries.trackers import survey_of
from lucos.environments.messages import MigrateToSite
from lucos.environments.name_lookup import locations, resolve_ve
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import SPANS, Span, check_movable, described, described_ve
from lucos.environments.records.ves import VES, check_not_midway
from lucos.environments.vefile.pending import as_booted, pending_changes
from lucos.environments.workflows.power import moves_of
from lucos.model import Outcome, VirtualEnvironment, VmState
from lucos.model.ve.departure import Departure
from lucos.resources.messages import HANDOVER
from lucos.sites.cargo import steps as cargo
from lucos.sites.copies.approval import check_standby
from lucos.sites.handover.admission import leaving_instance
from lucos.sites.handover.span_cell import keeping_span, shrink_everywhere
from lucos.sites.spans.coordinator import SETTLING_S, HandoverWait

BUSY_POLL_S = 2.0
SILENCE_S = 30.0
CANCELLED = "the migration was cancelled"


async def describe(context: Context, name: str, vms: Collection[str]) -> Departure:
    """Raises if one of the VMs must stay. Waits if the cause may be half of another command's change."""
    deadline_s = now_s() + SETTLING_S
    while True:
        before = await VES.record(context.agent, name)
        try:
            return await _describe(context, name, vms)
        except Refused:
            after = await VES.record(context.agent, name)
            if now_s() >= deadline_s or not (after and (after.holder or after != before)):
                raise
        await context.progress(name, "waiting for another command")
        await asyncio.sleep(BUSY_POLL_S)


async def _describe(context: Context, name: str, vms: Collection[str]) -> Departure:
    agent = context.agent
    for vm in vms:
        await _wait_for(context, name, vm)
    survey, span = await survey_of(agent, name), await SPANS.get(agent, name)
    part = resolve_ve(survey, name)
    check_not_midway(part)
    await check_standby(context, part)
    specs, instances, booted = {vm.id: vm for vm in part.vms}, [], []
    for vm in vms:
        check_movable(part, vm, specs.keys() - {*vms})
        instances.append(instance := await leaving_instance(agent, survey, vm))
        if instance.node:
            Machine.of(instance.spec)
            if pending_changes(instance.spec, specs[vm]):
                booted.append(described(as_booted(instance.spec, specs[vm])))
    return Departure(described_ve(span, part), tuple(instances), tuple(booted))


async def send_part(context: Context, request: SendPart) -> list[Outcome]:
    """Ends at the first VM that fails. Raises if no transfer has started."""
    agent = context.agent
    if (span := await SPANS.get(agent, request.ve)) is None:
        raise Stale(f"{request.ve} no longer spans sites", hint="repeat the command")
    context.cancellation.begun = True
    try:
        async with keeping_span(agent, request.ve):
            outcomes = await _send_all(context, span, request) if request.vms else []
            if request.history:
                await cargo.hand_over_history(agent, request.ve, request.site, context.progress)
    except LucError:
        await shrink_everywhere(agent, span)
        raise
    await with_progress(context, shrink_everywhere(agent, span), {request.ve})
    return outcomes


async def _send_all(context: Context, span: Span, request: SendPart) -> list[Outcome]:
    survey = await survey_of(context.agent, request.ve)
    part = resolve_ve(survey, request.ve)
    states = {vm: (await leaving_instance(context.agent, survey, vm)).state for vm in request.vms}
    stopped = [vm for vm, state in states.items() if state is VmState.READY]
    is_whole = span.temporary and all(vm.id in states for vm in part.vms)
    await _copy_ahead(context, request, is_whole=is_whole)
    outcomes: list[Outcome] = []
    # A live transfer is the likeliest to fail, and a paused part takes no running VM.
    for vm in sorted(states, key=lambda vm: (vm in stopped, states[vm] is VmState.PAUSED)):
        try:
            outcomes.append(await _send_when_idle(context, request, vm))
        except LucError as error:
            if not outcomes:
                raise
            outcomes.append(Outcome(vm, False, error=error.in_full))
        if not outcomes[-1].ok:
            break
    return outcomes


async def _copy_ahead(context: Context, request: SendPart, *, is_whole: bool) -> None:
    """Copy stopped disks and history while the VE is not locked. Later steps send only what has changed."""
    peer = context.agent.sites.cell_of(request.site).name
    for warning in await cargo.prepare(context.agent, request.ve, peer, whole=is_whole):
        await context.warn(request.ve, warning)
    copy = cargo.send_ahead(context.agent, request.ve, peer, request.vms, context.progress, whole=is_whole)
    async with running(copy) as (copying,):
        if not await until_abort(context, copying):
            await copying


async def _send_when_idle(context: Context, request: SendPart, vm: str) -> Outcome:
    """A scheduled checkpoint may begin just before the transfer. An outcome has only an error's text."""
    busy = f"{vm} is busy: "
    while True:
        try:
            outcome = await _send(context, request, vm)
        except LucError as error:
            if not error.message.startswith(busy):
                raise
            outcome = Outcome(vm, False, error=error.message)
        if not outcome.error.startswith(busy):
            return outcome
        await context.progress(vm, f"waiting: {outcome.error}")
        await asyncio.sleep(BUSY_POLL_S)


async def _send(context: Context, request: SendPart, vm: str) -> Outcome:
    agent = context.agent
    await _wait_for(context, request.ve, vm)
    survey = await survey_of(agent, request.ve)
    source, part = locations(survey).get(vm, agent.node), resolve_ve(survey, request.ve)
    if context.cancellation.abort.is_set():
        return Outcome(vm, False, node=source, error=CANCELLED)
    _check_recorded(await SPANS.get(agent, request.ve), part)
    order = partial(MigrateToSite, vm=vm, site=request.site, cause="asked to migrate", host=request.vms[vm])
    order = partial(order, overbook=request.overbook, by=context.caller.name, along=(*request.vms,))
    migration = call(agent, address(source, HANDOVER), order, SILENCE_S)
    async with running(with_progress(context, migration, {vm})) as (moving,):
        await until_abort(context, moving)
        while not moving.done():  # the transfer may not have started yet
            going = False
            with suppress(Unreachable):
                going = vm in moves_of(await survey_of(agent, request.ve))
            await abort_moves(context, source, [vm] if going else [])
        return (await moving).outcomes[0]


def is_as_recorded(span: Span, whole: VirtualEnvironment) -> bool:
    then, now = ((ve.source, ve.owner, ve.tags or ()) for ve in (span.ve, whole))
    return whole.vms == tuple(map(described, span.ve.vms)) and (then == now or not span.temporary)


def _check_recorded(span: Span | None, part: VirtualEnvironment) -> None:
    """The copy may have taken days, and the target builds the VE from its record."""
    if span and span.temporary and not is_as_recorded(span, described_ve(span, part)):
        hint = "repeat the command, which resumes the copy"
        raise Refused(f"{part.name} has changed since its migration began", hint=hint)


async def _wait_for(context: Context, name: str, vm: str) -> None:
    wait = HandoverWait(context, name, goes_first=True)
    while await wait.pause(vm, in_handover=bool(await MOVES.get(context.agent, vm))):
        pass
