"""Offers targets to other sites, and keeps this site's targets in sync with the offers."""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from lucos.access.orders import managed
from lucos.access.site_login import deciding_signer_of
from lucos.api import requests
from lucos.api.backups import TargetAccess
from lucos.backups.control.offer_server import ADOPT, KEY
from lucos.backups.control.targets import note
from lucos.common.errors import AlreadyExists, LucError, Refused, Unreachable
from lucos.common.plain import listed
from lucos.common.tasks import try_all
from lucos.control import backup_targets as registry
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.queries.trackers import documents_of
from lucos.control.table import operation
from lucos.environments.backups.inheritance import fingerprint
from lucos.environments.backups.offers import Offer, local_names
from lucos.environments.backups.records import STATES, TARGETS, TargetRecord
from lucos.environments.messages import RemoveCheckpoint
from lucos.environments.name_lookup import unknown
from lucos.environments.records import checkpoints
from lucos.model.actions import BY
from lucos.model.events import EventKind
from lucos.model.site_selector import SiteSelector
from lucos.model.ve.backup import REMOTE
from lucos.registry.client import delete
from lucos.sites.shared.backup_offers import OFFERS, served_sites, warn_of_dropped
from lucos.sites.shared.sections import read_entries
from lucos.sites.shared.store import require_copy
from lucos.sites.shared.tags import is_selected, site_tags
from lucos.storage.repository import check_key
from lucos.storage.repository.site_store import SOCKET

SITES_AT_ONCE = 32


def gateway_socket(agent: AgentComponents) -> Path:
    """It is beside `disks_socket`, and thus the same on all hosts of a site."""
    return Path(agent.config.agent.socket).with_name("backups.sock")


def note_change(context: Context, subject: str, text: str) -> None:
    note(context.agent, EventKind.BACKUP_SETTINGS, subject, text, **{BY: context.caller.name})


@operation(requests.OfferTarget, needs=Permission.GOVERN)
async def offer_target(context: Context, request: requests.OfferTarget) -> list[str]:
    agent, name = context.agent, request.name
    await require_copy(agent)
    deciding_signer_of(context)
    if not request.sites:
        return await _withdraw(context, request)
    selector = SiteSelector.parse(request.sites)
    sites = selector.select(await site_tags(agent))
    if request.schedule:
        request.schedule.check()
    if request.dry_run:
        return sites
    target = (await registry.find_target(agent, name)).record
    if target.is_remote:
        raise Refused(f"{name} is {target.access.address}", hint="offer it in the site that has it")

    def change(old: Offer | None) -> Offer:
        new = Offer(agent.sites.name, fingerprint(target), str(selector), target.append_only)
        if old and old.site in agent.sites.others and old.fingerprint != new.fingerprint:
            hint = f"use another name, or run luc backup target withdraw {name} first"
            raise AlreadyExists(f"{old.site} offers another target called {name}", hint=hint)
        old = old or new
        limit_gib = old.site_limit_gib if request.site_limit_gib is None else request.site_limit_gib
        return replace(new, schedule=request.schedule or old.schedule, site_limit_gib=limit_gib)

    before = await served_sites(agent)
    await OFFERS.update(context, f"backup target {name} for {selector}", name, change)
    await warn_of_dropped(context, before)
    await _notify(context, name, sorted({*sites, *before.get(name, ())}))
    return sites


async def _withdraw(context: Context, request: requests.OfferTarget) -> list[str]:
    name, offers = request.name, await served_sites(context.agent)
    if name not in offers:
        raise unknown("offered target", name, offers)
    sites = offers[name]
    if not request.dry_run:
        await OFFERS.update(context, f"backup target withdraw {name}", name, lambda _: None)
        await _notify(context, name, sites)
    return sites


async def _notify(context: Context, name: str, selected: list[str]) -> None:
    """Have the sites follow at once. The change itself has warned of those that are unreachable."""
    sites, by_warning = context.agent.sites, defaultdict[str, list[str]](list)
    await adopt_offers(context)
    others = (site for site in selected if site != sites.name)
    answers = await try_all(others, lambda it: sites.call(it, ADOPT, None, dict[str, str]), SITES_AT_ONCE)
    for site, answer in answers.items():
        if isinstance(answer, dict) and name in answer:
            by_warning[answer[name]].append(site)
        elif isinstance(answer, LucError) and not isinstance(answer, Unreachable):
            by_warning[answer.in_full.replace(f" {site} ", " ")].append(site)
    for warning, affected in by_warning.items():
        await context.warn(name, f"in {listed(affected, 10)}: {warning}")


async def adopt_offers(context: Context) -> dict[str, str]:
    """Idempotent, so every host runs it. Returns warnings by the name of the offer."""
    agent, here = context.agent, context.agent.sites.name
    if not here:
        return {}
    targets = {it.name: it for it in await TARGETS.values(agent)}  # first: another host may add one
    if not (entries := await read_entries(agent)):
        return {}
    all_offers = OFFERS.all_in(entries).items()
    offers = {name: it for name, it in all_offers if await is_selected(agent, it.for_sites, here)}
    remote = {name: it for name, it in offers.items() if it.site != here}
    names = local_names(remote, [name for name, it in targets.items() if not it.is_remote])
    for name, target in targets.items():
        if not target.is_remote:
            await _adopt_schedule(agent, target, None if name in remote else offers.get(name))
        elif name not in names.values():
            await forget_target(context, target)
    warnings = {}
    for name, local_name in names.items():
        if local_name != name:
            warnings[name] = f"it is called {local_name}, because the site has its own target {name}"
        try:
            await _adopt(context, name, remote[name], local_name, targets.get(local_name))
        except LucError as error:
            warnings[name] = f"the site will try again: {error.message}"
    return warnings


async def _adopt_schedule(agent: AgentComponents, target: TargetRecord, offer: Offer | None) -> None:
    if (schedule := offer.schedule if offer else None) != target.schedule:
        await TARGETS.update(agent, target.name, lambda now: now and replace(now, schedule=schedule))


async def _adopt(
    context: Context, name: str, offer: Offer, local_name: str, old: TargetRecord | None
) -> None:
    agent, key_id = context.agent, f"{offer.fingerprint} {context.agent.sites.name}"
    if old and old.key_id == key_id:
        key = old.access.key
    else:
        served, key = await agent.sites.call(offer.site, KEY, name, tuple[str, str])
        if served != offer.fingerprint:
            raise Refused(f"{offer.site} has a newer offer")
        await registry.luc_id(agent)
        await forget_states(agent, local_name)  # another repository lacks the earlier backups
    credentials = {SOCKET: str(gateway_socket(agent))}
    access = TargetAccess(f"{REMOTE}{offer.site}/{name}", check_key(key), credentials)
    new = TargetRecord(local_name, access, offer.append_only, 0, offer.schedule, key_id)
    if new != old:
        await TARGETS.update(agent, local_name, lambda now: new if now == old else now)
        note_change(context, local_name, f"is a target at {access.address}")


async def forget_states(agent: AgentComponents, target: str) -> None:
    for state in (*await STATES.records(agent, f"{target}/"), *await STATES.records(agent, f"{target}@")):
        await delete(agent, state.key)


async def forget_target(context: Context, record: TargetRecord) -> None:
    await TARGETS.delete(context.agent, record.name)
    await forget_states(context.agent, record.name)
    for each in await documents_of(context.agent, checkpoints.CHECKPOINTS):
        if each.note == checkpoints.FOR_BACKUP + record.name and not each.void:
            remove = partial(RemoveCheckpoint, ve=each.ve.name, number=each.number)
            try:
                await managed(context, remove, {each.ve.name})
            except LucError as error:
                await context.warn(each.ve.name, f"its checkpoint {each.number} stays: {error.message}")
    note_change(context, record.name, f"is no target any more; its backups stay at {record.access.address}")
