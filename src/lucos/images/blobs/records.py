"""What hosts have to agree on: names, versions, pins, and who does what with them.

Records are published at one home. The stores get copies, which are read while the home has trouble.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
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
    keys_in,
    objects_in,
)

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

    def read(
        self,
        key: str,
        offset: int,
        size_bytes: int | None,
        parse: Callable[[bytes], Result],
        *,
        anywhere: bool = False,
    ) -> Result:
        """What `parse` makes of a record, or a part of it: that at home or, when that has trouble, a copy.

        `parse` raises `ValueError` for data that is damaged. What the home does not have is only asked of
        others when it has to be `anywhere`: they may not have heard that it was deleted.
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
                hint = "luc image verify lists all that is"
                failure = StoreFailed(f"{key} of {provider.store.name} is damaged: {error}", hint=hint)
        raise failure or missing or NoObject(key)

    def has(self, keys: Iterable[str]) -> set[str]:
        """Those of these records that are there; when the home has trouble, as far as its copies go."""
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

    def _listed(self, prefix: str, read: Callable[[ChunkStore, str], Result]) -> Result:
        failure = None
        for provider in self.everywhere:
            try:
                return read(provider.store, prefix)
            except StoreFailed as error:
                failure = failure or error
        raise failure or NoObject(prefix)

    def create(self, key: str, data: Data) -> bool:
        """Publish a record; False when the key is taken."""
        if not self.home.create(key, data):
            return False
        self._copy(key, data)
        return True

    def put(self, key: str, data: Data) -> None:
        """Write a record that may be replaced."""
        self.home.put([(key, data)])
        self._copy(key, data)

    def delete(self, keys: Iterable[str]) -> None:
        """Delete records, at home at least; `repair` takes care of copies that could not be reached."""
        gone = [*keys]
        self.home.delete(gone)
        self._tell(lambda store: store.delete(gone))

    def _copy(self, key: str, data: Data) -> None:
        """Copy a record to all others. Where that fails, `repair` does it later."""
        if self.copied:
            self._tell(lambda store: store.put([(key, data)]))

    def _tell(self, news: Callable[[ChunkStore], None]) -> None:
        """Have others do what was done at home. With a home apart nobody waits for those that are silent."""
        others = [provider for provider in self._others if not (self.apart and provider.silent)]
        self._providers.each(others, lambda provider: provider.write(news))

    @property
    def copied(self) -> bool:
        """Whether others have copies."""
        return self.apart or self._providers.settings.replicas > 1

    @contextmanager
    def surely(self) -> Iterator[None]:
        """What is found out within is so, and not only was so when it was copied. Else raises `StoreAway`."""
        home = self.home
        before = home.failures if isinstance(home, Standby) else 0
        yield
        if isinstance(home, Standby) and home.failures != before:
            raise StoreAway(f"store {home.name} did not answer")

    def lacks(self, root: bytes) -> bool:
        """Whether something of versions with this tree can be had nowhere, as the home is away."""
        home = self.home
        alone = len(self.everywhere) == 1
        return isinstance(home, Standby) and home.away and alone and not home.whole(root)
