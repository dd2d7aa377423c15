"""`luc site recover`: starts the VEs of a lost cell from their standby copies."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from functools import partial
from hashlib import blake2b

from msgspec.structs import replace

from lucos.access.orders import managed
from lucos.access.owners.ledger import accounts_of
from lucos.access.site_login import signer_of
from lucos.api import requests
from lucos.api.answers import RecoveryRow
from lucos.common.clock import unix_s
from lucos.common.errors import (
    AlreadyExists,
    Busy,
    Forbidden,
    InputError,
    LucError,
    Refused,
    Unreachable,
)
from lucos.common.plain import lasted, listed
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.federation.summary import State, last_known
from lucos.control.image_worker import run_copy_job
from lucos.control.queries.vjobs import check_name
from lucos.control.table import operation, run_step
from lucos.environments.backups import contents
from lucos.environments.backups.contents import IMAGE
from lucos.environments.backups.restore import CheckNewVe, CreateVe
from lucos.environments.records.disk_claims import DISKS
from lucos.environments.records.standbys import STANDBYS, Arrived, Standby
from lucos.model import VirtualEnvironment
from lucos.model.names import VE_NAME_RULE, is_ve_name
from lucos.sites.copies import holder, messages
from lucos.sites.copies.records import RECOVERIES, Recovery
from lucos.sites.liveness import answers, check_silent, is_alive
from lucos.sites.shared.horizon import check_admin
from lucos.storage.copies.jobs import Publish

PROBE_PAUSE_S = 2.0


@operation(requests.RecoverSite, needs=Permission.GOVERN, always_audited=True)
async def recover_site(context: Context, request: requests.RecoverSite) -> list[RecoveryRow]:
    agent, site = context.agent, request.site.lower()
    if request.name and not (request.ve and is_ve_name(request.name)):
        raise InputError("--as needs --ve, and a valid name", hint=f"use {VE_NAME_RULE}")
    await agent.sites.refresh()
    if site == (here := agent.sites.name):
        raise InputError(f"this host is in {site}", hint="run the command in the site that has the copies")
    standbys = await holder.standbys_of(agent, site, request.ve)
    if context.caller.from_site:
        raise Forbidden("a forwarded request cannot sign a recovery", hint=f"run it on a host of {here}")
    await check_admin(agent, signer_of(context).sign(messages.PURPOSE, b""), messages.PURPOSE, b"")
    if site in agent.sites.cells and not await check_silent(agent, site) and not request.site_is_off:
        await context.warn(
            site, f"{here} reaches no other site: if its own uplink is down, {site} still runs"
        )
    state, rows = (await last_known(agent, [site])).get(site, State()), []
    others = {row.name for row in state.summary.ves} if state.summary and not request.ve else set()
    if not request.site_is_off and (others := others - {each.ve.name for each in standbys}):
        spanning = f"for a VE that spans sites: luc ve drop-site VE {site} --lost"
        await context.warn(site, f"this site has no standby copy of {listed(sorted(others))}; {spanning}")
    standbys = await _chosen(context, request, standbys)
    returned = asyncio.create_task(_await_return(agent, site))
    try:
        for standby in _in_boot_order(standbys):
            row = RecoveryRow(standby.ve.name)
            try:
                arrived = _copy_of(standby, request.before_s)
                row = replace(row, data_s=arrived.time_s, missing_s=max(state.heard_s - arrived.time_s, 0.0))
                if returned.done():
                    raise Refused(f"{site} answers again, and boots this VE itself", hint="luc site ls")
                await _recover(context, request, standby, arrived)
            except LucError as error:
                row = replace(row, error=error.in_full)
            rows.append(row)
    finally:
        returned.cancel()
    return rows


async def _chosen(context: Context, request: requests.RecoverSite, standbys: list[Standby]) -> list[Standby]:
    """Omits the copies that have ended, unless the request asks for them."""
    chosen, omitted, site = [], [], request.site
    for it in standbys:
        later = request.before_s is not None and it.ended_s > request.before_s
        if request.ve or not it.ended_s or (later and not await _is_recovered(context.agent, it)):
            chosen.append(it)
        else:
            omitted.append(it.ve.name)
    why, hint = f"recovered already, or no longer copied: {listed(omitted)}", "--ve NAME recovers such a VE"
    if not chosen:
        raise Refused(why, hint=hint)
    if not request.site_is_off:
        if omitted:
            await context.warn(site, f"{why}; {hint}")
        proof = signer_of(context).sign(messages.PURPOSE, b"")
        if not all(messages.is_signed_by(it.admin_keys, proof, b"") for it in chosen if it.arrived):
            why = f"{site} may not know your token or password, and may boot these VEs if it returns"
            await context.warn(site, f"{why}; log in with one from before the loss")
    return chosen


def _copy_of(standby: Standby, before_s: float | None) -> Arrived:
    hint = "luc backup restore may have one"
    if not standby.arrived:
        raise Refused("no complete copy has arrived", hint=hint)
    if before_s is None:
        return standby.arrived
    if earlier := [it for it in standby.daily if it.received_s < before_s]:
        return earlier[-1]
    ages = ", ".join(lasted(max(unix_s() - it.received_s, 0.0)) for it in standby.daily)
    raise Refused(f"no daily copy is that old (their ages: {ages or 'none'})", hint=hint)


async def _is_recovered(agent: AgentComponents, standby: Standby) -> bool:
    recovery = await RECOVERIES.get(agent, standby.name)
    return bool(recovery and recovery.finished)


async def expire(agent: AgentComponents) -> None:
    """Delete the copies that ended long ago. Those of a lost or removed site wait for their recovery."""
    for it in await STANDBYS.values(agent):
        due = it.ended_s and unix_s() > it.ended_s + holder.ENDED_KEPT_S
        if due and (await _is_recovered(agent, it) or await answers(agent.sites, it.site)):
            with suppress(Busy):
                await holder.delete(agent, it)


async def _await_return(agent: AgentComponents, site: str) -> None:
    while True:
        await asyncio.sleep(PROBE_PAUSE_S)
        if site in agent.sites.cells and await is_alive(agent, site):
            return


def _in_boot_order(standbys: list[Standby]) -> list[Standby]:
    ordered: list[Standby] = []
    while standbys:
        waiting = {each.ve.name for each in standbys}
        ready = [each for each in standbys if waiting.isdisjoint(each.ve.after or ())] or standbys
        ordered, standbys = ordered + ready, [each for each in standbys if each not in ready]
    return ordered


async def _recover(
    context: Context, request: requests.RecoverSite, standby: Standby, arrived: Arrived
) -> None:
    agent = context.agent
    if arrived.unapproved and not request.approve:
        why = f"since its last approval, it has got {listed(arrived.unapproved, holder.UNAPPROVED_MAX)}"
        raise Refused(why, hint=f"--approve accepts that; if {standby.site} was stolen, use --before")
    earlier = await RECOVERIES.get(agent, standby.name)
    if earlier and not earlier.finished and await holder.has_finished(agent, earlier):
        # The name may be another VE's by now, so the copy stays.
        delete = f"luc site protect {standby.ve.name} --from {standby.site} --undo"
        why = f"an interrupted recovery seems to have created {earlier.name}"
        if request.name in ("", earlier.name):
            raise AlreadyExists(why, hint=f"luc start {earlier.name}; then {delete} deletes the copy")
    ve, sources, images = await _prepared(context, request, standby, arrived)
    await check_name(context, ve.name)
    await managed(context, partial(CheckNewVe, ve=ve), {ve.name})
    if not request.site_is_off:
        return
    for image, reference in images.items():
        with suppress(AlreadyExists):  # by an earlier attempt
            await run_copy_job(agent.config, Publish(reference, image, f"from {standby.site}", ve.owner))
    time_s = unix_s()
    signed = messages.signed_bytes(standby.site, agent.sites.name, standby.ve.name, standby.id, time_s)
    recovery = Recovery(
        standby.id,
        ve.name,
        time_s,
        signer_of(context).sign(messages.PURPOSE, signed),
        held_as=standby.ve.name,
    )
    await RECOVERIES.update(agent, standby.name, lambda _: recovery)
    try:
        await managed(context, partial(CreateVe, ve=ve, sources=sources), {ve.name, f"{ve.name}.*"})
    except LucError as error:
        if not isinstance(error, Unreachable) and not await holder.has_finished(agent, recovery):
            await RECOVERIES.update(agent, standby.name, lambda now: earlier if now == recovery else now)
        raise
    try:
        await RECOVERIES.update(agent, standby.name, lambda _: replace(recovery, finished=True))
        await holder.end(agent, standby)
        if ve.owner and await accounts_of(agent, ve.owner):
            await run_step(context, requests.Give(name=ve.name, owner=ve.owner))
    except LucError as error:
        await context.warn(ve.name, f"{ve.name} is recovered, but {error.in_full}")


async def _prepared(
    context: Context, request: requests.RecoverSite, standby: Standby, arrived: Arrived
) -> tuple[VirtualEnvironment, dict[str, str], dict[str, str]]:
    """The VE to create, and the versions for its volumes and for its new images."""
    ve, disks = arrived.ve, arrived.references
    sources = {volume: disks[volume] for volume in contents.kept_volumes(ve) if volume in disks}
    # An image of the same name in this site may have other data.
    suffix = blake2b(f"{standby.id} {disks}".encode(), digest_size=3).hexdigest()
    names = {
        image: f"{re.sub('[@.+]', '-', image)[:100]}-{suffix}{number}" if IMAGE + image in disks else ""
        for number, image in enumerate(contents.needed_images(ve, sources))
    }
    ve = contents.with_images(ve, names)
    ve = ve if request.network else contents.without_network(ve)
    ve = ve if request.rules else contents.without_rules(ve)
    if request.name not in ("", ve.name):
        taken = [record.disk.name for record in await DISKS.values(context.agent)]
        ve, renamed = contents.copy_of(ve, request.name, taken)
        sources = {renamed[volume]: version for volume, version in sources.items()}
    return ve, sources, {name: disks[IMAGE + image] for image, name in names.items() if name}
