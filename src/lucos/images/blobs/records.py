"""The image store's metadata records: names, versions, pins and their users.

One store, the *home*, is authoritative. The other stores get copies, which are read while the home fails.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from lucos.images.blobs.providers import Provider, Providers
from lucos.images.blobs.standby import Standby
from lucos.images.stores.base import (
    ChunkStore,
    Data,
    Entry,
    NoObject,
    StoreAway,
    StoreFailed,
    Transaction,
    keys_in,
    objects_in,
    objects_of,
    transact,
)
from lucos.images.stores.outages import attempt, retried, ride_out

log = logging.getLogger("lucos.images")

Result = TypeVar("Result")


class Records:
    """The records of the stores in `providers`: at the first of them, or at a `home` of their own.

    Such a `home` takes small records only. Then any of the stores may be lost.
    """

    def __init__(self, providers: Providers, home: ChunkStore | None = None) -> None:
        self._providers = providers
        self.apart = home is not None
        self._at = Provider(home, near=False, alone=True) if home else providers.all[0]
        self.home = self._at.store

    @property
    def everywhere(self) -> list[Provider]:
        """The home, then all others that have copies."""
        return [self._at, *self._others]

    @property
    def _others(self) -> list[Provider]:
        return self._providers.all if self.apart else self._providers.all[1:]

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        """A record, or a part of it."""
        return self.read(key, offset, size_bytes, lambda data: data)

    @retried
    def read(
        self,
        key: str,
        offset: int,
        size_bytes: int | None,
        parse: Callable[[bytes], Result],
        *,
        anywhere: bool = False,
    ) -> Result:
        """Read a record, or a range of it, through `parse`. Falls back to a copy if the home fails.

        `parse` raises `ValueError` for damaged data. A record that the home lacks is looked up elsewhere only
        with `anywhere`, as copies may have missed its deletion.
        """
        home, others = self._at, self._others
        missing = None
        failure = None
        for provider in [home, *others] if not others or home.good() else [*others, home]:
            try:
                return parse(provider.call(lambda store: store.get(key, offset, size_bytes)))
            except NoObject as error:
                missing = error
                if provider is home and not anywhere:
                    break
            except StoreFailed as error:
                failure = failure or error
            except ValueError as error:
                log.warning("%s of %s is damaged: %s", key, provider.store.name, error)
                hint = "luc image verify lists all damage"
                failure = StoreFailed(f"{key} of {provider.store.name} is damaged: {error}", hint=hint)
        raise failure or missing or NoObject(key)

    @retried
    def has(self, keys: Collection[str]) -> set[str]:
        """The `keys` that exist. Falls back to the copies if the home fails."""
        asked = list(keys)
        try:
            return self._at.call(lambda store: store.has(asked))
        except StoreFailed:
            answers = self._providers.each(self._others, lambda provider: provider.store.has(asked)).values()
            found = [there for there in answers if isinstance(there, set)]
            if not found:
                raise
            return set().union(*found)

    def keys(self, prefix: str) -> list[str]:
        """The keys under a prefix; see `list`."""
        return self._listed(prefix, keys_in)

    def objects(self, prefix: str) -> dict[str, bytes]:
        """The records under a prefix, by their keys; see `list`."""
        return self._listed(prefix, objects_in)

    def list(self, prefix: str) -> list[Entry]:
        """The records under a prefix; when the home has trouble, those of the first copy that answers."""
        return self._listed(prefix, lambda store, under: [*store.list(under)])

    @retried
    def _listed(self, prefix: str, read: Callable[[ChunkStore, str], Result]) -> Result:
        failure = None
        for provider in self.everywhere:
            try:
                return read(provider.store, prefix)
            except StoreFailed as error:
                failure = failure or error
        raise failure or NoObject(prefix)

    @retried
    def create(self, key: str, data: Data) -> bool:
        """Publish a record; False when the key is taken."""
        # An earlier attempt may have created it, and lost the answer.
        if not (
            self.home.create(key, data) or (attempt() > 1 and objects_of(self.home, [key]) == {key: data})
        ):
            return False
        self._copy(key, data)
        return True

    def transact(self, change: Transaction) -> bool:
        """See `stores.base.transact`. The records that end must have no copies."""
        if done := transact(self.home, change):
            self._tell(lambda store: store.put(change.new.items()))
        return done

    @retried
    def put(self, key: str, data: Data) -> None:
        """Write a record that may be replaced."""
        self.home.put([(key, data)])
        self._copy(key, data)

    def delete(self, keys: Iterable[str]) -> None:
        """Delete records, at home at least; `repair` takes care of copies that could not be reached."""
        gone = [*keys]
        ride_out(lambda: self.home.delete(gone))
        self._tell(lambda store: store.delete(gone))

    def _copy(self, key: str, data: Data) -> None:
        """Copy a record to all others. Where that fails, `repair` does it later."""
        if self.copied:
            self._tell(lambda store: store.put([(key, data)]))

    def _tell(self, news: Callable[[ChunkStore], None]) -> None:
        """Repeat a change on the other stores. With a separate home, unreachable stores are skipped."""
        others = [provider for provider in self._others if not (self.apart and provider.silent)]
        self._providers.each(others, lambda provider: provider.write(news))

    @property
    def copied(self) -> bool:
        """Whether records are copied to the other stores."""
        return self.apart or self._providers.settings.replicas > 1

    @contextmanager
    def surely(self) -> Iterator[None]:
        """Raise `StoreAway` if a read within this context may have come from a stale local copy."""
        home = self.home
        before = home.failures if isinstance(home, Standby) else 0
        yield
        if isinstance(home, Standby) and home.failures != before:
            raise StoreAway(f"store {home.name} did not answer")

    def lacks(self, root: bytes) -> bool:
        """Whether data of the tree `root` is unavailable, because the only store is unreachable."""
        home = self.home
        alone = len(self.everywhere) == 1
        return isinstance(home, Standby) and home.away and alone and not home.whole(root)
