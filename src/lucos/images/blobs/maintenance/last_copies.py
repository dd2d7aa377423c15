"""Protects the chunks of which a host's cache of fetched data may have the last copy."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.chunks import CHUNK_BYTES_MAX, CODECS, ChunkRef, pack
from lucos.images.blobs.fetched import Fetched, plain
from lucos.images.blobs.maintenance.reachability import Traversal
from lucos.images.blobs.providers import Provider, Providers
from lucos.images.stores.base import NoObject, StoreFailed
from lucos.images.stores.remote import ChunkVerifier

ASKED_MAX = 256


def confirmed(providers: Providers, keys: Iterable[str]) -> set[str]:
    """The keys of the cache whose chunks the image store has intact, with any codec."""
    left = {*keys}
    found: set[str] = set()
    for codec in CODECS.values():
        cached = {ChunkRef(ChunkRef.of(key).hash, codec).key: key for key in left - found}
        found.update(cached[key] for key in cached.keys() - _unconfirmed(providers, cached))
    return found


def live_chunks(blobs: Blobs, *, skip_broken: bool = False) -> Iterator[list[ChunkRef]]:
    """The chunks that images and disks refer to, leaf by leaf. Raises `StoreFailed`."""
    for entries in Traversal(blobs, skip_broken=skip_broken).walk():
        yield [*map(ChunkRef.unpack, entries)]


def refill(blobs: Blobs, fetched: Fetched) -> Iterator[int]:
    """Store the live chunks that only the cache has. Yields the bytes of each step. Raises `LucError`."""
    buffer = memoryview(bytearray(CHUNK_BYTES_MAX))
    for refs in live_chunks(blobs, skip_broken=True):
        cached = fetched.store.has(plain(ref.hash).key for ref in refs)
        lost = _unconfirmed(blobs.providers, (ref.key for ref in refs if plain(ref.hash).key in cached))
        for ref in map(ChunkRef.of, lost):
            with suppress(NoObject):
                codec, data = pack(buffer[: fetched.read(ref, buffer)], ref.codec)
                if codec == ref.codec:
                    blobs.providers.store([(ref, data)])
                    yield len(data)
        yield 0


def _unconfirmed(providers: Providers, keys: Iterable[str]) -> set[str]:
    left = {*keys}
    for provider in sorted(providers.all, key=lambda each: each.site != providers.settings.site):
        asked = [] if provider.silent or provider.leaves else [*left]
        with suppress(StoreFailed):
            for at in range(0, len(asked), ASKED_MAX):
                left -= _intact(provider, asked[at : at + ASKED_MAX])
    return left


def _intact(provider: Provider, keys: list[str]) -> set[str]:
    if provider.store.waits and not isinstance(provider.store, ChunkVerifier):
        return provider.write(lambda store: store.has(keys))  # S3 verifies its own objects
    return provider.intact(keys)
