"""Holds the standby copies of other cells' VEs. An update changes data, and never a VE's settings."""

from __future__ import annotations

import secrets
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.agent.components import AgentComponents
from lucos.agent.guests.streams import ByteStream
from lucos.agent.operations.context import Context, Permission
from lucos.agent.operations.table import operation
from lucos.agent.operations.trackers import managed
from lucos.api import requests
from lucos.backups.environments.contents import IMAGE, as_new, needed_images
from lucos.backups.environments.restore import CheckNewVe
from lucos.cluster.sites.copies import messages, transfer
from lucos.cluster.sites.copies.images import other_cell
from lucos.cluster.sites.copies.messages import Described, Release, Update, layout_of
from lucos.cluster.sites.copies.records import RECOVERIES, STANDBYS, Arrived, Recovery, Standby
from lucos.common.clock import unix_s
from lucos.common.errors import Busy, LucError, Refused, UnknownObject
from lucos.environments.own_rules import own_rules
from lucos.environments.validation import checked_ve
from lucos.model import VirtualEnvironment
from lucos.storage.copies.protocol import Slot, slot_name
from lucos.storage.library import STANDBY

GROWTH_FACTOR = 2
"""A disk may reach this multiple of the VE's largest disk without a new approval."""
DISK_BYTES_MIN = 2**30


@operation(requests.ProtectVe, needs=Permission.GOVERN, always_audited=True)
async def protect_ve(context: Context, request: requests.ProtectVe) -> None:
    agent = context.agent
    if request.undo:
        for standby in await standbys_of(agent, request.site, request.ve):
            await delete(agent, standby)
        return
    site = await other_cell(agent, request.site)
    found = await agent.sites.call(site, messages.DESCRIBE, request.ve, Described)
    disk_bytes_max = max(GROWTH_FACTOR * found.largest_disk_bytes, DISK_BYTES_MIN)
    new = Standby(
        site, agent.sites.cells[site].number, found.id, _checked(request.ve, found.ve), disk_bytes_max
    )
    if (recovery := await RECOVERIES.get(agent, new.name)) and recovery.id == new.id:
        why = f"{agent.sites.name} has recovered {request.ve}, and {site} has not stopped it yet"
        raise Refused(why, hint=f"luc --site {site} doctor says why")
    await RECOVERIES.delete(agent, new.name)

    def approved(old: Standby | None) -> Standby:
        return replace(old or new, id=new.id, ve=new.ve, disk_bytes_max=disk_bytes_max)

    await STANDBYS.update(agent, new.name, approved)
    try:
        await managed(context, partial(CheckNewVe, ve=new.ve), {request.ve})
    except LucError as error:
        await context.warn(
            request.ve, f"{agent.sites.name} could not start {request.ve} now: {error.message}"
        )


def _checked(name: str, ve: VirtualEnvironment) -> VirtualEnvironment:
    """The VE as this cell would run it. Its rules bind only its own VMs."""
    rules = own_rules(checked_ve(ve).constraints, [vm.id for vm in ve.vms], [])
    if ve.name != name or any(vm.adopted for vm in ve.vms):
        raise Refused(f"{name} has adopted VMs, or a wrong record", hint="luc import copies an adopted VM")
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


async def delete(agent: AgentComponents, standby: Standby) -> None:
    ended = await STANDBYS.update(
        agent, standby.name, lambda it: it and replace(it, attempt="", arrived=None)
    )
    await transfer.discard(agent, (ended or standby).slots)
    await STANDBYS.update(agent, standby.name, lambda now: None if now == ended else now)


async def receive(agent: AgentComponents, peer: str, request: Update, stream: ByteStream) -> None:
    """The disks replace the previous ones together, or not at all."""
    name, attempt, time_s = _name(agent, peer, request.ve), secrets.token_hex(8), unix_s() - request.age_s
    approve = messages.protect_command(peer, agent.sites.name, request.ve)
    origins = {disk: origin for disk, origin in request.layout.items() if not disk.startswith(IMAGE)}
    slots = {disk: slot_name(STANDBY, name, disk, origins.get(disk, "")) for disk in request.disks}
    if await RECOVERIES.get(agent, name):
        raise Refused(f"{agent.sites.name} has recovered {request.ve}", hint=f"luc stop {request.ve}")

    def started(standby: Standby | None) -> Standby:
        if not standby or standby.id != request.id:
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
    arrived = Arrived(
        ve, {disk: (it.image, it.number) for disk, it in zip(slots, copies, strict=True)}, time_s
    )

    def completed(deleted: frozenset[str], now: Standby | None) -> Standby:
        if not now or now.attempt != attempt:
            raise Busy("a later update or command has replaced this update")
        return replace(now, arrived=arrived, slots=now.slots - deleted)

    await STANDBYS.update(agent, name, partial(completed, frozenset()))
    if unused := standby.slots.difference(slots.values()):
        await transfer.discard(agent, unused)
        await STANDBYS.update(agent, name, partial(completed, unused))


async def release(agent: AgentComponents, peer: str, request: Release) -> bool:
    name = _name(agent, peer, request.ve)
    standby, recovery = await STANDBYS.get(agent, name), await RECOVERIES.get(agent, name)
    if standby and recovery:
        hint = f"{messages.protect_command(peer, agent.sites.name, request.ve)} --undo deletes the copy"
        raise Busy(f"the recovery of {request.ve} has not finished", hint=hint)
    if standby and standby.id == request.id:
        await delete(agent, standby)
    if recovery and recovery.id == request.id:
        await RECOVERIES.delete(agent, name)
    return True


async def recoveries(agent: AgentComponents, peer: str, _request: None) -> list[Recovery]:
    return await RECOVERIES.values(agent, _name(agent, peer, ""))


def _name(agent: AgentComponents, peer: str, ve: str) -> str:
    return f"{agent.sites.cells[peer].number}/{ve}"
