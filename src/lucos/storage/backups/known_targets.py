"""The keys and credentials of targets, in a file of this host. The image store has none of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from threading import Lock

import msgspec

from lucos.common.atomic_files import write_durably
from lucos.images.stores.base import StoreUnusable
from lucos.model.ready import ready
from lucos.storage.repository.keys import Keys
from lucos.storage.repository.target import Target, site_in

INDEXES = "backup-indexes"


class Place(msgspec.Struct, frozen=True):
    """A target without its secrets. `check` tells its key from others."""

    address: str
    check: str

    @classmethod
    def of(cls, target: Target) -> Place:
        return cls(target.address, Keys(target.key).check)

    def opened_by(self, targets: Iterable[Target]) -> list[Target]:
        """Those of `targets`, and of the sites' repositories in them, that have this place's key."""
        found = [*targets]
        if site := site_in(self.address):
            found = [*(each.of_site(site) for each in found), *found]
        return [each for each in found if Keys(each.key).check == self.check]


@ready
class _Known(msgspec.Struct, frozen=True):
    place: Place
    target: Target


class KnownTargets:
    """The backup targets known to this host. Any process may read them, but only one writes."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = Lock()
        self.indexes = path.with_name(INDEXES)
        """The folder for this host's indexes of targets."""

    def all(self) -> list[Target]:
        """Folders first, as they tend to be nearer than S3."""
        return sorted((each.target for each in self._read()), key=lambda each: each.address)

    def find(self, place: Place) -> Target:
        """The target for `place`, with current credentials. A target that has moved is found by its key."""
        found = place.opened_by(each.target for each in self._read())
        if not found:
            hint = f"if luc backup target ls lacks it: luc backup target add NAME {place.address} --key"
            raise StoreUnusable(f"this host does not have the key of the target {place.address}", hint=hint)
        return next((each for each in found if each.address == place.address), found[0])

    def add(self, targets: Iterable[Target]) -> None:
        new = {each.address: _Known(Place.of(each), each) for each in targets}
        with self._lock:
            known = self._read()
            if not all(each in known for each in new.values()):
                places = [each.place for each in new.values()]
                self._write([*new.values(), *(each for each in known if each.place not in places)])

    def keep_only(self, targets: Sequence[Target], needed: Callable[[], Iterable[Place]]) -> None:
        """Keep only `targets`, plus those whose key alone opens a `needed` place."""
        self.add(targets)
        if all(each.target in targets for each in self._read()):
            return
        orphans = {place for place in needed() if not place.opened_by(targets)}
        with self._lock:
            known = self._read()
            spared = [it for it in known if any(place.opened_by([it.target]) for place in orphans)]
            if (kept := [it for it in known if it.target in targets or it in spared]) != known:
                self._write(kept)

    def _read(self) -> list[_Known]:
        try:
            return [msgspec.json.decode(line, type=_Known) for line in self._path.read_bytes().splitlines()]
        except (FileNotFoundError, msgspec.MsgspecError):  # the agent tells them again
            return []

    def _write(self, known: Iterable[_Known]) -> None:
        write_durably(self._path, b"".join(msgspec.json.encode(each) + b"\n" for each in known))
