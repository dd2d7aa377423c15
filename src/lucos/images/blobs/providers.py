"""Where chunks are kept: one or more stores.

A provider that fails, answers late or has other data than it should is routed around. Chunks have `replicas`
copies, on providers that the placement policy chooses.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf
from typing import Literal, TypeVar

import msgspec

from lucos.common.errors import InputError
from lucos.images.blobs.chunks import ChunkRef, digest, unpack
from lucos.images.blobs.integrity import intact
from lucos.images.blobs.standby import Standby
from lucos.images.stores.base import FREE_SPACE, ChunkStore, Data, NoObject, StoreAway, StoreFailed, StoreFull
from lucos.images.stores.media_errors import media_error
from lucos.images.stores.outages import TransferThreads, retried

log = logging.getLogger("lucos.images")

SLOW_S = 0.25
"""A provider that takes longer for a chunk, or to say what it has, is asked last."""
AVOIDED_S = 10.0
"""Initial time for which a bad provider is asked last. It doubles while the provider stays bad."""
AVOIDED_MAX_S = 320.0
FREE_SPACE_CACHED_S = 10.0
"""How long a provider's free space is cached for the least-used policy."""
BATCH_S = 2.0
PROVIDERS_USUAL = 5
TRASH = "trash/"
"""Key prefix of objects that garbage collection has moved but not yet deleted."""
RESERVE = "reserve"
RESERVE_BYTES = 4 * 1024 * 1024
PREFIXES = ("", TRASH, "")
"""Where to look for an object, in this order: it may come back from the trash between two looks."""

Result = TypeVar("Result")


class BlobSettings(msgspec.Struct, frozen=True):
    """How blobs are kept.

    Each chunk gets `replicas` copies; a write fails with fewer than `quorum` (0: the majority of `replicas`).
    `near` names providers on this host or site: they are read first, and the policy `locality` writes there
    first. `threads` read and write chunks at once.

    `sites` says where providers are, by their names, and `site` where this host is. The copies of a chunk
    are on two sites if a provider of another one takes it. Within a site, `locality` writes last to the
    providers that are `low` on space.
    """

    replicas: int = 1
    quorum: int = 0
    placement: Literal["round-robin", "least-used", "locality"] = "round-robin"
    near: tuple[str, ...] = ()
    threads: int = 8
    sites: dict[str, str] = {}
    site: str = ""
    low: frozenset[str] = frozenset()


def mark(name: str) -> int:
    """The byte that stands for a provider in trees. It follows from the name, so there is no table."""
    return 1 + digest(name.encode())[0] % 255


class Pace:
    """Sizes the batches of an upload by time, so that it reports and can be cancelled on a slow link too."""

    def __init__(self, chunks_max: int) -> None:
        self._chunks_max = max(1, chunks_max)
        self._chunks_min = self.chunks = min(self._chunks_max, max(2, chunks_max // 16))

    def note(self, sent_chunks: int, took_s: float) -> None:
        fitting = int(sent_chunks * BATCH_S / max(took_s, 1e-6))
        self.chunks = min(max(fitting, self._chunks_min), 2 * self.chunks, self._chunks_max)


class Provider:
    """A store, and whether it is worth asking first."""

    def __init__(self, store: ChunkStore, *, near: bool, alone: bool, site: str = "") -> None:
        self.store = store
        self.site = site
        self.leaves = False
        """Whether the provider is leaving: it is still read, but its copies do not count."""
        self.full = False
        """Whether the provider refused the last chunks for lack of space."""
        self._alone = alone
        self.mark = mark(store.name)
        self.near = near
        self._available: tuple[float, float] = (0.0, float("-inf"))
        self._avoided_s = 0.0
        self._until_s = 0.0
        self._silent_until_s = 0.0

    @property
    def silent(self) -> bool:
        """Whether the provider was recently unreachable. Another attempt may block for seconds."""
        return time.monotonic() < self._silent_until_s

    def good(self) -> bool:
        """Whether the provider is healthy. After its back-off, one caller gets True and so probes it."""
        if not self._avoided_s:
            return True
        now_s = time.monotonic()
        if now_s < self._until_s:
            return False
        self._until_s = now_s + self._avoided_s
        return True

    def call(self, work: Callable[[ChunkStore], Result]) -> Result:
        """Run a normally quick request, and back off from the provider if it fails or is slow."""
        began_s = time.monotonic()
        try:
            result = self.write(work)
        except StoreFailed as error:
            self._avoid(error.message)
            raise
        took_s = time.monotonic() - began_s
        if took_s > SLOW_S:
            self._avoid(f"took {took_s:.2f} s")
        elif self._avoided_s:
            self._avoided_s = 0.0
        return result

    def write(self, work: Callable[[ChunkStore], Result]) -> Result:
        """Run a request without timing it, as a write's duration mostly reflects concurrency."""
        try:
            result = work(self.store)
        except StoreAway:
            self._silent_until_s = time.monotonic() + AVOIDED_S
            raise
        self._silent_until_s = 0.0
        return result

    def intact(self, keys: Iterable[str]) -> set[str]:
        """The chunks among `keys` of which it has a verified copy."""
        there = self.call(lambda store: store.has(keys))
        return self.write(lambda store: intact(store, there))

    def report_damage(self, key: str) -> None:
        """Have its host verify a chunk that a read failed on, and mark it for repair."""
        with suppress(StoreFailed):
            intact(self.store, [key])

    def put_chunks(self, chunks: Sequence[tuple[str, Data]], *, small: bool) -> None:
        """See `Providers.store`."""
        try:
            # Ask first, so that no data crosses a slow link only to be refused.
            free_bytes = self.write(lambda store: store.free_bytes()) if self.full else None
            if free_bytes is not None and free_bytes < sum(len(data) for _, data in chunks):
                raise StoreFull(f"store {self.store.name} is full", hint=FREE_SPACE)
            self.write(lambda store: store.put(chunks))
            self.full = False
        except StoreFull:
            self.full = True
            # `create` may use the reserve.
            if not (small and self.write(lambda store: all(store.create(*chunk) for chunk in chunks))):
                raise

    def free_bytes(self) -> float:
        """The provider's cached free space; infinite for a store without a limit."""
        available, asked_s = self._available
        if time.monotonic() - asked_s > FREE_SPACE_CACHED_S:
            try:
                free = self.store.free_bytes()
                available = float("inf") if free is None else free
            except StoreFailed:
                available = 0
            self._available = available, time.monotonic()
        return available

    def _avoid(self, why: str) -> None:
        now_s = time.monotonic()
        under_way = self._avoided_s and now_s < self._until_s - self._avoided_s / 2
        if self._alone or under_way:
            return
        self._avoided_s = min(max(AVOIDED_S, 2 * self._avoided_s), AVOIDED_MAX_S)
        self._until_s = now_s + self._avoided_s
        log.warning("provider %s is avoided for %.0f s: %s", self.store.name, self._avoided_s, why)


class Providers:
    """Reads and writes over all providers."""

    def __init__(self, stores: Sequence[ChunkStore], settings: BlobSettings) -> None:
        self._turn = count()
        # Threads are made when they are needed.
        most = settings.threads * max(len(stores), PROVIDERS_USUAL)
        self._threads = TransferThreads(most, thread_name_prefix="providers")
        self._stores: list[ChunkStore] = []
        self.use(stores, settings)

    def use(self, stores: Sequence[ChunkStore], settings: BlobSettings, leaving: Container[str] = ()) -> None:
        """Switch to these stores; `leaving` names those about to be removed.

        If a store of the same name is in use already, it is kept and the new one is closed.
        """
        quorum = settings.quorum or settings.replicas // 2 + 1
        if not 1 <= quorum <= settings.replicas <= len(stores):
            raise InputError(
                f"{settings.replicas} replicas with a quorum of {quorum} on {len(stores)} providers",
                hint="1 <= quorum <= replicas <= providers is needed",
            )
        providers = []
        used = {store.name: store for store in self._stores}
        for store in stores:
            known = used.get(store.name, store)
            if known is not store:
                store.close()
            elif store not in self._stores:
                self._stores.append(store)
            site = settings.sites.get(store.name, "")
            provider = Provider(known, near=store.name in settings.near, alone=len(stores) == 1, site=site)
            provider.leaves = store.name in leaving
            providers.append(provider)
        self.settings, self.quorum, self.all = settings, quorum, providers
        self.in_use = (
            [it.store for it in providers],
            settings,
            {it.store.name for it in providers if it.leaves},
        )
        """The arguments of the last `use`, as one value."""
        waits = any(store.waits for store in stores)
        self.readers = settings.threads if waits else min(settings.threads, os.cpu_count() or 1)
        """How many chunks are best read at once."""

    def named(self, name: str) -> ChunkStore:
        """A store that is or was in use."""
        return next(store for store in self._stores if store.name == name)

    def close(self) -> None:
        self._threads.shutdown()
        for store in self._stores:
            store.close()

    def keep_reserve(self) -> None:
        """Reserve space at providers that can fill up, so that garbage collection can start even then."""

        def keep(provider: Provider) -> None:
            if provider.store.free_bytes() is not None and not provider.store.has([RESERVE]):
                provider.store.put([(RESERVE, bytes(RESERVE_BYTES))])

        self.each([provider for provider in self.all if not provider.silent], keep)

    def release_reserve(self) -> None:
        self.each(self.all, lambda provider: provider.store.delete([RESERVE]))

    def each(
        self, providers: Iterable[Provider], work: Callable[[Provider], Result]
    ) -> dict[Provider, Result | StoreFailed]:
        """Run `work` on several providers in parallel. `StoreFailed` is returned as a result."""

        def one(provider: Provider) -> Result | StoreFailed:
            try:
                return work(provider)
            except StoreFailed as error:
                return error

        asked = list(providers)
        results = map(one, asked) if len(asked) < 2 else self._threads.map(one, asked)
        return dict(zip(asked, results, strict=True))

    def free_bytes(self, copies: int) -> int | None:
        """Capacity of the reachable stores for data with `copies` copies each. None if unlimited."""
        asked = [provider for provider in self.all if not (provider.silent or provider.leaves)]
        answers = self.each(asked, lambda provider: provider.write(lambda store: store.free_bytes())).values()
        free = sorted(inf if each is None else each for each in answers if not isinstance(each, StoreFailed))
        copies = min(copies, len(free))
        # A store has one copy at most, so what the largest have beyond the others is of no use.
        total = min((sum(free[: len(free) - n]) / (copies - n) for n in range(copies)), default=inf)
        return None if total == inf else int(total)

    def count_copies(self, keys: Sequence[str]) -> dict[str, int]:
        """For each chunk, how many of the stores that stay have just read it and found it intact."""
        asked = [provider for provider in self.all if not (provider.silent or provider.leaves)]
        answers = self.each(asked, lambda provider: provider.write(lambda store: intact(store, keys)))
        found = [there for there in answers.values() if isinstance(there, set)]
        return {key: sum(key in there for there in found) for key in keys}

    @retried
    def store(
        self, chunks: Sequence[tuple[ChunkRef, Data]], *, small: bool = False, pace: Pace | None = None
    ) -> list[ChunkRef]:
        """Store the compressed chunks that are not present yet. The returned refs name their providers.

        A `small` write may use the space reserved for guests: a VM needs such writes to start or to grow.
        """
        data = {ref.key: packed for ref, packed in chunks}
        order = self._placement()
        holders: dict[str, list[Provider]] = {key: [] for key in data}
        failures: dict[Provider, StoreFailed] = {}
        good = [provider for provider in order if provider.good()]
        order = good + [provider for provider in order if provider not in good]
        asked = order[: max(len(good), self.settings.replicas)]
        answers = self.each(asked, lambda provider: provider.intact(data))
        for provider, there in answers.items():
            if isinstance(there, StoreFailed):
                failures[provider] = there
            else:
                for key in there:
                    holders[key].append(provider)
        # Each round gives chunks that lack copies to the next providers that did not fail.
        while batches := self._batches(holders, [provider for provider in order if provider not in failures]):
            began_s = time.monotonic()
            for provider, failure in self.each(batches, partial(_put, batches, data, small)).items():
                if isinstance(failure, StoreFailed):
                    failures[provider] = failure
                    continue
                for key in batches[provider]:
                    holders[key].append(provider)
            if pace:
                pace.note(max(map(len, batches.values())), time.monotonic() - began_s)
        fewest = min(map(len, holders.values()), default=self.quorum)
        if fewest < self.quorum:
            first = next(iter(failures.values()))
            if len(self.all) == 1:
                raise first
            text = "; ".join(failure.message for failure in failures.values())
            kinds = [type(failure) for failure in failures.values()]
            kind = StoreFull if StoreFull in kinds else StoreFailed
            if fewest + kinds.count(StoreAway) >= self.quorum:
                kind = StoreAway
            raise kind(f"{fewest} of {self.quorum} copies could be made: {text}", hint=first.hint)
        return [
            ref._replace(providers=bytes([p.mark for p in holders[ref.key][:3]]).ljust(3, b"\0"))
            for ref, _ in chunks
        ]

    def read_into(self, ref: ChunkRef, buffer: memoryview) -> int:
        """The plain bytes of a chunk, checked against its hash; how many there are."""
        return self._anywhere(ref, lambda store, prefix: read_checked(store, ref, buffer, prefix))

    def read_part(
        self, ref: ChunkRef, offset: int, size_bytes: int | None, parse: Callable[[bytes], Result]
    ) -> Result:
        """Read a range of a chunk's stored bytes through `parse`, which raises `ValueError` for damage."""

        def read(store: ChunkStore, prefix: str) -> Result:
            data = store.get(prefix + ref.key, offset, size_bytes)
            try:
                return parse(data)
            except ValueError as error:
                raise WrongData(str(error)) from None

        return self._anywhere(ref, read)

    def _anywhere(self, ref: ChunkRef, read: Callable[[ChunkStore, str], Result]) -> Result:
        """Call `read(store, key_prefix)` on one provider after another, until one has the chunk."""
        order = self.all
        if len(order) > 1:
            order = sorted(
                order, key=lambda p: (not p.good(), p.mark not in ref.providers, self._distance(p))
            )
        failures = []
        kind = StoreFailed
        for prefix in PREFIXES:
            for provider in order:
                try:
                    return provider.call(lambda store: read(store, prefix))  # noqa: B023
                except NoObject:
                    pass
                except WrongData as error:
                    log.warning("chunk %s of %s: %s", ref.hash.hex(), provider.store.name, error)
                    failures.append(f"{provider.store.name} has other data ({error})")
                    provider.report_damage(ref.key)
                except StoreFailed as error:
                    if media_error(error):
                        provider.report_damage(ref.key)
                    failures.append(error.message)
                    if isinstance(error, StoreAway):
                        order = [other for other in order if other is not provider]
                        kind = StoreAway  # it may have a good copy
        why = "; ".join(dict.fromkeys(failures))
        if not why:
            raise StoreFailed(f"chunk {ref.hash.hex()} cannot be had: no provider has it")
        chunk = "a chunk" if kind is StoreAway else f"chunk {ref.hash.hex()}"
        raise kind(f"{chunk} cannot be had: {why}")

    def note(self, key: str, data: Data) -> None:
        """Write optional data to all providers. Raises `StoreFailed` only if all fail."""
        put = [(key, data)]
        done = self.each(self.all, lambda p: p.write(lambda store: store.put(put))).values()
        failures = [failure for failure in done if failure]
        if len(failures) == len(self.all):
            raise failures[0]

    def noted(self, key: str) -> bytes:
        """Read data written by `note`, possibly stale. Raises `NoObject` and `StoreFailed`."""
        failure = None
        for provider in sorted(self.all, key=lambda provider: not provider.good()):
            try:
                return provider.call(lambda store: store.get(key))
            except NoObject:
                continue
            except StoreFailed as error:
                failure = error
        raise failure or NoObject(key)

    def here(self, ref: ChunkRef) -> bool:
        """Whether this host has a copy of a chunk, so that no other need be asked."""
        store = self.all[0].store
        return isinstance(store, Standby) and store.here(ref.key)

    def _placement(self) -> list[Provider]:
        """The providers that are not leaving, in order of preference for the next chunks."""
        staying = [provider for provider in self.all if not provider.leaves]
        first = next(self._turn) % len(staying)
        turned = staying[first:] + staying[:first]
        if self.settings.placement == "least-used":
            return sorted(turned, key=lambda provider: -provider.free_bytes())
        if self.settings.placement == "locality":
            site, low = self.settings.site, self.settings.low
            return sorted(
                turned, key=lambda p: (not p.near and p.site != site, p.store.name in low, not p.near)
            )
        return turned

    def _distance(self, provider: Provider) -> tuple[bool, bool]:
        return not provider.near, provider.site != self.settings.site

    def to_add(self, holders: Sequence[Provider], order: Sequence[Provider]) -> list[Provider]:
        """Which of the providers in `order` should get a chunk of which the `holders` have copies."""
        others = [provider for provider in order if provider not in holders]
        chosen = others[: max(0, self.settings.replicas - len(holders))]
        sites = {provider.site for provider in (*holders, *chosen)}
        if len(sites) == 1 and self.settings.replicas > 1:
            for provider in others:
                if provider.site not in sites and not provider.silent:
                    return [*chosen[:-1], provider]
        return chosen

    def _batches(
        self, holders: dict[str, list[Provider]], order: list[Provider]
    ) -> dict[Provider, list[str]]:
        """Which chunks each provider should get, so that all have enough copies if that can be."""
        batches: dict[Provider, list[str]] = {}
        for key, have in holders.items():
            for provider in self.to_add(have, order):
                batches.setdefault(provider, []).append(key)
        return batches


def _put(batches: dict[Provider, list[str]], data: dict[str, Data], small: bool, provider: Provider) -> None:
    provider.put_chunks([(key, data[key]) for key in batches[provider]], small=small)


class WrongData(Exception):
    """What a provider has under a chunk's key is not that chunk."""


def read_checked(store: ChunkStore, ref: ChunkRef, buffer: memoryview, prefix: str = "") -> int:
    """Read a chunk from one store; how many plain bytes it has. Raises `NoObject` and `WrongData`."""
    key = prefix + ref.key
    if ref.codec:
        packed = store.get(key)
        vouched = store.vouches(key, packed)
        try:
            plain = unpack(packed, ref.codec, len(buffer))
        except ValueError as error:
            raise WrongData(str(error)) from None
        size_bytes = len(plain)
        buffer[:size_bytes] = plain
    else:
        size_bytes = store.read_into(key, buffer)
        vouched = store.vouches(key, buffer[:size_bytes])
    if not vouched and digest(buffer[:size_bytes]) != ref.hash:
        raise WrongData("another hash")
    return size_bytes
