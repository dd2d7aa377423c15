"""Approves a standby copy. The site where the user is logged in signs each step.

1. The origin describes the VE.
2. The holder records the permission.
3. The origin records the copy, and starts to send.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable

from msgspec.structs import replace

from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.api import requests
from lucos.api.requests.backups import StandbyOffer
from lucos.common.clock import unix_s
from lucos.common.errors import InputError, LucError, Refused
from lucos.common.plain import listed
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.table import OwnerAccess, operation
from lucos.environments.backups.contents import as_new, kept_volumes, needed_images, without_absent_vms
from lucos.environments.records.spans import SPANS, described_ve
from lucos.environments.records.standbys import STANDBYS
from lucos.environments.records.ves import VES
from lucos.model import VirtualEnvironment
from lucos.model.names import is_ve_name
from lucos.model.vm.durability import standby_of
from lucos.sites.copies import ended, holder
from lucos.sites.copies.messages import protect_command, with_standby
from lucos.sites.copies.profile import note_partners
from lucos.sites.copies.records import PROTECTED, RECOVERIES, Protected, next_id
from lucos.sites.copies.renames import protected_ves
from lucos.sites.copies.steps import BRIEF_S, step, step_operation

FORWARDED = "a forwarded request cannot sign"


async def check_standby(context: Context, ve: VirtualEnvironment) -> None:
    if site := standby_of(ve.reliability.standby).site:
        await (sites := context.whole_agent.sites).refresh()
        record = await PROTECTED.get(context.whole_agent, f"{ve.name}/{site}")
        if site not in sites.others and not record:
            shared = 'between sites that share a registry, use replica = "other-site"'
            hint = f"name one of: {listed(sites.others)}" if sites.others else shared
            if sites.others and site == sites.name:
                hint = f"if {ve.name} is in another site, begin with luc --site SITE; otherwise {hint}"
            raise InputError(
                f"{ve.name} cannot be copied to {site}: it is no other autonomous site", hint=hint
            )
        if record and record.superseded and await VES.record(context.agent, ve.name):
            hint = f"luc rm {ve.name} here; or stop it in {site}, then {protect_command(ve.name)} here"
            raise Refused(f"{site} has recovered {ve.name}, so it would run twice", hint=hint)


async def approve_standby(context: Context, ve: VirtualEnvironment) -> None:
    """A failure is only a warning, because a site starts and changes VEs during a cut."""
    here = context.whole_agent.sites.name
    if ve.reliability.standby and context.caller.from_site in ("", here):
        await approve_or_warn(context, here, ve.name)
    elif ve.reliability.standby:  # the forwarding site acts on this warning
        await context.warn(ve.name, not_approved(here, ve.name, FORWARDED))


def not_approved(origin: str, name: str, why: str) -> str:
    command = protect_command(f"{origin}/{name}")
    return f"this version of {name} is not approved for its standby copy: {why}; {command} approves it"


async def approve_or_warn(
    context: Context, origin: str, name: str, is_wanted: Callable[[str], bool] = bool, source: str = ""
) -> None:
    try:
        await approve(context, origin, name, is_wanted, source)
    except LucError as error:
        await context.warn(name, not_approved(origin, name, error.message))


def standby_after_move(ve: VirtualEnvironment, source: str, target: str) -> VirtualEnvironment:
    """If the VE moves to the holder of its copy, the two sites swap their roles."""
    setting = ve.reliability.standby or ""
    return with_standby(ve, setting, source) if standby_of(setting).site == target else ve


async def approve(
    context: Context, origin: str, name: str, is_wanted: Callable[[str], bool] = bool, source: str = ""
) -> None:
    """A first approval needs a holder that `is_wanted`: the origin alone must not choose it.

    A VE that is about to migrate to `origin` still has its disks in `source`.
    """
    offer = await step(context, origin, requests.OfferStandby(name), BRIEF_S)
    if source:
        coming = await step(context, source, requests.OfferStandby(name), BRIEF_S)
        offer = replace(offer, disks_bytes=offer.disks_bytes + coming.disks_bytes)
    site = standby_of(offer.ve.reliability.standby).site
    if offer.ve.name.lower() != name.lower():
        raise Refused(f"{origin} has described another VE than {name}")
    is_local = origin == context.whole_agent.sites.name
    # A holder with release 0.4.0 knows only the first three fields.
    hold = requests.HoldStandby(
        offer.ve,
        offer.standby_id,
        max(offer.disks_bytes, default=0),
        site="" if is_local else origin,
        total_bytes=sum(offer.disks_bytes) if context.caller.confined_to else 0,
        renews=not is_wanted(site),
    )
    await step(context, site, hold, BRIEF_S)
    await step(context, origin, requests.ConfirmStandby(offer.ve.name, site, offer.standby_id), BRIEF_S)
    await note_partners(context.whole_agent, origin, site)


@operation(requests.ProtectVe, needs=Permission.OPERATE, owners=OwnerAccess.FILTERED, always_audited=True)
async def protect_ve(context: Context, request: requests.ProtectVe) -> None:
    agent = context.whole_agent
    if not request.undo:
        await agent.sites.refresh()
        await approve(context, request.site.lower() or agent.sites.name, request.ve)
        return
    if not request.site:
        raise InputError("--undo needs the VE's own site", hint="add --from SITE")
    for standby in await holder.standbys_of(agent, request.site, request.ve, context.caller.confined_to):
        await holder.delete(agent, standby)


@step_operation(requests.OfferStandby, needs=Permission.OPERATE, owners=rule(ve=Scope.ve))
async def offer_standby(context: Context, request: requests.OfferStandby) -> StandbyOffer:
    agent = context.whole_agent
    ve = await VES.get(agent, request.ve)
    if not ve or not (site := standby_of(ve.reliability.standby).site):
        hint = 'write durability = "every 5 min to SITE" in [ve], and apply the file'
        raise Refused(f"this site has no VE {request.ve} that names a standby site", hint=hint)
    ve = without_absent_vms(described_ve(await SPANS.get(agent, ve.name), ve))
    records = await protected_ves(agent)
    known = (it.id for it in records if (it.ve, it.site) == (ve.name, site) and not it.superseded)
    return StandbyOffer(as_new(ve), next(known, secrets.token_hex(16)), await disk_sizes_bytes(agent, ve))


async def disk_sizes_bytes(agent: AgentComponents, ve: VirtualEnvironment) -> tuple[int, ...]:
    disks = [*kept_volumes(ve), *needed_images(ve, kept_volumes(ve))]
    stated = {vm.id: (vm.image, vm.disk_gib) for vm in ve.vms}
    stated |= {disk.kept: (disk.image, disk.size_gib) for vm in ve.vms for disk in vm.disks}
    stored_bytes = await agent.image_sizes(sorted({*disks, *(image for image, _ in stated.values())} - {""}))

    def size_bytes(disk: str) -> int:
        image, size_gib = stated.get(disk, ("", 0))
        return max(stored_bytes.get(disk, 0), stored_bytes.get(image, 0), size_gib << 30)

    return (*map(size_bytes, disks),)


async def hold_recovered(agent: AgentComponents, record: Protected, name: str) -> None:
    """The admin's order that has stopped a VE here also approves a copy from the site that now runs it."""
    if is_ve_name(name) and record.site in agent.sites.cells and (ve := await VES.get(agent, record.ve)):
        largest_bytes = max(await disk_sizes_bytes(agent, ve), default=0)
        request = requests.HoldStandby(as_new(without_absent_vms(ve)), next_id(record.id), largest_bytes)
        new = holder.standby_for(agent, record.site, request)
        new = replace(new, ve=replace(new.ve, name=name))
        old = await STANDBYS.get(agent, new.name)
        if not old or old.ended_s:
            # The VE had come from that site, which has obeyed this site's order since.
            await RECOVERIES.update(
                agent, new.name, lambda it: None if it and next_id(it.id) == record.id else it
            )
            await holder.hold(agent, new)


@step_operation(
    requests.ConfirmStandby, needs=Permission.OPERATE, owners=rule("site standby_id", ve=Scope.ve)
)
async def confirm_standby(context: Context, request: requests.ConfirmStandby) -> None:
    new = Protected(request.ve, request.site, request.standby_id, unix_s())
    await ended.remember_replaced(context.whole_agent, new)
    await PROTECTED.update(
        context.whole_agent, new.name, lambda now: now if now and now.id == new.id else new
    )
