"""Holds the standby copies of other cells' VEs. An update never widens what a VE may reach."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.access.orders import managed
from lucos.access.owners.admission import admitted
from lucos.access.owners.ledger import accounts_of
from lucos.access.owners.stock import of_standby
from lucos.api import requests
from lucos.common.clock import unix_s
from lucos.common.errors import Busy, Forbidden, LucError, Refused, UnknownObject
from lucos.common.plain import amount, listed
from lucos.common.streams import ByteStream
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.table import OwnerAccess
from lucos.environments.backups.contents import IMAGE, as_new, needed_images
from lucos.environments.backups.restore import CheckNewVe
from lucos.environments.own_rules import own_rules
from lucos.environments.records.spans import SPANS
from lucos.environments.records.standbys import STANDBYS, Arrived, Standby, pack_ve
from lucos.environments.records.ves import VES
from lucos.environments.validation import checked_ve
from lucos.model import VeState, VirtualEnvironment
from lucos.registry.client import Caller
from lucos.registry.releases import all_upgraded
from lucos.sites.copies import messages, transfer
from lucos.sites.copies.images import other_cell
from lucos.sites.copies.messages import Release, Update, layout_of
from lucos.sites.copies.privileges import granted_to, privileges_of
from lucos.sites.copies.records import RECOVERIES, Recovery
from lucos.sites.copies.steps import step_operation
from lucos.storage.copies.protocol import Copy, Slot, slot_name
from lucos.storage.library import STANDBY

GROWTH_FACTOR = 2
"""Without a new approval, the number of disks and the size of the largest may grow by this factor."""
DISK_BYTES_MIN = 2**30
UNAPPROVED_MAX = 50
DAY_S = 86400.0
DAILY_MAX = 4
"""An origin that sends bad data thus needs three days to displace the last good copy."""
ENDED_KEPT_S = 7 * DAY_S


@step_operation(requests.HoldStandby, needs=Permission.OPERATE, owners=OwnerAccess.FILTERED)
async def hold_standby(context: Context, request: requests.HoldStandby) -> None:
    agent, name = context.whole_agent, request.ve.name
    if not context.caller.from_site:
        raise Refused("this request is a step of a command", hint=messages.protect_command(name))
    site = await other_cell(agent, request.site or context.caller.from_site)
    new = standby_for(agent, site, request)
    old = await _under_name(agent, site, new.id, name)
    if request.renews and not (old and old.id == new.id and not old.ended_s):
        raise Refused(f"{agent.sites.name} holds no copy of it yet")
    if context.caller.confined_to:
        charged_bytes = max(request.total_bytes, request.largest_disk_bytes)
        await _hold_for_owner(context, replace(new, charged_bytes=charged_bytes), old)
        return
    await _forget_recovery(agent, new)
    await hold(agent, new)
    if request.site:
        await _report_claims(context, new, old)
    if (span := await SPANS.get(agent, name)) and site in span.members:
        return  # the VE runs here until its migration to that site ends
    try:
        await managed(context, partial(CheckNewVe, ve=new.ve), {name})
    except LucError as error:
        await context.warn(name, f"{agent.sites.name} could not start {name} now: {error.message}")


async def _report_claims(context: Context, new: Standby, old: Standby | None) -> None:
    """The user has signed the origin's description unseen, and a stolen origin could lie."""
    ve = new.ve if await accounts_of(context.agent, new.ve.owner) else replace(new.ve, owner="")
    claims = sorted(privileges_of(ve).difference(_approved(old) if old else ()))
    if old and new.disk_bytes_max > old.disk_bytes_max:
        claims.append(f"disks of up to {amount(new.disk_bytes_max)}")
    if claims:
        text = f"you have approved a standby copy in {context.agent.sites.name}"
        await context.warn(ve.name, f"{text}, with {listed(claims, UNAPPROVED_MAX)}")


def standby_for(agent: AgentComponents, site: str, request: requests.HoldStandby) -> Standby:
    return Standby(
        site,
        agent.sites.number_of(site),
        request.standby_id,
        checked(request.ve),
        max(GROWTH_FACTOR * request.largest_disk_bytes, DISK_BYTES_MIN),
        setting=request.ve.reliability.standby or "",
        salt=secrets.token_hex(4),
    )


async def hold(agent: AgentComponents, new: Standby) -> None:
    """Record a permission. The copies that have arrived stay."""

    def approved(old: Standby | None) -> Standby:
        old = old or new
        kept = {it: getattr(old, it) for it in ("slots", "attempt", "arrived", "daily", "admin_keys", "salt")}
        return replace(new, **kept, charged_bytes=new.charged_bytes or old.charged_bytes)

    await STANDBYS.update(agent, new.name, approved)


async def _hold_for_owner(context: Context, new: Standby, old: Standby | None) -> None:
    agent, owner = context.whole_agent, context.caller.confined_to
    if {new.ve.owner, (old or new).ve.owner} != {owner} or await RECOVERIES.record(agent, new.name):
        why = f"the copy of {new.ve.name} has another owner, or was recovered"
        raise Forbidden(why, hint="ask an admin")
    async with admitted(agent, owner, (), of_standby(new)):
        allowed = granted_to((await accounts_of(agent, owner))[owner]) | (_approved(old) if old else set())
        await hold(agent, replace(new, withheld=privileges_of(new.ve) - allowed))


def _approved(standby: Standby) -> frozenset[str]:
    return privileges_of(standby.ve) - standby.withheld


async def _forget_recovery(agent: AgentComponents, new: Standby) -> None:
    if recovery := await RECOVERIES.get(agent, new.name):
        why = f"{agent.sites.name} has recovered {new.ve.name}"
        if recovery.id == new.id:
            hint = f"luc --site {new.site} doctor"
            raise Refused(f"{why}, and {new.site} has not stopped it yet", hint=hint)
        if (recovered := await VES.get(agent, recovery.name)) and recovered.on:
            raise Refused(f"{why}, and runs it", hint=f"luc stop {agent.sites.name}/{recovery.name}")
        await RECOVERIES.delete(agent, new.name)


async def _under_name(agent: AgentComponents, peer: str, standby_id: str, ve: str) -> Standby | None:
    """The record of this name. After a rename, the record with the id moves to the name if that is free."""
    name = _name(agent, peer, ve)
    for old in await STANDBYS.values(agent, _name(agent, peer, "")):
        if old.id != standby_id or old.name == name:
            continue
        if await RECOVERIES.record(agent, old.name):
            raise Refused(f"{agent.sites.name} has recovered {old.ve.name}", hint=f"luc stop {ve}")
        await STANDBYS.put(agent, name, replace(old, ve=replace(old.ve, name=ve), attempt=""))
        if (new := await STANDBYS.get(agent, name)) and (new.id, new.salt) == (old.id, old.salt):
            await STANDBYS.delete(agent, old.name)
    return await STANDBYS.get(agent, name)


def checked(ve: VirtualEnvironment) -> VirtualEnvironment:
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


async def standbys_of(agent: AgentComponents, site: str, ve: str = "", owner: str = "") -> list[Standby]:
    """Also finds the copies of a removed site. Raises if there is none."""
    found = [it for it in await STANDBYS.values(agent) if it.site == site.lower() and ve in ("", it.ve.name)]
    if owner:
        found = [it for it in found if it.ve.owner == owner and it.charged_bytes]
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
    approve = messages.protect_command(f"{peer}/{request.ve}")
    if await RECOVERIES.get(agent, name):
        raise Refused(f"{agent.sites.name} has recovered {request.ve}", hint=f"luc stop {request.ve}")
    known = await _under_name(agent, peer, request.id, request.ve)
    if not known or known.id != request.id or known.ended_s:
        raise Refused(f"nobody has approved the copy in {agent.sites.name}", hint=approve)
    # A host with release 0.4.0 would recover unapproved privileges.
    ve = checked(request.settings) if request.settings and await all_upgraded(agent) else known.ve
    _check_update(known, ve, request, approve)
    origins = {disk: origin for disk, origin in request.layout.items() if not disk.startswith(IMAGE)}
    slots = {
        disk: slot_name(STANDBY, name + known.salt, disk, origins.get(disk, "")) for disk in request.disks
    }

    def started(now: Standby | None) -> Standby:
        if not now or (now.id, now.ended_s) != (request.id, 0.0):
            raise Busy(f"another command has changed the copy of {request.ve}")
        return replace(now, attempt=attempt, slots=now.slots.union(slots.values()))

    standby = await STANDBYS.update(agent, name, started) or known
    await _discard_unused(agent, standby, slots.values())
    kept = dict(standby.arrived.disks.values()) if standby.arrived else {}
    wanted = [Slot(slot, standby.disk_bytes_max, kept.get(slot, 0), approve) for slot in slots.values()]
    try:
        copies = await transfer.receive(agent, stream, wanted)
    finally:
        if not await STANDBYS.get(agent, name):  # deleted meanwhile, possibly before a slot was created
            renamed = [it.slots for it in await STANDBYS.values(agent, _name(agent, peer, ""))]
            await transfer.discard(agent, standby.slots.difference(*renamed))
    ve = replace(ve, off=tuple(vm.id for vm in ve.vms if vm.id in request.off))
    unapproved = tuple(sorted(privileges_of(ve) - _approved(standby))[:UNAPPROVED_MAX])
    arrived = Arrived(pack_ve(ve), versions_of(slots, copies), time_s, unix_s(), unapproved)
    standby = await _amend(agent, standby, partial(replace, arrived=arrived, admin_keys=request.admin_keys))
    await _discard_unused(agent, standby)
    if not standby.daily or abs(arrived.received_s - standby.daily[-1].received_s) >= DAY_S:
        await _keep_daily(agent, standby, arrived)


def _check_update(standby: Standby, ve: VirtualEnvironment, request: Update, approve: str) -> None:
    layout, cds = layout_of(ve), {IMAGE + cd for vm in ve.vms for cd in vm.cdroms}
    changed = {disk for disk, _ in layout.items() ^ request.layout.items()} - cds
    if changed or request.disks - layout.keys() or (ve.name, ve.owner) != (request.ve, request.owner):
        raise Refused("its disks or its owner have changed since the copy was approved", hint=approve)
    # An owner's quota covers only the disks that were approved.
    disks_max = len(layout_of(standby.ve))
    disks_max = disks_max if standby.charged_bytes else GROWTH_FACTOR * (disks_max + 1)
    if len(layout) > disks_max + bool(cds):
        raise Refused(f"it has more than the {disks_max} disks that its approval covers", hint=approve)
    if missing := {IMAGE + image for image in needed_images(ve, request.disks)} - cds - {*request.disks}:
        raise Refused(f"its image {min(missing).removeprefix(IMAGE)} is missing", hint="luc image import")


def versions_of(disks: Iterable[str], copies: list[Copy]) -> dict[str, tuple[str, int]]:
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
        daily = (*standby.daily, replace(arrived, disks=versions_of(slots, copies)))[-DAILY_MAX:]
        await _discard_unused(agent, await _amend(agent, standby, partial(replace, daily=daily)))
    except LucError:
        now = await STANDBYS.get(agent, standby.name)
        await transfer.discard(agent, {*slots.values()}.difference(now.slots if now else ()))
        raise


async def _discard_unused(agent: AgentComponents, standby: Standby, arriving: Iterable[str] = ()) -> None:
    used = {slot for it in (standby.arrived, *standby.daily) if it for slot, _ in it.disks.values()}
    if unused := standby.slots.difference(used, arriving):
        await transfer.discard(agent, unused)
        await _amend(agent, standby, lambda now: replace(now, slots=now.slots - unused))


async def release(agent: AgentComponents, peer: str, request: Release) -> bool:
    name = _name(agent, peer, request.ve)
    standby, recovery = await STANDBYS.get(agent, name), await RECOVERIES.get(agent, name)
    if recovery and not await has_finished(agent, recovery):
        raise messages.unfinished(peer, agent.sites.name, request.ve)
    if standby and standby.id == request.id and not standby.ended_s:
        await (end if standby.slots else delete)(agent, standby)
    if recovery and recovery.id == request.id:
        await RECOVERIES.delete(agent, name)
    return True


async def has_finished(agent: Caller, recovery: Recovery) -> bool:
    """Also true if the command was interrupted after it had created the VE."""
    if recovery.finished:
        return True
    ve = await VES.get(agent, recovery.name)
    return bool(ve and ve.state is not VeState.TERMINATED)


async def recoveries(agent: AgentComponents, peer: str, _request: None) -> list[Recovery]:
    found = await RECOVERIES.values(agent, _name(agent, peer, ""))
    return [replace(it, finished=await has_finished(agent, it)) for it in found]


async def held_ids(agent: AgentComponents, peer: str, _request: None) -> list[str]:
    return [it.id for it in await STANDBYS.values(agent, _name(agent, peer, ""))]


def _name(agent: AgentComponents, peer: str, ve: str) -> str:
    return f"{agent.sites.number_of(peer)}/{ve}"
