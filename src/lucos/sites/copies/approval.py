"""Approves a standby copy, in `luc run`, `luc apply` and `luc site protect`."""

from __future__ import annotations

import secrets

from lucos.access.forwarding.calls import call_site
from lucos.api import requests
from lucos.common.clock import unix_s
from lucos.common.errors import InputError, LucError, Refused
from lucos.common.plain import listed
from lucos.control.context import Context, Permission
from lucos.control.table import operation
from lucos.environments.backups.contents import IMAGE, as_new
from lucos.environments.records.ves import VES
from lucos.model import VirtualEnvironment
from lucos.model.vm.durability import standby_of
from lucos.sites.copies import holder
from lucos.sites.copies.messages import layout_of, protect_command
from lucos.sites.copies.records import PROTECTED, Protected

SILENCE_S = 30.0


async def check_standby(context: Context, ve: VirtualEnvironment) -> None:
    if site := standby_of(ve.reliability.standby).site:
        await (sites := context.whole_agent.sites).refresh()
        if site not in sites.others:
            shared = 'between sites that share a registry, use replica = "other-site"'
            hint = f"name one of: {listed(sites.others)}" if sites.others else shared
            raise InputError(
                f"{ve.name} cannot be copied to {site}: it is no other autonomous site", hint=hint
            )
        record = await PROTECTED.get(context.agent, f"{ve.name}/{site}")
        if record and record.superseded and await VES.record(context.agent, ve.name):
            hint = f"luc rm {ve.name} here; or stop it in {site}, then {protect_command(ve.name)} here"
            raise Refused(f"{site} has recovered {ve.name}, so it would run twice", hint=hint)


async def approve_standby(context: Context, ve: VirtualEnvironment) -> None:
    """A failure is only a warning, because a site starts and changes VEs during a cut."""
    if site := standby_of(ve.reliability.standby).site:
        try:
            if context.caller.confined_to:
                raise Refused("no quota covers standby copies")
            await _approve(context, ve.name)
        except LucError as error:
            text = f"{site} has no standby copy of this version of {ve.name}: {error.message}"
            here = context.whole_agent.sites.name
            await context.warn(ve.name, f"{text}; an admin runs {protect_command(ve.name)} in {here}")


@operation(requests.ProtectVe, needs=Permission.GOVERN, always_audited=True)
async def protect_ve(context: Context, request: requests.ProtectVe) -> None:
    if request.undo != bool(request.site):
        hint = f"to approve a copy, log in at the VE's own site and run {protect_command(request.ve)}"
        raise InputError("--undo and --from go together", hint=hint)
    if not request.undo:
        await _approve(context, request.ve)
        return
    for standby in await holder.standbys_of(context.agent, request.site, request.ve):
        await holder.delete(context.agent, standby)


async def _approve(context: Context, name: str) -> None:
    """The VE's settings travel inside the request that the user signs."""
    agent = context.agent
    ve = await VES.get(agent, name)
    if not ve or not (site := standby_of(ve.reliability.standby).site):
        hint = 'write durability = "every 5 min to SITE" in [ve], and apply the file'
        raise Refused(f"this site has no VE {name} that names a standby site", hint=hint)
    sizes_bytes = [*(await agent.image_sizes([it.removeprefix(IMAGE) for it in layout_of(ve)])).values()]
    sizes_bytes += [gib << 30 for vm in ve.vms for gib in (vm.disk_gib, *(it.size_gib for it in vm.disks))]
    old = await PROTECTED.get(agent, f"{name}/{site}")
    new = old if old and not old.superseded else Protected(name, site, secrets.token_hex(16), unix_s())
    request = requests.HoldStandby(as_new(ve), new.id, max(sizes_bytes, default=0))
    await call_site(context, site, request, SILENCE_S)
    await PROTECTED.update(agent, new.name, lambda now: now if now and now.id == new.id else new)
