"""`luc image offer`: a grant whose sites show the pin under the image's own name."""

from __future__ import annotations

from contextlib import suppress

from lucos.access.site_login import deciding_signer_of
from lucos.api import requests
from lucos.api.requests import OfferRow
from lucos.common.errors import InputError, LucError, Refused, UnknownObject, Unreachable
from lucos.common.plain import one_line
from lucos.common.tasks import try_all
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.table import operation, run_step
from lucos.model.site_selector import SiteSelector
from lucos.sites.copies.distribution import STATE_CHARS_MAX, STATES, pin_image, states_of
from lucos.sites.copies.pins import GRANTS, OFFERED, Grant
from lucos.sites.copies.records import PINNED, Pinned
from lucos.sites.shared.sections import read_entries
from lucos.sites.shared.store import require_copy
from lucos.sites.shared.tags import site_tags
from lucos.storage.copies.pinned import Alias
from lucos.storage.source_fetch import download_note

STATES_S = 3.0


@operation(requests.AddOffer, needs=Permission.GOVERN, recorded=False, always_audited=True)
async def add_offer(context: Context, request: requests.AddOffer) -> OfferRow:
    agent, name = context.agent, request.reference.partition("@")[0]
    await require_copy(agent)
    deciding_signer_of(context)
    sites = await _sites_of(agent, name, request)
    grant = await _grant(context, request.reference, sites)
    await OFFERED.update(context, f"image offer {request.reference} for {sites}", name, lambda _: grant)
    return _row(grant)


async def _sites_of(agent: AgentComponents, name: str, request: requests.AddOffer) -> str:
    if request.sites:
        selector = SiteSelector.parse(request.sites)
        selector.select(await site_tags(agent))
        return str(selector)
    if not (before := await OFFERED.get(agent, name)):
        hint = f"luc image offer {request.reference} --for-sites all, or tag:TAG"
        raise InputError(f"{name} is not on offer yet, so it needs sites", hint=hint)
    if (origin := before.pins[0].origin) != agent.sites.name:
        hint = f"update the offer there; --for-sites {before.sites} offers this site's image instead"
        raise InputError(f"{origin} offers {name}", hint=hint)
    return before.sites


async def _grant(context: Context, reference: str, sites: str, *, dry_run: bool = False) -> Grant:
    pin = await pin_image(context, reference, dry_run=dry_run)
    image = await run_step(context, requests.ImageInfo(f"{pin.name}@{pin.version}"))
    download = "" if image.owner else download_note(image.note)
    return Grant((pin,), sites, Alias(reference, image.image_tags, download))


@operation(requests.RemoveOffer, needs=Permission.GOVERN, recorded=False, always_audited=True)
async def remove_offer(context: Context, request: requests.RemoveOffer) -> None:
    if not await OFFERED.get(context.agent, request.image):
        raise UnknownObject(f"{request.image} is not on offer", hint="luc image offers lists the offers")
    await OFFERED.update(context, f"image offer {request.image} --undo", request.image, lambda _: None)


@operation(requests.Offers, needs=Permission.LOOK)
async def offers(context: Context, request: requests.Offers) -> list[OfferRow]:
    agent, rows = context.agent, []
    grants = [it for name, it in sorted((await OFFERED.read(agent)).items()) if request.image in ("", name)]
    tags = {} if request.local else await site_tags(agent)
    selected = {grant.sites: SiteSelector.parse(grant.sites).matching(tags) for grant in grants}
    asked = sorted({site for sites in selected.values() for site in sites})
    states = await try_all(asked, lambda site: _states_in(agent, site))
    for grant in grants:
        rows.append(row := _row(grant, outdated=await _is_outdated(context, grant)))
        for site in selected[grant.sites]:
            row.states[site] = one_line(_state(states[site], grant.pins[0].image)[:STATE_CHARS_MAX])
    return rows


def _row(grant: Grant, *, outdated: bool = False) -> OfferRow:
    assert grant.alias
    return OfferRow(grant.alias.reference, grant.pins[0].origin, grant.pins[0].version, grant.sites, outdated)


async def _is_outdated(context: Context, grant: Grant) -> bool:
    if grant.alias and grant.pins[0].origin == context.agent.sites.name:
        with suppress(UnknownObject):
            now = await _grant(context, grant.alias.reference, grant.sites, dry_run=True)
            return (now.pins[0].digest, now.alias) != (grant.pins[0].digest, grant.alias)
    return False


async def _states_in(agent: AgentComponents, site: str) -> dict[str, Pinned]:
    if site == agent.sites.name:
        return await states_of(agent)
    return await agent.sites.call(site, STATES, None, dict[str, Pinned], STATES_S)


def _state(states: dict[str, Pinned] | LucError, image: str) -> str:
    if isinstance(states, LucError):
        return "unreachable" if isinstance(states, Unreachable) else states.in_full
    record = states.get(image, Pinned())
    return record.state or (OfferRow.READY if record.aliased else "starting")


async def check_not_granted(agent: AgentComponents, image: str) -> None:
    """Refuse to remove an image that this site would fetch again."""
    entries = await read_entries(agent) if agent.sites.federated else {}
    for purpose, grant in GRANTS.all_in(entries).items():
        for pin in grant.pins:
            if image not in (pin.image, pin.name) or not grant.includes(entries, pin, agent.sites.name):
                continue
            record = await PINNED.get(agent, pin.image) or Pinned()
            if not record.failed and (grant.alias or image == pin.image):
                kind, _, name = purpose.partition("/")
                command = f"image offer {name} --undo" if grant.alias else f"{kind} rm {name}"
                raise Refused(f"the {kind} {name} needs the image {image}", hint=f"luc {command} ends it")
