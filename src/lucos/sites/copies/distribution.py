"""Fetches the images that the shared settings grant to this site, and passes them on. See `pins`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from math import inf
from types import NoneType
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.common.backoff import Backoff
from lucos.common.clock import now_s
from lucos.common.errors import (
    AlreadyExists,
    Busy,
    Forbidden,
    LucError,
    OperationFailed,
    Stale,
    Unreachable,
)
from lucos.common.jsonlines import encode_line
from lucos.common.plain import one_line
from lucos.common.streams import ByteStream
from lucos.common.tasks import cancel_and_wait
from lucos.control.components import AgentComponents
from lucos.control.context import Context
from lucos.control.controller import Controller
from lucos.control.federation.link import decode, site_timeout, tolerate_outage
from lucos.images.stores.base import StoreFull
from lucos.sites.copies import pins, transfer
from lucos.sites.copies.pin_store import PinStore
from lucos.sites.copies.pins import Pin, Reply, Search, Wanted
from lucos.sites.copies.records import FETCHER, PINNED, Pinned
from lucos.sites.shared.sections import read_entries

FETCH, STATES = "copy.pin", "copy.pin-states"
PERIOD_S, LEASE_S = 10.0, 60.0
REPLY_S = 30.0
OUTAGE_S = 60.0
"""After this much silence, a transfer continues from another source."""
PROGRESS_S = 30.0
CHECK_S = 3600.0
ROUNDS = Backoff(5.0, 60.0)
RETRIES, FULL_RETRIES = Backoff(10.0, 300.0), Backoff(600.0, 6 * 3600.0)
DOWNLOADS_MAX = 2
STATE_CHARS_MAX = 300


class Fetch(msgspec.Struct, frozen=True):
    image: str
    insists: bool = False


async def pin_image(context: Context, reference: str, *, dry_run: bool = False) -> Pin:
    """Pin a version of this site. Name the pin with `with_pins` within an hour."""
    store = context.whole_agent.services[PinStore]
    pin = await store.describe(reference)
    if not (dry_run or await store.keep(pin)):
        raise Stale(f"{reference} has changed meanwhile", hint="repeat the command")
    return pin


async def ensure(agent: AgentComponents, pin: Pin) -> str:
    """The pin's image in this site. Raises `Busy` until it has arrived, or `OperationFailed` for a fault."""
    record = await PINNED.get(agent, pin.image) or Pinned()
    if not record.stored:
        kind = OperationFailed if record.failed else Busy
        raise kind(record.state or f"waiting for the image {pin.name}")
    return pin.image


async def states_of(agent: AgentComponents) -> dict[str, Pinned]:
    return {PINNED.name(record.key): PINNED.value(record) for record in await PINNED.records(agent)}


class ImageDistribution(Controller):
    """Every host sends. The lease holder fetches and prunes."""

    name = "site-images"
    period_s = PERIOD_S

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent = agent
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._wanted: dict[str, Wanted] = {}
        self._downloads = asyncio.Semaphore(DOWNLOADS_MAX)
        self._uploads: set[str] = set()
        self._prune_due_s = inf
        transfer.serve(agent.sites, FETCH, Fetch, self._send)
        agent.sites.answer(STATES, NoneType, lambda *_: states_of(agent))

    @property
    def enabled(self) -> bool:
        return self._agent.sites.federated

    async def step(self) -> None:
        agent = self._agent
        wanted = pins.wanted_by(await read_entries(agent), agent.sites.name)
        self._prune_due_s = min(self._prune_due_s, now_s() + CHECK_S) if wanted == self._wanted else -inf
        if not wanted and now_s() < self._prune_due_s:
            return
        is_holder = (await FETCHER.lease(agent.node, LEASE_S).acquire(agent, create="")).ok
        await self._follow(wanted if is_holder else {})
        if now_s() >= self._prune_due_s:
            if is_holder:
                await self._prune(wanted)
            self._prune_due_s = inf

    async def _follow(self, wanted: dict[str, Wanted]) -> None:
        for image, task in [*self._tasks.items()]:
            if task.done() or wanted.get(image) != self._wanted[image]:
                await cancel_and_wait(self._tasks.pop(image))
        for image in wanted:
            if image not in self._tasks:
                self._tasks[image] = self.spawn(_Fetcher(self._agent, wanted[image], self._downloads).run())
        self._wanted = wanted

    async def _prune(self, wanted: Mapping[str, Wanted]) -> None:
        for image in sorted((await states_of(self._agent)).keys() - wanted.keys()):
            await PINNED.delete(self._agent, image)
        aliases = (each.pin.name for each in wanted.values() if each.alias)
        await self._agent.services[PinStore].prune([*wanted, *aliases])

    async def _send(self, peer: str, request: Fetch, stream: ByteStream) -> None:
        agent = self._agent
        if not pins.members_of(await read_entries(agent), request.image, [peer]):
            raise Forbidden(f"the shared settings of {agent.sites.name} do not grant this image to {peer}")
        if not (await PINNED.get(agent, request.image) or Pinned()).stored:
            return await stream.write(encode_line(Reply.MISSING))
        if peer in self._uploads or len(self._uploads) >= pins.UPLOADS_MAX:
            return await stream.write(encode_line(Reply.BUSY))
        self._uploads.add(peer)
        try:
            if not await self._admit(peer, request):
                return await stream.write(encode_line(Reply.EXHAUSTED))
            await stream.write(encode_line(Reply.SENDING))
            tolerate_outage(stream, OUTAGE_S)
            await agent.services[PinStore].send(request.image, stream)
        finally:
            self._uploads.remove(peer)

    async def _admit(self, peer: str, request: Fetch) -> bool:
        def add(old: Pinned) -> Pinned:
            return replace(old, receivers=pins.receivers_with(old.receivers, peer, insists=request.insists))

        record = await PINNED.update(self._agent, request.image, lambda old: old and add(old))
        return bool(record and peer in record.receivers)


class _Fetcher:
    """Gets one pin into the store, and again if it goes missing."""

    def __init__(self, agent: AgentComponents, wanted: Wanted, downloads: asyncio.Semaphore) -> None:
        self._agent, self._store, self._downloads = agent, agent.services[PinStore], downloads
        self._pin, self._alias = wanted.pin, wanted.alias
        self._reported_s = -inf

    async def run(self) -> None:
        pause_s = 0.0
        while True:
            try:
                await self._provide()
                pause_s = 0.0
            except LucError as error:
                pause_s = (FULL_RETRIES if isinstance(error, StoreFull) else RETRIES).after(pause_s)
                with suppress(LucError):
                    await self._record(error.in_full, failed=not isinstance(error, Unreachable))
            await asyncio.sleep(pause_s or CHECK_S)

    async def _provide(self) -> None:
        try:
            is_stored = await self._store.keep(self._pin)
        except AlreadyExists:
            await self._amend(stored=False)
            raise
        if not is_stored:
            await self._search()
        await self._amend(stored=True)
        if self._alias:
            await self._store.set_alias(self._pin, self._alias)
        await self._record("", aliased=bool(self._alias))

    async def _search(self) -> None:
        sites, pin, pause_s, failure = self._agent.sites, self._pin, 0.0, ""
        search = Search(sites.name, pin.origin)
        while True:
            await self._record(f"waiting for a site that can send {pin.name}{failure}", stored=False)
            await asyncio.sleep(pause_s)
            members = pins.members_of(await read_entries(self._agent), pin.image, sites.cells)
            for site in search.next_round(members, {it.name for it in sites.cells.values() if it.relayed}):
                try:
                    if await self._fetch_from(site, search):
                        return
                except StoreFull:
                    raise
                except LucError as error:
                    failure = f" ({site}: {error.message})"
            pause_s = ROUNDS.after(pause_s)

    async def _fetch_from(self, site: str, search: Search) -> bool:
        request = Fetch(self._pin.image, search.insists)
        async with self._downloads, transfer.connected(self._agent.sites, site, FETCH, request) as stream:
            async with site_timeout(site, REPLY_S):
                reply = decode(await stream.read(), Reply)
            search.note(site, reply)
            if reply is Reply.SENDING:
                tolerate_outage(stream, OUTAGE_S)
                await self._store.receive(self._pin, stream, partial(self._report, site))
        return reply is Reply.SENDING

    async def _report(self, site: str, done_bytes: int, total_bytes: int) -> None:
        if now_s() >= self._reported_s + PROGRESS_S:
            self._reported_s = now_s()
            with suppress(Unreachable):
                await self._record(
                    f"fetching {self._pin.name} from {site}: {done_bytes / (total_bytes or 1):.0%}"
                )

    async def _record(self, state: str, *, failed: bool = False, **fields: bool) -> None:
        await self._amend(state=one_line(state[:STATE_CHARS_MAX]), failed=failed, **fields)

    async def _amend(self, **fields: Any) -> None:
        await PINNED.update(self._agent, self._pin.image, lambda old: replace(old or Pinned(), **fields))
