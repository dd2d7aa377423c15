"""Plans a VE file with `each_site` in all its sites, and starts its rollout."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from lucos.access.forwarding.calls import call_site
from lucos.access.site_login import signer_of
from lucos.agent.operations.ves import checked, plan_checked
from lucos.agent.requested_images import with_images
from lucos.api import requests
from lucos.api.rollouts import RolloutPlan, RolloutRow, RolloutState, SitePlan, SiteState
from lucos.common.clock import unix_s
from lucos.common.errors import (
    AlreadyExists,
    InputError,
    LucError,
    Refused,
    Stale,
    UnknownObject,
    Unreachable,
)
from lucos.common.plain import listed
from lucos.common.tasks import try_all
from lucos.control.arguments.ve_files import ve_from
from lucos.control.context import Context, Permission
from lucos.control.table import operation
from lucos.environments.vefile.each_site import Template
from lucos.environments.vefile.reader import check_without_hosts, local_image
from lucos.environments.vefile.update import check_warnings, update_of
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.model.vefile import VeFile
from lucos.sites.copies.distribution import pin_image
from lucos.sites.copies.pins import Pin
from lucos.sites.rollouts import peers, waves
from lucos.sites.rollouts.copies import file_for, read_copy, replacement_of
from lucos.sites.rollouts.decision import namesake
from lucos.sites.rollouts.operations import LISTING_S, change_record, check_for_all_sites, current_row, new_id
from lucos.sites.rollouts.records import FILE_BYTES_MAX, ROLLOUTS, Revision, Rollout, digest_of
from lucos.sites.shared.tags import site_tags

PLAN_S = 60.0


class _Draft(NamedTuple):
    old: Rollout | None
    new: Rollout
    content: str
    plan: RolloutPlan


@operation(requests.PlanRollout, needs=Permission.GOVERN, reads=True)
async def plan_rollout(context: Context, request: requests.PlanRollout) -> RolloutPlan:
    return (await _draft(context, request, dry_run=True)).plan


@operation(requests.ApplyRollout, needs=Permission.GOVERN, always_audited=True)
async def apply_rollout(context: Context, request: requests.ApplyRollout) -> RolloutRow:
    old, new, content, plan = await _draft(context, request, dry_run=False)
    if request.base not in ("", plan.base):
        why = f"the rollout {new.name}, its sites or its images have changed since the plan was made"
        raise Stale(why, hint="luc plan shows what would be done now")
    if not request.skip_blocked:
        plan.check(request.file.name)
    await peers.store_file(context.agent, content)
    if old and not plan.changes:
        return await current_row(context, old, LISTING_S)
    if old:
        is_same = _essence(old.current) == _essence(new.current)
        new = replace(new, previous=old.previous if is_same else await _last_good(context, old))
    await change_record(context, f"rollout {new.name}, revision {new.current.number}", new.name, old, new)
    await peers.replicate_file(context.agent, new)
    return await current_row(context, new, LISTING_S)


async def _last_good(context: Context, old: Rollout) -> Revision | None:
    """A revision that got no further than its first sites is nothing to return to."""
    row = await current_row(context, old)
    done, has_failed = row.counts.get(SiteState.DONE, 0), row.state is RolloutState.FAILED
    is_everywhere = done and (row.state is RolloutState.DONE or not old.previous)
    if old.undone or is_everywhere or 2 * done > len(row.sites):
        return replace(old.current, has_failed=has_failed)
    return old.previous


async def _draft(
    context: Context, request: requests.PlanRollout | requests.ApplyRollout, *, dry_run: bool
) -> _Draft:
    template = await asyncio.to_thread(Template, request.file)
    agent, content = context.agent, _content_of(template.file)
    tags = await _tags(context)
    selected = {site: tags[site] for site in template.selector.select(tags)}
    template.check_sites({*tags, *filter(agent.sites.directory.numbers_of, template.values)})
    waves.divide(request.waves or waves.AT_ONCE, (), selected)
    await asyncio.to_thread(_check_files, template, selected)
    old = await ROLLOUTS.get(agent, template.name)
    pins = await _pins(context, template, selected, old, dry_run=dry_run)
    number = max(old.current.number, old.undone) + 1 if old else 1
    revision = Revision(number, new_id(), digest_of(content), str(template.selector), pins, agent.sites.name)
    rollout_id = old.id if old else new_id()
    plans = await _site_plans(context, template, selected, rollout_id, pins, adopt=request.adopt)
    changing = sorted((site for site in plans if plans[site].changes), key=agent.sites.primary.__eq__)
    default = waves.CAREFUL if old or request.adopt else waves.AT_ONCE
    divided = waves.divide(request.waves or default, changing, selected)
    adopted = (*(site for site in plans if plans[site].adopts),)
    new = Rollout(
        template.name, rollout_id, new_id(), new_id(), revision, None, divided, context.caller.name, unix_s()
    )
    queue, before = waves.queue_of(new, tags), waves.queue_of(old, tags) if old else []
    plan = RolloutPlan(
        new.name,
        revision.selector,
        number,
        digest_of(repr((old and old.version, _essence(revision), [*selected], adopted)))[:12],
        not old or _is_change(old, revision, plans.values(), has_waves=bool(request.waves)),
        tuple(
            replace(plans[site], site=site, wave=waves.wave_at(divided, at)) for at, site in enumerate(queue)
        ),
        tuple(site for site in before if site not in selected),
        (*_warnings(template, selected), *_new_versions(old.current.pins if old else {}, pins)),
    )
    replacements = tuple(
        number for site in changing for number in replacement_of(agent.sites.directory, site)
    )
    check_s = max(it.check_s for it in plans.values())
    new = replace(new, adopted=adopted, replacements=replacements, check_s=check_s)
    return _Draft(old, new, content, plan)


def _content_of(file: VeFile) -> str:
    content = msgspec.json.encode(replace(file, name=""), order="sorted")
    if len(content) > FILE_BYTES_MAX:
        why = f"the file and those that it names have more than {FILE_BYTES_MAX >> 10} KiB"
        raise InputError(why, file=file.name, hint="use one user data file with placeholders")
    return content.decode()


async def _tags(context: Context) -> dict[str, tuple[str, ...]]:
    await context.agent.sites.refresh()
    if not context.agent.sites.federated:
        hint = "luc cluster invite --site NAME --autonomous adds one; for this site alone, take each_site out"
        raise Refused("each_site needs autonomous sites, and this cluster has none", hint=hint)
    check_for_all_sites(context)
    signer_of(context)
    return await site_tags(context.agent)


def _essence(revision: Revision) -> tuple[str, ...]:
    return (revision.digest, *sorted(pin.image for pin in revision.pins.values()))


def _is_change(old: Rollout, new: Revision, plans: Iterable[SitePlan], *, has_waves: bool) -> bool:
    """The same file again only follows the rollout, unless it has other waves or resets a site."""
    resets = any(it.changes and (has_waves or it.adopts or it.resets) for it in plans)
    return resets or _essence(new) != _essence(old.current)


def _warnings(template: Template, selected: Iterable[str]) -> tuple[str, ...]:
    found = []
    if unused := sorted(template.values.keys() - selected):
        found.append(f"the file has values for {listed(unused)}, which each_site does not select now")
    if template.shares_host_keys:
        found.append("every site gets the ssh host keys in the user data; without ssh_keys, each has its own")
    if template.has_user_data_by_site:
        found.append(
            "each selected site can read the user data of the others; put no site's own secret there"
        )
    return (*found,)


def _new_versions(old: dict[str, Pin], new: dict[str, Pin]) -> Iterable[str]:
    """The file does not show this change, and the user may have come for another one."""
    for image, had in old.items():
        if image in new and new[image].image != had.image:
            yield (
                f"the image {image} has changed, so the VMs that boot from it get new boot disks; "
                f'to keep them, write "{had.name}@{had.version}" and apply the file in {had.origin}'
            )


def _check_files(template: Template, sites: Iterable[str]) -> None:
    """Also covers the sites that are unreachable."""
    template.check_keys()
    errors = {}
    for site in sites:
        try:
            check_without_hosts(file_for(template, "", site, {}))
        except InputError as error:
            errors[site] = error
    if errors:
        first = errors[min(errors)]
        alike = [site for site, error in errors.items() if error.message == first.message]
        raise InputError(f"for {listed(alike, 20)}: {first}", hint=first.hint)


async def _pins(
    context: Context, template: Template, sites: Iterable[str], old: Rollout | None, *, dry_run: bool
) -> dict[str, Pin]:
    """An image that this site lacks keeps its pin, so that any site can change the rest of the file.

    So does the image of a data disk, as an existing disk refuses another one.
    """
    users, renewed = dict[str, str](), set[str]()
    for site in (*sites, *template.values, ""):
        with suppress(InputError):  # a site that is not selected yet may lack values
            users = dict.fromkeys(template.images_of(site), site) | users
            renewed.update(template.images_of(site, of_data_disks=False))
    pins = {image: pin for image, pin in old.current.pins.items() if image in users} if old else {}
    for image in sorted(renewed | (users.keys() - pins.keys())):
        try:
            if image != local_image(image):
                await with_images(context, requests.Plan(file=template.render(users[image], {})))
            pins[image] = await pin_image(context, local_image(image), dry_run=dry_run)
        except UnknownObject:
            if image not in pins:
                raise
    return pins


async def _site_plans(
    context: Context,
    template: Template,
    sites: Iterable[str],
    rollout_id: str,
    pins: dict[str, Pin],
    *,
    adopt: bool,
) -> dict[str, SitePlan]:
    images = {pin.image: pin.about for pin in pins.values()}

    async def plan(site: str) -> SitePlan:
        file = await asyncio.to_thread(file_for, template, rollout_id, site, pins)
        request = requests.PlanCopy(template.name, rollout_id, file, images, adopt)
        if site == context.agent.sites.name:
            return await plan_copy(context, request)
        # Fails fast for a silent site, and asks an earlier release for its upgrade.
        await context.agent.sites.call(
            site, peers.STATE, peers.Query(template.name), peers.Answer, peers.ANSWER_S
        )
        return await call_site(context, site, request, PLAN_S)

    def failed(site: str, error: LucError) -> SitePlan:
        why = "" if isinstance(error, Unreachable) else "; ".join(filter(None, (error.message, error.hint)))
        return SitePlan(site, 0, error=why)

    results = await try_all(sites, plan, peers.AT_ONCE)
    return {site: failed(site, it) if isinstance(it, LucError) else it for site, it in results.items()}


@operation(requests.PlanCopy, needs=Permission.GOVERN, reads=True, local=True, forwarded=True)
async def plan_copy(context: Context, request: requests.PlanCopy) -> SitePlan:
    copy, warnings = await read_copy(context.agent, request.name, request.rollout), list[str]()
    if copy.gone or copy.has(request.file.text):
        return SitePlan(copy.site, 0, unchanged=copy.gone or "nothing to do")
    if copy.is_namesake and not request.adopt:
        raise AlreadyExists(namesake(request.name, "SITE"))

    async def collect(event: Event) -> None:
        if event.kind is EventKind.WARNING:
            warnings.append(event.text)

    context = dataclasses.replace(context, emit=collect)
    ve = await checked(
        context, await ve_from(context, None, request.file, dry_run=True), coming=request.images
    )
    proposal = await plan_checked(context, ve, keep_stopped=copy.source is not None)
    resets = copy.report.state in (SiteState.DONE, SiteState.LEFT, SiteState.BLOCKED)
    warnings += check_warnings(ve)
    check_s = (update := update_of(ve)).timeout_s + update.healthy_s
    return SitePlan(
        copy.site,
        0,
        proposal,
        warnings=(*warnings,),
        adopts=copy.is_namesake,
        resets=resets,
        check_s=check_s,
        window=update.window if copy.source else "",
    )
