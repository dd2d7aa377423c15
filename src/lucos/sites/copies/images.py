"""`luc image pull`: a user has one cell offer an image, and another cell fetch the offer."""

from __future__ import annotations

import re
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import msgspec

from lucos.access.forwarding.origin import is_other_site
from lucos.access.owners import growth
from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.api import requests
from lucos.api.answers import ImageOffer, PulledImage
from lucos.common.clock import unix_s
from lucos.common.errors import AlreadyExists, Busy, Forbidden, InputError, UnknownObject, Unreachable
from lucos.common.plain import amount, one_line
from lucos.common.retries import Attempts
from lucos.common.streams import ByteStream
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.image_worker import run_copy_job, worker_slot
from lucos.control.table import operation, run_step
from lucos.images.stores.outages import outage_attempts
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.registry.renewal import renewing, task_lease, wait_for
from lucos.sites.copies import transfer
from lucos.sites.copies.records import OFFERS, PULLS, Offer
from lucos.storage.copies.jobs import Publish
from lucos.storage.copies.pinned import origin_prefix
from lucos.storage.copies.protocol import Copy, Slot, Source, slot_name
from lucos.storage.library import PULL

SERVICE = "copy.image"
OFFER_S = 7 * 86_400.0
OFFERS_PER_USER_MAX = 256
LEASE_S = 30.0
PAUSE_S = 1.0
NOTE_CHARS_MAX = 300
_ORIGINAL = re.compile(r"from \S+/\S+@\d+ \(\w+\)$")


class Fetch(msgspec.Struct, frozen=True):
    ticket: str


@operation(
    requests.OfferImage, needs=Permission.OPERATE, recorded=False, owners=rule("site", reference=Scope.image)
)
async def offer_image(context: Context, request: requests.OfferImage) -> ImageOffer:
    agent, user = context.whole_agent, context.caller.name
    site = await other_cell(agent, request.site or context.caller.from_site)
    image = await run_step(context, requests.ImageInfo(request.reference))
    offers = [(OFFERS.name(it.key), OFFERS.value(it)) for it in await OFFERS.records(agent)]
    own = 0
    for ticket, offer in sorted(offers, key=lambda each: -each[1].expires_s):
        own += offer.user == user
        if offer.expires_s < unix_s() or (offer.user == user and own >= OFFERS_PER_USER_MAX):
            await OFFERS.delete(agent, ticket)
    ticket, reference = secrets.token_hex(16), f"{image.name}@{image.version}"
    await OFFERS.put(agent, ticket, Offer(site, user, reference, image.blob, unix_s() + OFFER_S))
    note = f"{origin_prefix(agent.sites.name, image.name)}{image.version} ({image.blob})"
    if original := _ORIGINAL.search(image.note):
        note = f"{note}, {original[0]}"[:NOTE_CHARS_MAX]
    return ImageOffer(ticket, image.size_bytes, note)


async def send_offered(agent: AgentComponents, peer: str, request: Fetch, stream: ByteStream) -> None:
    offer, began_s = await OFFERS.get(agent, request.ticket), unix_s()
    if not offer or offer.site != peer or offer.expires_s < unix_s():
        raise Forbidden(f"{agent.sites.name} has no such offer for {peer}", hint="repeat luc image pull")
    try:
        await transfer.send(agent, stream, [Source(offer.reference, offer.blob)])
    except Unreachable:  # the copy may have outlasted its offer, and must be able to resume
        expires_s = offer.expires_s + unix_s() - began_s
        await OFFERS.put(agent, request.ticket, msgspec.structs.replace(offer, expires_s=expires_s))
        raise
    await OFFERS.delete(agent, request.ticket)


@operation(
    requests.PullImage,
    needs=Permission.OPERATE,
    interruptible=True,
    owners=rule("site ticket size_bytes note image", growth.pull_image, as_version=None),
)
async def pull_image(context: Context, request: requests.PullImage) -> PulledImage:
    agent, name, note = context.whole_agent, request.image, one_line(request.note)
    site = await other_cell(agent, request.site)
    async with only_pull(context, name):
        try:
            present = await run_step(context, requests.ImageInfo(name))
        except UnknownObject:
            if request.as_version:
                raise
        else:
            if note and present.note == note:
                return PulledImage(name, present.version, 0, changed=False)
            if not request.as_version:
                hint = "choose another --name, or add --as-version"
                raise AlreadyExists(f"there is an image {name} already", hint=hint)
        slot = Slot(slot_name(PULL, site, name, note), request.size_bytes)
        async with worker_slot(context, carries_bytes=True):
            copy = await _fetch(context, site, request, slot)
            job = Publish(copy.reference, name, note, context.caller.owner, request.as_version)
            (image,) = await run_copy_job(agent.config, job)
            await transfer.discard(agent, [slot.image])
    return PulledImage(name, image.number, copy.sent_bytes)


async def other_cell(agent: AgentComponents, site: str) -> str:
    if not await is_other_site(agent.sites, site):
        raise InputError(f"{site} is this site", hint="name another autonomous site: luc site ls lists them")
    return agent.sites.cell_of(site).name


@asynccontextmanager
async def only_pull(context: Context, image: str) -> AsyncIterator[None]:
    """Wait for other pulls of this name, so that the image crosses the WAN once."""
    agent = context.whole_agent

    async def waiting(host: str) -> None:
        text = "waiting for another download" if host else "waiting for the registry"
        await context.emit(Event(unix_s(), agent.node, EventKind.VM_PROGRESS, image, text))

    lease = task_lease(agent.node, PULLS.key(image), LEASE_S)
    await wait_for(agent, lease, Attempts(PAUSE_S), waiting, create=image)
    async with renewing(agent, lease):
        try:
            yield
        finally:
            with suppress(Unreachable):
                await PULLS.delete(agent, image)


async def _fetch(context: Context, site: str, request: requests.PullImage, slot: Slot) -> Copy:
    agent, attempts, least_left_bytes = context.whole_agent, outage_attempts(), request.size_bytes

    async def tell(detail: str) -> None:
        text = f"fetching from {site}{detail}"
        await context.emit(Event(unix_s(), agent.node, EventKind.VM_PROGRESS, request.image, text))

    async def progress(done_bytes: int, total_bytes: int) -> None:
        nonlocal attempts, least_left_bytes
        if total_bytes and total_bytes - done_bytes < least_left_bytes:
            attempts, least_left_bytes = outage_attempts(), total_bytes - done_bytes
        await tell(f": {amount(done_bytes)} of {amount(total_bytes)}")

    while True:
        try:
            async with transfer.connected(agent.sites, site, SERVICE, Fetch(request.ticket)) as stream:
                return (await transfer.receive(agent, stream, [slot], progress))[0]
        except (Unreachable, Busy) as error:
            await tell(f" (retrying: {error.message})")
            if await anext(attempts, None) is None:
                error.hint = "repeat the command to resume"
                raise
