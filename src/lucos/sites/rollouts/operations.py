"""Shows, pauses, resumes, undoes and removes rollouts. `agent.operations.rollouts` plans and applies."""

from __future__ import annotations

import asyncio

import msgspec
from msgspec.structs import replace

from lucos.access.site_login import deciding_signer_of
from lucos.api import requests
from lucos.api.rollouts import RolloutRow, RolloutState, SiteState
from lucos.common.clock import rng, unix_s
from lucos.common.errors import Forbidden, Refused, Stale
from lucos.common.plain import listed
from lucos.control.context import Context, Permission
from lucos.control.table import operation
from lucos.environments.name_lookup import unknown
from lucos.model.vefile import VeFile
from lucos.sites.copies.pins import with_pins
from lucos.sites.rollouts.controller import RolloutController
from lucos.sites.rollouts.evidence import evidence_of, learn, signed_pause
from lucos.sites.rollouts.peers import fetch_file
from lucos.sites.rollouts.records import ROLLOUTS, Rollout, Waves
from lucos.sites.rollouts.status import known_row, known_rows, survey, survey_all, survey_unfinished
from lucos.sites.rollouts.waves import queue_of
from lucos.sites.shared.changes import publish
from lucos.sites.shared.log import Entries
from lucos.sites.shared.tags import site_tags

LISTING_S = 2.5


def new_id() -> str:
    return rng().randbytes(6).hex()


def check_for_all_sites(context: Context) -> None:
    if context.one_site or context.caller.from_site:
        raise Refused(
            "a rollout concerns all sites of its each_site", hint="repeat the command without --site"
        )


async def change_record(
    context: Context, text: str, name: str, old: Rollout | None, new: Rollout | None
) -> None:
    """Also grants the images. Raises `Stale` unless the record is still `old`."""
    check_for_all_sites(context)
    pins = [pin for revision in (new.revisions if new else ()) for pin in revision.pins.values()]

    def edit(entries: Entries) -> Entries:
        if ROLLOUTS.one_in(entries, name) != old:
            raise Stale(f"another command has changed the rollout {name}", hint="repeat the command")
        entries = with_pins(entries, ROLLOUTS.prefix + name, pins, new.current.selector if new else "")
        return ROLLOUTS.edited(entries, {name: new})

    await publish(context, text, edit)
    context.agent.services[RolloutController].wake()


async def current_row(context: Context, rollout: Rollout, wait_s: float | None = None) -> RolloutRow:
    await asyncio.wait([survey_all(context.agent, rollout)], timeout=wait_s)
    return await known_row(context.agent, rollout)


async def _named(context: Context, name: str) -> Rollout:
    if name not in (found := await ROLLOUTS.read(context.agent)):
        raise unknown("rollout", name, found)
    return found[name]


@operation(requests.Rollouts, needs=Permission.LOOK)
async def rollouts(context: Context, request: requests.Rollouts) -> list[RolloutRow]:
    agent = context.agent
    found = await ROLLOUTS.read(agent)
    if found and request.fresh:
        await asyncio.wait([survey_all(agent, it) for it in found.values()], timeout=LISTING_S)
    rows = [row for row in await known_rows(agent) if row.name in found]
    for row in () if request.fresh else rows:
        survey_unfinished(agent, found[row.name], row)
    return [replace(row, sites=()) for row in rows]


@operation(requests.ShowRollout, needs=Permission.LOOK)
async def show_rollout(context: Context, request: requests.ShowRollout) -> RolloutRow:
    rollout = await _named(context, request.name)
    if not request.cached:
        return await current_row(context, rollout)
    survey_unfinished(context.agent, rollout, row := await known_row(context.agent, rollout))
    return row


@operation(requests.RolloutFile, needs=Permission.GOVERN, reads=True)
async def rollout_file(context: Context, request: requests.RolloutFile) -> VeFile:
    rollout = await _named(context, request.name)
    holders = queue_of(rollout, await site_tags(context.agent))
    return msgspec.json.decode(await fetch_file(context.agent, rollout.current, holders), type=VeFile)


@operation(requests.PauseRollout, needs=Permission.GOVERN, always_audited=True)
async def pause_rollout(context: Context, request: requests.PauseRollout) -> RolloutRow:
    check_for_all_sites(context)
    agent, signer = context.agent, deciding_signer_of(context)
    rollout = await _named(context, request.name)
    context.begin_step()
    if not (evidence := await learn(agent, rollout, signed_pause(signer, rollout))).pause:
        raise Forbidden("only an admin's login pauses a rollout", hint="luc site login with an admin's token")
    agent.services[RolloutController].wake()
    silent = await survey(agent, rollout, agent.sites.others, evidence)
    if await _named(context, request.name) != rollout:  # this site had missed a change
        return await pause_rollout(context, request)
    row = await known_row(agent, rollout)
    if late := [it.site for it in row.sites if it.site in silent and it.state is SiteState.UNREACHABLE]:
        await context.warn(
            rollout.name, f"the pause is not confirmed by {listed(late, 10)}; other sites relay it"
        )
    return row


@operation(requests.ResumeRollout, needs=Permission.GOVERN, always_audited=True)
async def resume_rollout(context: Context, request: requests.ResumeRollout) -> RolloutRow:
    old = await _named(context, request.name)
    row, new = await current_row(context, old), replace(old, version=new_id())
    failed = {it.site for it in row.sites if it.state is SiteState.FAILED}
    failed.update((await evidence_of(context.agent, old)).failures)
    if request.skip_failed:
        new = replace(new, skipped=(*sorted({*old.skipped, *failed}),))
    elif failed and row.state is not RolloutState.PAUSED:
        new = replace(new, attempt=new_id(), skipped=())
    await change_record(context, f"rollout resume {old.name}", old.name, old, new)
    return await current_row(context, new, LISTING_S)


@operation(requests.UndoRollout, needs=Permission.GOVERN, always_audited=True)
async def undo_rollout(context: Context, request: requests.UndoRollout) -> RolloutRow:
    old = await _named(context, request.name)
    if old.undone:
        await context.warn(
            old.name, f"revision {old.undone} is undone already; luc apply takes an older file"
        )
        return await current_row(context, old, LISTING_S)
    if old.previous is None:
        hint = f"luc apply rolls out another file; luc rollout rm {old.name} ends the rollout"
        raise Refused(f"{old.name} has no earlier revision that sites have run", hint=hint)
    by, undone = context.caller.name, old.current.number
    new = Rollout(old.name, old.id, new_id(), new_id(), old.previous, None, Waves(), by, unix_s(), undone)
    await change_record(context, f"rollout undo {old.name}", old.name, old, new)
    return await current_row(context, new, LISTING_S)


@operation(requests.RemoveRollout, needs=Permission.GOVERN, always_audited=True)
async def remove_rollout(context: Context, request: requests.RemoveRollout) -> list[str]:
    old = await _named(context, request.name)
    row = await current_row(context, old)
    await change_record(context, f"rollout rm {old.name}", old.name, old, None)
    return sorted(it.site for it in row.sites if it.revision or it.state is SiteState.FAILED)
