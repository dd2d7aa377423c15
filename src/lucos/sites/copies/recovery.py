"""Starts a VE of a lost cell from its standby copy."""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

from msgspec.structs import replace

from lucos.access.orders import managed
from lucos.access.owners.ledger import accounts_of
from lucos.api import requests
from lucos.api.auth.signing import Proof
from lucos.api.requests.backups import HeldCopy, SignedOrder
from lucos.common.clock import unix_s
from lucos.common.errors import (
    AlreadyExists,
    Busy,
    LucError,
    Refused,
    Unreachable,
)
from lucos.common.plain import lasted, listed
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.federation.link import decode
from lucos.control.image_worker import run_copy_job
from lucos.control.queries.vjobs import check_name
from lucos.control.table import run_step
from lucos.environments.backups import contents
from lucos.environments.backups.contents import IMAGE
from lucos.environments.backups.restore import CheckNewVe, CreateVe
from lucos.environments.records.standbys import STANDBYS, Arrived, Standby
from lucos.environments.records.ves import VES
from lucos.environments.vefile.identity import restore_notes
from lucos.model import VirtualEnvironment
from lucos.sites.copies import ended, holder, messages
from lucos.sites.copies.records import PROTECTED, RECOVERIES, Protected, Recovery, next_id, uuids_of
from lucos.sites.copies.steps import step_operation
from lucos.sites.liveness import answers
from lucos.storage.copies.jobs import Publish
from lucos.volumes.records import DISKS


class Prepared(NamedTuple):
    """The VE to create, and the versions for its volumes and for its new images."""

    ve: VirtualEnvironment
    sources: dict[str, str]
    images: dict[str, str]


def copy_of(standby: Standby, before_s: float | None) -> Arrived:
    hint = "luc backup restore may have one"
    if not standby.arrived:
        hint += "; after a migration, the former site's trash has the disks"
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


@step_operation(requests.RecoverCopy, needs=Permission.GOVERN, always_audited=True)
async def recover_copy(context: Context, request: requests.RecoverCopy) -> float:
    agent, options = context.agent, request.options
    standby = await STANDBYS.get(agent, request.copy.key)
    if not standby or (standby.site, standby.id) != (options.site, request.copy.standby_id):
        raise Refused("its copy was deleted or replaced", hint="luc backup restore may have one")
    arrived = copy_of(standby, options.before_s)
    earlier = await RECOVERIES.get(agent, standby.name)
    if earlier and not earlier.finished and await holder.has_finished(agent, earlier):
        # The name may be another VE's by now, so the copy stays.
        delete = f"luc --site {agent.sites.name} site protect {standby.ve.name} --from {standby.site} --undo"
        why = f"an interrupted recovery seems to have created {earlier.name}"
        if options.name in ("", earlier.name):
            raise AlreadyExists(why, hint=f"luc start {earlier.name}; then {delete} deletes the copy")
    prepared = await prepare(context, options, standby, arrived)
    if absent := sorted({vm.id for vm in standby.ve.vms} - {vm.id for vm in arrived.ve.vms}):
        why = "removed, renamed, or in another site at that time"
        await context.warn(standby.ve.name, f"the copy lacks {listed(absent, 5)}: {why}")
    if request.order:
        await publish_images(agent, prepared, standby.site)
        recovery = recovery_of(request.copy, request.order, prepared.ve.name)
        await _recover(
            context, standby, prepared, replace(recovery, copies_back=options.standby == standby.site)
        )
    return arrived.time_s


def recovery_of(copy: HeldCopy, order: SignedOrder, name: str) -> Recovery:
    return Recovery(copy.standby_id, name, order.time_s, decode(order.proof, Proof), held_as=copy.ve)


async def _recover(context: Context, standby: Standby, prepared: Prepared, recovery: Recovery) -> None:
    agent, ve = context.agent, prepared.ve
    earlier = await RECOVERIES.get(agent, standby.name)
    await RECOVERIES.update(agent, standby.name, lambda _: recovery)
    try:
        await create(context, prepared)
    except LucError as error:
        if not isinstance(error, Unreachable) and not await holder.has_finished(agent, recovery):
            await RECOVERIES.update(agent, standby.name, lambda now: earlier if now == recovery else now)
        raise
    try:
        uuids = uuids_of(await VES.get(agent, ve.name) or ve)
        await RECOVERIES.update(agent, standby.name, lambda _: replace(recovery, finished=True, uuids=uuids))
        await holder.end(agent, standby)
        if recovery.copies_back:
            record = Protected(ve.name, standby.site, next_id(standby.id), unix_s())
            await ended.remember_replaced(agent, record)
            await PROTECTED.update(agent, record.name, lambda _: record)
        await restore_owner(context, ve)
    except LucError as error:
        await context.warn(ve.name, f"{ve.name} is recovered, but {error.in_full}")


async def publish_images(agent: AgentComponents, prepared: Prepared, site: str) -> None:
    for image, reference in prepared.images.items():
        with suppress(AlreadyExists):  # by an earlier attempt
            await run_copy_job(agent.config, Publish(reference, image, f"from {site}", prepared.ve.owner))


async def create(context: Context, prepared: Prepared) -> None:
    ve = prepared.ve
    await managed(context, partial(CreateVe, ve=ve, sources=prepared.sources), {ve.name, f"{ve.name}.*"})


async def restore_owner(context: Context, ve: VirtualEnvironment) -> None:
    if ve.owner and await accounts_of(context.agent, ve.owner):
        await run_step(context, requests.Give(name=ve.name, owner=ve.owner))


async def prepare(
    context: Context, request: requests.RecoverSite, standby: Standby, arrived: Arrived
) -> Prepared:
    """Raises unless this cell can start the VE now."""
    if arrived.unapproved and not request.approve:
        why = f"since its last approval, it has got {listed(arrived.unapproved, holder.UNAPPROVED_MAX)}"
        raise Refused(why, hint=f"--approve accepts that; if {standby.site} was stolen, use --before")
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
        for shared in restore_notes(ve.vms):
            await context.warn(ve.name, shared)
    if request.standby:
        ve = messages.with_standby(ve, standby.setting, request.standby)
    await check_name(context, ve.name)
    await managed(context, partial(CheckNewVe, ve=ve), {ve.name})
    return Prepared(ve, sources, {name: disks[IMAGE + image] for image, name in names.items() if name})
