"""Serves each site its own repository in an offered target. `site_store` describes the protocol."""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import TypeVar

import msgspec

from lucos.backups.control.targets import probe
from lucos.backups.rows import target_of
from lucos.common.clock import now_s
from lucos.common.errors import AlreadyExists, LucError, Refused, UnknownObject, Unreachable
from lucos.common.frames import FrameTooLong
from lucos.common.plain import amount
from lucos.common.streams import ByteStream
from lucos.common.tasks import in_thread
from lucos.control import backup_targets as registry
from lucos.control.components import AgentComponents
from lucos.control.federation.link import FRAME_BYTES_MAX, LINK_OFFSET, decode
from lucos.environments.backups.inheritance import fingerprint
from lucos.environments.backups.offers import Offer
from lucos.environments.backups.records import TARGETS, TargetRecord
from lucos.images.stores.base import NoObject, StoreFailed
from lucos.model.host_port import at_port
from lucos.sites.shared.backup_offers import OFFERS
from lucos.sites.shared.tags import is_selected
from lucos.storage.repository.manifests import BACKUPS
from lucos.storage.repository.notes import DAMAGE
from lucos.storage.repository.packs import DATA
from lucos.storage.repository.sessions import SESSIONS
from lucos.storage.repository.site_store import FRAMES, SMALL_BYTES, Call, Reply, framed
from lucos.storage.repository.target import CONFIG, Objects, create_for_site

KEY, OBJECTS, ADOPT = "backups.key", "backups.objects", "backups.adopt"

CONNECTION_S = 60.0
"""A connection takes calls this long. The next one sees a changed offer, or a new runner."""
SILENCE_S = 120.0
LARGE_MAX, LARGE_PER_SITE_MAX = 32, 2
"""Large objects in memory, for each direction."""
THREADS_PER_SITE_MAX = 8
RECORDS_BYTES_MAX = 256 << 20
"""The limit of each folder but that of packs. A site at its limit can thus still prune."""
FILE_BYTES_MIN, PACK_BYTES_MIN = 4 << 10, 256 << 10
"""What an object counts for at least, which bounds the length of listings."""
MEASURE_S = 3600.0

_FOLDERS = (DATA, BACKUPS, SESSIONS, DAMAGE)
_OBJECT = re.compile(
    rf"({DATA}[0-9a-f]{{2}}/|{BACKUPS}|{SESSIONS}|{DAMAGE})[0-9a-f]{{12,32}}(\.[a-z]{{1,8}})?"
)

T = TypeVar("T")


class _Site:
    """What the connections of one site to one target share. `all_large` is shared with all sites."""

    def __init__(self, all_large: dict[str, asyncio.Semaphore]) -> None:
        self._all_large = all_large
        self._large = {direction: asyncio.Semaphore(LARGE_PER_SITE_MAX) for direction in all_large}
        self._threads = asyncio.Semaphore(THREADS_PER_SITE_MAX)
        self.lock = asyncio.Lock()
        self.used_bytes: dict[str, int] = {}
        self.measured_s: dict[str, float] = {}

    async def run(self, work: Callable[[], T]) -> T:
        async with self._threads:
            return await in_thread(work)

    @asynccontextmanager
    async def turn(self, direction: str) -> AsyncIterator[None]:
        async with self._large[direction], self._all_large[direction]:
            yield


class OfferServer:
    def __init__(self, agent: AgentComponents) -> None:
        self._agent = agent
        large = {direction: asyncio.Semaphore(LARGE_MAX) for direction in ("in", "out")}
        self._sites = defaultdict[tuple[str, str], _Site](lambda: _Site(large))

    async def key_for(self, peer: str, name: str) -> tuple[str, str]:
        """The fingerprint of the target's key, and the peer's own key."""
        (target, _), offer = await self._find(peer, name)
        if not offer:
            raise _not_offered(name, peer)
        return offer.fingerprint, target_of(target.access).of_site(peer).key

    async def serve(self, peer: str, stream: ByteStream) -> None:
        """Reads a target's name. Answers the address of its runner, or "" if this host takes the calls."""
        async with asyncio.timeout(SILENCE_S):
            name = decode(await stream.read(), str)
        (target, runner), offer = await self._find(peer, name)
        for member in self._agent.members():
            if member.node == runner != self._agent.node:
                address = at_port(member.address, member.transport_port + LINK_OFFSET)
                return await stream.write(msgspec.json.encode(address))
        site = self._sites[name, peer]
        try:
            objects = await self._open(target, peer, site, offer)
        except LucError as error:
            await self._resign_if_lost(target)
            if not runner or Reply.of(error).status == "away":  # another host may be about to take over
                raise Unreachable(error.message, hint=error.hint) from None
            raise
        try:
            await stream.write(msgspec.json.encode(""))
            await _Connection(peer, site, target, offer, objects, stream).serve()
        finally:
            await site.run(objects.close)

    async def _find(self, peer: str, name: str) -> tuple[registry.Known, Offer | None]:
        agent = self._agent
        known = next((it for it in await registry.targets(agent) if it.record.name == name), None)
        if not known or known.record.is_remote:
            raise _not_offered(name, peer)
        offer = await offer_of(agent, known.record)
        return known, offer if offer and await is_selected(agent, offer.for_sites, peer) else None

    async def _open(self, target: TargetRecord, peer: str, site: _Site, offer: Offer | None) -> Objects:
        whole = target_of(target.access)
        with suppress(UnknownObject):
            return await site.run(partial(Objects, whole.of_site(peer)))
        if not offer:
            raise _not_offered(target.name, peer)
        async with site.lock:
            with suppress(AlreadyExists):
                await site.run(partial(create_for_site, whole, peer))
        return await site.run(partial(Objects, whole.of_site(peer)))

    async def _resign_if_lost(self, target: TargetRecord) -> None:
        try:
            await probe(target.access)
        except (UnknownObject, StoreFailed):
            await TARGETS.lease(self._agent.node, registry.LEASE_S, target.name).release(self._agent)


@dataclass
class _Connection:
    """Without an `offer`, the site may only finish its restores: running VMs may depend on them."""

    peer: str
    site: _Site
    target: TargetRecord
    offer: Offer | None
    objects: Objects
    stream: ByteStream
    buffer: bytearray = field(default_factory=bytearray)

    async def serve(self) -> None:
        end_s = now_s() + CONNECTION_S
        try:
            while now_s() < end_s:
                async with asyncio.timeout(end_s - now_s()):
                    call = decode(await self._receive(FRAME_BYTES_MAX), Call)
                await self._answer(call)
        except (TimeoutError, EOFError, FrameTooLong):
            return
        except LucError as error:
            await self._send(framed(Reply.of(error)))

    async def _answer(self, call: Call) -> None:
        async with AsyncExitStack() as turns:
            if call.data_bytes > SMALL_BYTES:
                await turns.enter_async_context(self.site.turn("in"))
                await self._admit(call)
                await self._send(framed(Reply()))
                data = await self._receive(call.data_bytes)
            else:
                data = await self._receive(call.data_bytes)
                await self._admit(call)
            answer = await self.site.run(partial(self._perform, call, data, SMALL_BYTES + 1))
            if answer and len(answer) > SMALL_BYTES:
                del answer  # read again in one piece, as a prune may replace the object meanwhile
                await turns.enter_async_context(self.site.turn("out"))
                answer = await self.site.run(partial(self._perform, call, data, None))
            await self._send(framed(Reply("no" if answer is None else "yes")) + FRAMES.encode(answer or b""))

    async def _admit(self, call: Call) -> None:
        name = call.names[0]
        if (call.verb, name) == ("get", CONFIG) or (call.verb == "list" and name in _FOLDERS):
            return
        if call.verb == "list" or not all(map(_OBJECT.fullmatch, call.names)):
            raise Refused("a repository has no object of that name")
        if call.verb in ("get", "has"):
            return
        if not (self.offer or (call.verb == "create" and name.startswith(SESSIONS) and not call.data_bytes)):
            raise _not_offered(self.target.name, self.peer)
        if call.verb == "create":
            await self._charge(name.partition("/")[0] + "/", call.data_bytes)
        elif self.target.append_only:
            hint = f"prune in the site that has it, with --target {self.target.name}@{self.peer}"
            raise Refused(f"the target {self.target.name} is append-only", hint=hint)

    async def _charge(self, folder: str, size_bytes: int) -> None:
        """The count only grows, so the folder is measured again before a refusal."""
        site, limit_bytes, least_bytes = self.site, RECORDS_BYTES_MAX, FILE_BYTES_MIN
        if self.offer and folder == DATA:
            limit_bytes = self.offer.limit_bytes(await site.run(self.objects.free_bytes))
            least_bytes = PACK_BYTES_MIN

        def measure() -> int:
            return sum(max(each, least_bytes) for each in self.objects.sizes(folder).values())

        async with site.lock:
            is_stale = now_s() > site.measured_s.get(folder, -inf) + MEASURE_S
            if is_stale or site.used_bytes[folder] + size_bytes > limit_bytes:
                site.used_bytes[folder], site.measured_s[folder] = await site.run(measure), now_s()
            if site.used_bytes[folder] + size_bytes > limit_bytes:
                why = f"{self.peer} has {amount(site.used_bytes[folder])} in the target {self.target.name}"
                hint = "luc backup prune; or repeat luc backup target add with a higher --site-limit-gib"
                raise StoreFailed(f"{why}, and its limit is {amount(limit_bytes)}", hint=hint)
            site.used_bytes[folder] += max(size_bytes, least_bytes)

    def _perform(self, call: Call, data: bytes, read_bytes_max: int | None) -> bytes | None:
        objects, name = self.objects, call.names[0]
        match call.verb:
            case "get":
                limits_bytes = (each for each in (call.size_bytes, read_bytes_max) if each is not None)
                with suppress(NoObject):
                    return objects.get(name, call.offset, min(limits_bytes, default=None))
                return None
            case "has":
                return b"" if objects.has(name) else None
            case "list":
                return msgspec.json.encode(objects.sizes(name))
            case "create":
                if not objects.has(name):
                    with suppress(AlreadyExists):
                        objects.add(name, data, spare=name.startswith(DATA))
                        return b""
                return b"" if objects.get(name) == data else None
            case "replace":
                if not (data and objects.has(name) and objects.get(name, len(data) - 1, 1)):
                    raise Refused(f"{name} can only be replaced by a smaller object")
                objects.replace(name, data)
            case "delete":
                objects.delete(call.names)
        return b""

    async def _receive(self, bytes_max: int) -> bytes:
        frames = FRAMES._replace(body_bytes_max=bytes_max)
        frame = await frames.receive(lambda: asyncio.wait_for(self.stream.read(), SILENCE_S), self.buffer)
        if frame is None:
            raise EOFError
        return frame.body

    async def _send(self, data: bytes) -> None:
        for start in range(0, len(data), FRAME_BYTES_MAX):
            await asyncio.wait_for(self.stream.write(data[start : start + FRAME_BYTES_MAX]), SILENCE_S)


async def offer_of(agent: AgentComponents, target: TargetRecord) -> Offer | None:
    """This site's offer of one of its own targets."""
    offer = await OFFERS.get(agent, target.name) if agent.sites.federated else None
    is_own = offer and (offer.site, offer.fingerprint) == (agent.sites.name, fingerprint(target))
    return offer if is_own else None


def _not_offered(name: str, peer: str) -> Refused:
    hint = f"in the site that has it: luc backup target add {name} ADDRESS --for-sites SITES"
    return Refused(f"the target {name} is not offered to {peer}", hint=hint)
