"""The image store of the simulated fleet: images with versions, their writers, and replicas on record."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy

import msgspec

from lucos.actors.disks import BEHIND, ImageTask, StoredImage, Verb
from lucos.actors.simulated import Simulation
from lucos.actors.simulated.registry import SimulatedRegistryStore
from lucos.common.errors import AlreadyExists, Refused, UnknownObject, Unreachable
from lucos.hypervisors.simulated.host import Disk, Domain, Host
from lucos.model.vm.volume import (
    EMPTY_SEAL_VERSION,
    SEAL_SUFFIX,
    TRASH_SUFFIX,
    is_later,
    may_move,
    published_names,
    seal_image,
    seal_of,
    sealed,
)

IN_POOL = "+pool"
"""The `Disk.image` of a version that is only the base of a clone."""


class Instant(msgspec.Struct, frozen=True):
    """A version holds the disk as it was from `since_s` to `until_s`, while its VM was not running."""

    since_s: float
    until_s: float


class Version(msgspec.Struct):
    """One version of an image. Checkpoints have an `instant`.

    A `passing` version is transient: its number was never reported, so the next version reuses it.
    `changed_s` is the time of the last version that changed the data.
    A seal is `overtaken` once its volume's image has newer data.
    A version is deleted with its `seal`. The number of a `placeholder` stands for that seal's data.
    """

    number: int
    data: Disk
    changed_s: float
    instant: Instant | None = None
    passing: bool = False
    overtaken: bool = False
    seal: str = ""
    placeholder: bool = False
    parent: Version | None = None  # of a published image


class Image(msgspec.Struct):
    """An image. If its latest version is `forgotten`, that is dropped when the next one is added."""

    latest: Version
    versions: dict[int, Version]
    forgotten: bool = False

    def forget(self, number: int) -> None:
        if number == self.latest.number:
            self.forgotten = True
        else:
            self.versions.pop(number, None)


class Writer(msgspec.Struct, frozen=True):
    """The most recently attached disk of a volume.

    It is `open` until all its writes are in the image. `promoted` names the host whose replica became this
    disk.
    """

    disk: str
    open: bool
    promoted: str = ""


class Replica(msgspec.Struct, eq=False):
    """The replica of a disk on `host`. While in sync (`in_sync`), it shares `data` with the disk.

    An out-of-sync replica is not `consistent` during its resync, unless it is `asynchronous`.
    It is `overtaken` once the store has newer data.
    """

    host: Host
    data: Disk
    in_sync: bool = True
    consistent: bool = True
    asynchronous: bool = False
    overtaken: bool = False
    seals: dict[str, Version] = {}

    def is_usable(self, *, behind: bool) -> bool:
        return not self.overtaken and (self.in_sync or (behind and self.consistent))


class Store:
    """The simulated image store. It answers the hosts that reach its `registry` and are not `away`.

    `memories` are keyed by `NAME@NUMBER`. `published` has the names of user-visible images. `changes` counts
    the changes of the store and of the hosts' disks. `pinned` names removed hosts whose disks' base versions
    are retained.
    """

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.images: dict[str, Image] = {}
        self.writers: dict[str, Writer] = {}
        self.replicas: dict[str, Replica] = {}
        self.promoted: Callable[[str, Replica, str], None] = lambda _volume, _replica, _disk: None
        self.memories: dict[str, Domain] = {}
        self.published: set[str] = set()
        self.pinned: set[str] = set()
        self.away: set[str] = set()
        self.registry = SimulatedRegistryStore()
        self.full = False
        self.changes = 0

    def answers(self, host: Host) -> bool:
        return host.name not in self.away and self.registry.answers(host.name)

    def ask_registry(self, host: Host, requests: int) -> float:
        """Count sequential requests of the host's disk service. Returns the seconds that voters take."""
        if not self.answers(host):
            return 0.0
        self.registry.requests += requests
        if not (requests and (quorum := self.registry.quorum)):
            return 0.0
        election_s = max(quorum.elected_s - self._simulation.now_s, 0.0)
        return election_s + requests * self.registry.round_trip_s(host.name)

    def require(self, host: Host) -> None:
        if not self.answers(host):
            raise Unreachable(f"the image store does not answer {host.name}")

    def connects(self, a: Host, b: Host) -> bool:
        return a.up and b.up and self._simulation.network.connects(a.name, b.name)

    # --- Versions -------------------------------------------------------------------------------------

    def find(self, reference: str) -> Version | None:
        """The version `NAME@NUMBER`, or the latest of `NAME`."""
        if seal := seal_of(reference):
            return None if self.awaits(seal) else self.find(seal_image(seal))
        name, _, number = reference.partition("@")
        if (image := self.images.get(name)) is None:
            return None
        if not number:
            return image.latest
        version = image.versions.get(int(number) if number.isdigit() else 0)
        return self.find(sealed(name, version.seal)) if version and version.placeholder else version

    def awaits(self, seal: str) -> bool:
        """Whether the seal's image exists, and is empty."""
        image = self.find(seal_image(seal))
        return image is not None and image.number == EMPTY_SEAL_VERSION

    def get(self, reference: str) -> Version:
        name, _, number = reference.partition("@")
        if name not in self.images or (version := self.find(reference)) is None:
            raise UnknownObject(f"image {name} has no version {number}" if number else f"no image {name}")
        return version

    def writer(self, name: str) -> str:
        return self.writers[name].disk if name in self.writers else ""

    def is_open(self, name: str) -> bool:
        return name in self.writers and self.writers[name].open

    def add(self, name: str, data: Disk, instant: Instant | None = None, *, passing: bool = False) -> Version:
        """Add a version, and create the image if needed."""
        before = self.find(name)
        number = before.number + (not before.passing) if before else 1
        changed_s = before.changed_s if before and before.data.same(data) else self._simulation.now_s
        version = Version(number, copy(data), changed_s, instant, passing)
        image = self.images.setdefault(name, Image(version, {}))
        if image.forgotten:
            del image.versions[image.latest.number]
            image.forgotten = False
        image.latest = image.versions[number] = version
        self.changes += 1
        return version

    def commit(self, name: str, data: Disk, *, passing: bool = False) -> Version:
        """Like `add`, but the latest version will do if it has this data."""
        latest = self.find(name)
        if latest is None or latest.placeholder or latest.data != data:
            return self.add(name, data, passing=passing)
        latest.passing &= passing
        return latest

    def forget(self, references: tuple[str, ...]) -> None:
        for reference in references:
            self.memories.pop(reference, None)
            name, _, number = reference.partition("@")
            if number.isdigit() and name in self.images:
                self.images[name].forget(int(number))
        self.changes += 1

    def _number(self, name: str, seal: str) -> int:
        if (image := self.images.get(name)) is None or seal_image(seal) not in self.images:
            return 0
        version = next((it for it in image.versions.values() if it.placeholder and it.seal == seal), None)
        version = version or self.add(name, image.latest.data)
        version.seal, version.placeholder = seal, True
        return version.number

    def _forget_numbers(self, seal: str) -> None:
        for name, image in self.images.items():
            for version in [it for it in image.versions.values() if it.seal == seal]:
                if version is image.latest and version.placeholder:
                    image.forget(self.add(name, version.data).number)
                image.forget(version.number)

    def remove(self, name: str) -> None:
        self.images.pop(name, None)
        self._take_memories(name)
        self.published.discard(name)
        self.changes += 1

    def forget_host(self, node: str) -> None:
        """Drop the replicas on a host that was permanently removed."""
        self.pinned.add(node)
        self.drop_replicas(node)

    def drop_replicas(self, node: str) -> None:
        self.replicas = {name: each for name, each in self.replicas.items() if each.host.name != node}

    def look_up(self, name: str) -> StoredImage:
        latest = self.find(name)
        number, age_s = (latest.number, self._simulation.now_s - latest.changed_s) if latest else (0, 0.0)
        replica = self.replicas.get(name)
        in_sync = replica.host.name if replica and replica.in_sync else ""
        empty = latest is not None and latest.data.image == IN_POOL
        return StoredImage(number, age_s, self.writer(name), self.is_open(name), in_sync, empty)

    # --- Tasks ----------------------------------------------------------------------------------------

    def change(self, host: Host, task: ImageTask) -> tuple[int, tuple[str, ...]]:
        """Carry out a task for `host`. Returns the `version` and the `images` of its answer."""
        self.require(host)
        if task.verb is Verb.UNPIN:
            self.pinned.discard(task.source)
            return 0, tuple(sorted(self.pinned))
        if task.verb is Verb.PROBE:
            replica = self.replicas.get(task.image) if self.writer(task.image) == task.fence else None
            if replica and task.unless:
                has_seal = task.unless in replica.seals and not replica.in_sync
                return 0, (replica.host.name,) if has_seal and self.connects(host, replica.host) else ()
            if replica and replica.overtaken and task.source == BEHIND and self.connects(host, replica.host):
                del self.replicas[task.image]
                return self.get(task.image).number, ()
            usable = replica and replica.is_usable(behind=task.source == BEHIND)
            found = replica and usable and self.connects(host, replica.host)
            return 0, (replica.host.name,) if replica and found else ()
        self.changes += 1
        made: tuple[str, ...] = ()
        match task.verb:
            case Verb.COPY:
                self._copy(host, task)
            case Verb.REMOVE if not task.image.endswith((TRASH_SUFFIX, SEAL_SUFFIX)):
                raise Refused(f"{task.image} is not the image of a volume that is in the trash")
            case Verb.REMOVE:
                self._forget_writer(task.image)
                self.remove(task.image)
                if task.image.endswith(SEAL_SUFFIX):
                    self._forget_numbers(task.image.removesuffix(SEAL_SUFFIX))
            case Verb.NUMBER:
                return self._number(task.image, task.source), ()
            case Verb.SEAL:
                if task.image not in self.images:
                    self.add(task.image, Disk(""))
            case Verb.MOVE:
                self._move(task)
            case Verb.SNAPSHOT:
                self._check_closed(task.image)
                now_s = self._simulation.now_s
                if latest := self.find(task.image):
                    self.add(task.image, latest.data, Instant(now_s, now_s))
            case Verb.PUBLISH:
                made = self._publish(task.source)
            case Verb.PROMOTE if self.is_open(task.image):
                made = self._promote(host, task)
            case _:
                self._fenced(host, task)
        if (latest := self.find(task.image)) is None:
            return 0, made
        latest.passing = False
        return latest.number, made

    def _fenced(self, host: Host, task: ImageTask) -> None:
        name = task.source if task.verb is Verb.RENAME and task.image.endswith(TRASH_SUFFIX) else task.image
        if is_later(self.writer(name), task.fence):
            return
        if task.verb is Verb.FORGET:
            if name not in self.images:
                self._forget_writer(name)
            return
        if task.verb is Verb.REVERT:
            # Simulated base images exist without being stored.
            is_new = name not in self.images or self.writer(name) == task.fence  # a task may be repeated
            is_base = is_new and task.source.partition("@")[0] not in self.images
            is_base = is_base and not {".", "+"} & {*task.source}
            self.commit(name, Disk(task.source) if is_base else self.get(task.source).data)
        elif task.verb is Verb.RENAME:
            if name == task.source and task.image in self.images and self.writer(name) == task.fence:
                return  # it was done, and the name may be another image's by now
            if name != task.source:
                self._forget_writer(task.source)
            elif not task.held:
                self._commit_replica(host, task.source, behind=True)
            self._rename(task.source, task.image)
        elif not self._commit_replica(host, name) and self.is_open(name):
            raise Refused(f"{name} has no replica in sync that answers")
        self.replicas.pop(name, None)
        self.writers[name] = Writer(task.fence, open=False)

    def _forget_writer(self, name: str) -> None:
        self.writers.pop(name, None)
        self.replicas.pop(name, None)

    def _move(self, task: ImageTask) -> None:
        old, new, writer = task.source, task.image, self.writer(task.source)
        if is_later(self.writer(new), task.fence) or not may_move(writer, task.fence, task.unless):
            return
        self._rename(old, new)
        if writer not in ("", task.fence):
            self.writers[new], self.writers[old] = self.writers[old], Writer(task.fence, open=False)
        if old in self.replicas:
            self.replicas[new] = self.replicas.pop(old)

    def _promote(self, host: Host, task: ImageTask) -> tuple[str, ...]:
        name, writer = task.image, self.writers[task.image]
        if writer.disk == task.fence or is_later(writer.disk, task.fence):
            return (writer.promoted,) if writer.disk == task.fence else ()
        replica = self.replicas.get(name)
        behind = task.source == BEHIND
        if not (replica and (replica.is_usable(behind=behind) or (behind and replica.seals))):
            raise Refused(f"{name} has no replica in sync")
        if not self.connects(host, replica.host):
            raise Refused(f"{replica.host.name} has the replica of {name}, and does not answer")
        del self.replicas[name]
        self.writers[name] = Writer(task.fence, open=True, promoted=replica.host.name)
        self.promoted(name, replica, task.fence)
        return (replica.host.name,)

    def _commit_replica(self, host: Host, name: str, *, behind: bool = False) -> bool:
        replica = self.replicas.get(name)
        if replica is None or not (replica.is_usable(behind=behind) and self.connects(host, replica.host)):
            return False
        self.commit(name, replica.data, passing=True)
        return True

    def _copy(self, host: Host, task: ImageTask) -> None:
        if task.image in self.images:
            return
        if not task.held:
            self._commit_replica(host, task.source.partition("@")[0], behind="@" not in task.source)
        source, unless = self.find(task.source), self.find(task.unless)
        if source and not (task.unless and source.data.same(unless.data if unless else Disk(task.unless))):
            self.add(task.image, source.data)

    def _rename(self, source: str, name: str) -> None:
        if source not in self.images:
            return
        if name in self.images and name.endswith(
            TRASH_SUFFIX
        ):  # luc cluster recover has lost an earlier task
            self._publish(name)
        elif name in self.images:
            raise AlreadyExists(f"image {name} exists")
        self.images[name] = self.images.pop(source)
        self.memories |= {name + suffix: memory for suffix, memory in self._take_memories(source).items()}

    def _take_memories(self, name: str) -> dict[str, Domain]:
        references = [each for each in self.memories if each.startswith(f"{name}@")]
        return {each.removeprefix(name): self.memories.pop(each) for each in references}

    def _publish(self, source: str) -> tuple[str, ...]:
        volume = source.partition("@")[0]
        self._check_closed(volume)
        if (version := self.find(source)) is None:
            return ()
        names = published_names(volume)
        name = next(it for it in names if it not in self.images or self.images[it].latest.parent is version)
        if name not in self.images:
            self.add(name, version.data).parent = version
        self.published.add(name)
        return (name,)

    def _check_closed(self, name: str) -> None:
        if self.is_open(name):
            raise Refused(f"a host has newer writes to {name} than the store", hint="try again in a moment")
