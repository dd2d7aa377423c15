"""The steps of `luc run` and `luc apply` for a VE with a standby copy."""

from __future__ import annotations

from lucos.access.forwarding.calls import call_site
from lucos.agent.operations.context import Context
from lucos.api import requests
from lucos.cluster.sites.copies.messages import protect_command
from lucos.common.errors import InputError, LucError
from lucos.common.plain import listed
from lucos.model import VirtualEnvironment
from lucos.model.vm.durability import standby_of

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


async def approve_standby(context: Context, ve: VirtualEnvironment) -> None:
    """A failure is only a warning, because a site starts and changes VEs during a cut."""
    if site := standby_of(ve.reliability.standby).site:
        here = context.whole_agent.sites.name
        try:
            await call_site(context, site, requests.ProtectVe(ve.name, here), SILENCE_S)
        except LucError as error:
            text = f"{site} has no standby copy of this version of {ve.name}: {error.message}"
            await context.warn(ve.name, f"{text}; an admin runs {protect_command(here, site, ve.name)}")
