"""Holds the standby copies of other cells' VEs. An update changes data, and never a VE's settings."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.orders import managed
from lucos.api import requests
from lucos.common.clock import unix_s
from lucos.common.errors import Busy, LucError, Refused, UnknownObject
from lucos.common.streams import ByteStream
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.table import operation
from lucos.environments.backups.contents import IMAGE, as_new, needed_images
from lucos.environments.backups.restore import CheckNewVe
from lucos.environments.own_rules import own_rules
from lucos.environments.records.ves import VES
from lucos.environments.validation import checked_ve
from lucos.model import VeState, VirtualEnvironment
from lucos.sites.copies import messages, transfer
from lucos.sites.copies.images import other_cell
from lucos.sites.copies.messages import Release, Update, layout_of
from lucos.sites.copies.records import RECOVERIES, STANDBYS, Arrived, Recovery, Standby, pack_ve
from lucos.storage.copies.protocol import Copy, Slot, slot_name
from lucos.storage.library import STANDBY

GROWTH_FACTOR = 2
"""A disk may reach this multiple of the VE's largest disk without a new approval."""
DISK_BYTES_MIN = 2**30
DAY_S = 86400.0
DAILY_MAX = 4
"""An origin that sends bad data thus needs three days to displace the last good copy."""
ENDED_KEPT_S = 7 * DAY_S


@operation(requests.HoldStandby, needs=Permission.GOVERN, recorded=False, local=True, forwarded=True)
async def hold_standby(context: Context, request: requests.HoldStandby) -> None:
    agent, name = context.agent, request.ve.name
    if not context.caller.from_site:
        raise Refused("only the VE's own site sends this request", hint=messages.protect_command(name))
    site = await other_cell(agent, context.caller.from_site)
    disk_bytes_max = max(GROWTH_FACTOR * request.largest_disk_bytes, DISK_BYTES_MIN)
    new = Standby(site, agent.sites.number_of(site), request.standby_id, _checked(request.ve), disk_bytes_max)
    if recovery := await RECOVERIES.get(agent, new.name):
        why = f"{agent.sites.name} has recovered {name}"
        if recovery.id == new.id:
            raise Refused(f"{why}, and {site} has not stopped it yet", hint=f"luc --site {site} doctor")
        if (recovered := await VES.get(agent, recovery.name)) and recovered.on:
            raise Refused(f"{why}, and runs it", hint=f"luc stop {agent.sites.name}/{recovery.name}")
        await RECOVERIES.delete(agent, new.name)

    def approved(old: Standby | None) -> Standby:
        return replace(old or new, id=new.id, ve=new.ve, disk_bytes_max=disk_bytes_max, ended_s=0.0)

    await STANDBYS.update(agent, new.name, approved)
    try:
        await managed(context, partial(CheckNewVe, ve=new.ve), {name})
    except LucError as error:
        await context.warn(name, f"{agent.sites.name} could not start {name} now: {error.message}")


def _checked(ve: VirtualEnvironment) -> VirtualEnvironment:
    """The VE as this cell would run it. Its rules bind only its own VMs."""
    rules = own_rules(checked_ve(ve).constraints, [vm.id for vm in ve.vms], [])
    if any(vm.adopted for vm in ve.vms):
        raise Refused(f"{ve.name} has adopted VMs", hint="luc import copies an adopted VM")
    vms = tuple(replace(vm, constraints=()) for vm in ve.vms)
    return as_new(
        replace(
            ve,
            vms=vms,
            constraints=(*rules,),
            sites=UNSET,
            reliability=replace(ve.reliability, standby=UNSET),
        )
    )


async def standbys_of(agent: AgentComponents, site: str, ve: str = "") -> list[Standby]:
    """Also finds the copies of a removed site. Raises if there is none."""
    found = [it for it in await STANDBYS.values(agent) if it.site == site.lower() and ve in ("", it.ve.name)]
    if not found:
        why = f"this site has no standby copy of {ve or 'a VE'} of {site}"
        raise UnknownObject(why, hint="luc site ls names the sites that have such copies")
    return found


async def end(agent: AgentComponents, standby: Standby) -> None:
    """Accept no more updates. The copies stay for `ENDED_KEPT_S`."""

    def ended(now: Standby | None) -> Standby | None:
        return replace(now, attempt="", ended_s=unix_s()) if now and now.id == standby.id else now

    await STANDBYS.update(agent, standby.name, ended)


async def delete(agent: AgentComponents, standby: Standby) -> None:
    def emptied(now: Standby | None) -> Standby | None:
        if now and now.ended_s != standby.ended_s:
            raise Busy(f"another command has changed the copy of {standby.ve.name}", hint="try again")
        return now and replace(now, attempt="", arrived=None, daily=(), ended_s=now.ended_s or unix_s())

    empty = await STANDBYS.update(agent, standby.name, emptied)
    if (recovery := await RECOVERIES.get(agent, standby.name)) and not await has_finished(agent, recovery):
        await RECOVERIES.delete(agent, standby.name)
    await transfer.discard(agent, (empty or standby).slots)
    await STANDBYS.update(agent, standby.name, lambda now: None if now == empty else now)


async def receive(agent: AgentComponents, peer: str, request: Update, stream: ByteStream) -> None:
    """The disks replace the previous ones together, or not at all."""
    name, attempt, time_s = _name(agent, peer, request.ve), secrets.token_hex(8), unix_s() - request.age_s
    approve = messages.protect_command(request.ve)
    origins = {disk: origin for disk, origin in request.layout.items() if not disk.startswith(IMAGE)}
    slots = {disk: slot_name(STANDBY, name, disk, origins.get(disk, "")) for disk in request.disks}
    if await RECOVERIES.get(agent, name):
        raise Refused(f"{agent.sites.name} has recovered {request.ve}", hint=f"luc stop {request.ve}")

    def started(standby: Standby | None) -> Standby:
        if not standby or standby.id != request.id or standby.ended_s:
            raise Refused(f"no admin has approved the copy in {agent.sites.name}", hint=approve)
        ve, layout = standby.ve, layout_of(standby.ve)
        cds = {IMAGE + cd for vm in ve.vms for cd in vm.cdroms}
        changed = {disk for disk, _ in layout.items() ^ request.layout.items()} - cds
        if changed or slots.keys() - layout.keys() or ve.owner != request.owner:
            raise Refused(
                "its disks or its owner have changed since an admin approved the copy", hint=approve
            )
        if missing := {IMAGE + image for image in needed_images(ve, slots)} - cds - slots.keys():
            raise Refused(f"its image {min(missing).removeprefix(IMAGE)} is missing", hint="luc image import")
        return replace(standby, attempt=attempt, slots=standby.slots.union(slots.values()))

    standby = await STANDBYS.update(agent, name, started)
    assert standby is not None
    kept = dict(standby.arrived.disks.values()) if standby.arrived else {}
    wanted = [Slot(slot, standby.disk_bytes_max, kept.get(slot, 0), approve) for slot in slots.values()]
    try:
        copies = await transfer.receive(agent, stream, wanted)
    finally:
        if not await STANDBYS.get(agent, name):  # deleted meanwhile, possibly before a slot was created
            await transfer.discard(agent, standby.slots)
    ve = replace(standby.ve, off=tuple(vm.id for vm in standby.ve.vms if vm.id in request.off))
    arrived = Arrived(pack_ve(ve), _versions(slots, copies), time_s, unix_s())
    standby = await _amend(agent, standby, partial(replace, arrived=arrived, admin_keys=request.admin_keys))
    await _discard_unused(agent, standby)
    if not standby.daily or abs(arrived.received_s - standby.daily[-1].received_s) >= DAY_S:
        await _keep_daily(agent, standby, arrived)


def _versions(disks: dict[str, str], copies: list[Copy]) -> dict[str, tuple[str, int]]:
    return {disk: (it.image, it.number) for disk, it in zip(disks, copies, strict=True)}


async def _amend(agent: AgentComponents, standby: Standby, change: Callable[[Standby], Standby]) -> Standby:
    def changed(now: Standby | None) -> Standby:
        if not now or now.attempt != standby.attempt:
            raise Busy("a later update or command has replaced this update")
        return change(now)

    return await STANDBYS.update(agent, standby.name, changed) or standby


async def _keep_daily(agent: AgentComponents, standby: Standby, arrived: Arrived) -> None:
    slots = {disk: slot_name(STANDBY, standby.attempt, disk) for disk in arrived.disks}
    await _amend(agent, standby, lambda now: replace(now, slots=now.slots.union(slots.values())))
    try:
        copies = await transfer.clone(agent, {slots[disk]: it for disk, it in arrived.references.items()})
        daily = (*standby.daily, replace(arrived, disks=_versions(slots, copies)))[-DAILY_MAX:]
        await _discard_unused(agent, await _amend(agent, standby, partial(replace, daily=daily)))
    except LucError:
        now = await STANDBYS.get(agent, standby.name)
        await transfer.discard(agent, {*slots.values()}.difference(now.slots if now else ()))
        raise


async def _discard_unused(agent: AgentComponents, standby: Standby) -> None:
    used = {slot for it in (standby.arrived, *standby.daily) if it for slot, _ in it.disks.values()}
    if unused := standby.slots - used:
        await transfer.discard(agent, unused)
        await _amend(agent, standby, lambda now: replace(now, slots=now.slots - unused))


async def release(agent: AgentComponents, peer: str, request: Release) -> bool:
    name = _name(agent, peer, request.ve)
    standby, recovery = await STANDBYS.get(agent, name), await RECOVERIES.get(agent, name)
    if recovery and not await has_finished(agent, recovery):
        raise messages.unfinished(peer, agent.sites.name, request.ve)
    if standby and standby.id == request.id and not standby.ended_s:
        await end(agent, standby)
    if recovery and recovery.id == request.id:
        await RECOVERIES.delete(agent, name)
    return True


async def has_finished(agent: AgentComponents, recovery: Recovery) -> bool:
    """Also true if the command was interrupted after it had created the VE."""
    if recovery.finished:
        return True
    ve = await VES.get(agent, recovery.name)
    return bool(ve and ve.state is not VeState.TERMINATED)


async def recoveries(agent: AgentComponents, peer: str, _request: None) -> list[Recovery]:
    found = await RECOVERIES.values(agent, _name(agent, peer, ""))
    return [replace(it, finished=await has_finished(agent, it)) for it in found]


def _name(agent: AgentComponents, peer: str, ve: str) -> str:
    return f"{agent.sites.number_of(peer)}/{ve}"
