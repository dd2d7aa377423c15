"""A random history of image commands, collections and lost hosts, on three real disk services in one process.

It stands in for the agents, and orders what they would. Simulated histories check these orders, and this
checks what the store makes of them.
"""

from __future__ import annotations

import os
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NoReturn

import msgspec
import pytest

from lucos.actors.boot import boot_id
from lucos.actors.disks import ImageTask, Verb
from lucos.cluster import etcd
from lucos.cluster.disk_service import GUESTS
from lucos.cluster.join import host_detection, leave, setup, systemd
from lucos.common.errors import LucError, Refused
from lucos.control.config import AgentConfig, Identity
from lucos.disks.guest.attachment import Attach
from lucos.disks.mirrors.pins import renew_pins
from lucos.disks.store.upkeep import release
from lucos.images.blobs import Blobs, BlobSettings, intents
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import clear_dead, collect
from lucos.images.stores import StoreFailed
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import TRASH_SUFFIX, Token
from lucos.simulator.invariants.cluster import InvariantViolated
from lucos.storage.library import Library
from support.images.disk_hosts import Host, hurry
from support.images.memory_store import HookedStore, MemoryStore
from support.images.mirrors import read

COMMANDS = 40
CHUNK, CHUNKS = 4096, 4
DATA = "data" + OF_DISK
VOLUMES = ("shop.db", "shop.web", DATA)
MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
STAYS = ("collections/", "holders/")
"""What an empty store has: the number of its last collection, and the names of hosts."""


class Disk(msgspec.Struct):
    """A disk on `host`, which has flushed `data`. The store has `saved`, if the volume has an image."""

    name: str
    volume: str
    origin: str
    host: Host
    replicated: bool
    data: bytes
    saved: bytes | None


class StoreHistory:
    """`promised` is what each `NAME` or `NAME@NUMBER` must read as.

    `live` and `end` raise `InvariantViolated`.
    """

    def __init__(self, seed: int, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.seed, self.random, self._numbers = seed, Random(f"{seed}/store"), count(1)
        self.lines: list[str] = []
        self.counts: Counter[str] = Counter()
        self.promised: dict[str, bytes] = {}
        self.images: list[str] = []  # those of users
        self.origins: dict[str, str] = {}  # by volume
        self.running: dict[str, Disk] = {}
        self.trash: dict[str, str] = {}  # image -> its volume
        self.out: Host | None = None  # it was removed, or has left
        self.stranded: list[Disk] = []  # the disks that it has
        self._freed = False  # whether a disk service would collect by itself
        # As after `luc cluster create`, names and versions may be apart from the chunks.
        self._stores = [MemoryStore(name) for name in self.random.choice(("a", "rabc"))]
        self._folder = folder
        hurry(patch)
        self.hosts = [Host(folder / n, self._open(n), GUESTS) for n in ("h1", "h2", "h3")]
        self._introduce()

    def close(self) -> None:
        for host in self.hosts:
            host.stop()
            host.blobs.close()

    def _open(self, node: str, home: MemoryStore | None = None) -> Blobs:
        home, chunks = home or self._stores[0], self._stores[1:]
        blobs = Blobs(chunks, BlobSettings(replicas=2), home, node) if chunks else Blobs([home], node=node)
        blobs.freed = partial(setattr, self, "_freed", True)
        return blobs

    def _config(self, node: str) -> AgentConfig:
        folder = self._folder / node
        return AgentConfig(Identity(node, "192.0.2.1", state_dir=str(folder), socket=str(folder / "agent")))

    def _introduce(self) -> None:
        for host in self.members:
            host.peers.know(other.peer for other in self.members if other is not host)

    @property
    def members(self) -> list[Host]:
        return [host for host in self.hosts if host is not self.out]

    def some_host(self) -> Host:
        return self.random.choice(self.members)

    def note(self, command: str, *words: object) -> None:
        self.counts[command] += 1
        self.lines.append(" ".join(map(str, (command, *words))))

    def fail(self, text: str) -> NoReturn:
        replay = f"pytest tests/invariants/test_store_histories.py --history-seed {self.seed} -s"
        raise InvariantViolated("\n".join((f"invariant broken: {text}", *self.lines, f"replay: {replay}")))

    def live(self) -> None:
        for _ in range(COMMANDS):
            choices = self._choices()
            self._do(self.random.choices([*choices], [*choices.values()])[0])

    def _choices(self) -> dict[Callable[[], None], float]:
        runs, stopped = bool(self.running), self.origins.keys() - self.running.keys()
        weights = {
            self.import_image: 1 if self.images else 20,
            self.run: 8 * bool(self.images and len(self.origins) < len(VOLUMES)),
            self.save: 10 * runs,
            self.checkpoint: 5 * runs,
            self.stop: 2 * runs,
            self.start: 8 * bool(stopped),
            self.forget: 3 * bool(self._versions()),
            self.restore: 4 * bool(self._versions()),
            self.remove: 1.5 * bool(self.origins),
            self.undo: 2 * bool({*self.trash.values()} - self.origins.keys()),
            self.expire: 2 * bool(self.trash),
            self.clone: 1 * bool(self.promised),
            self.remove_image: 6 * bool(self.promised or runs),
            self.collect: 6,
            self.fail_to_collect: 1,
            self.remove_host: 2 * (runs and not self.out),
            self.leave_by_force: 1 * (runs and not self.out),
            self.join: 1.5 * bool(self.out),
            self.give_up_host: 1 * bool(self.out),
        }
        return {command: weight for command, weight in weights.items() if weight}

    def _do(self, command: Callable[[], None]) -> None:
        try:
            for disk in self.running.values():
                if self.random.random() < 0.5:
                    self._write(disk)
            command()
        except (LucError, OSError) as error:
            self.fail(f"{self.lines[-1]} has failed: {error}")
        with closing(self._open("reader")) as blobs:  # it has nothing cached
            for reference, data in self.promised.items():
                try:
                    found = blobs.snapshot(Catalogue(blobs).resolve(reference).version).read(0, len(data))
                except LucError as error:
                    self.fail(f"{reference} is lost: {error}")
                if found != data:
                    self.fail(f"{reference} has other data")

    # --- What agents order ----------------------------------------------------------------------------

    def _token(self) -> str:
        return Token(f"{self.seed:012x}", next(self._numbers)).name(0)

    def _change(self, verb: Verb, image: str = "", source: str = "") -> tuple[int, tuple[str, ...]]:
        return self.some_host().tasks.change(ImageTask(verb, image, source, self._token()))

    def _new_aside(self, volume: str) -> str:
        image = f"{next(self._numbers):012x}{TRASH_SUFFIX}"
        self.trash[image] = volume
        return image

    def _chunk(self) -> bytes:
        return next(self._numbers).to_bytes(4) * (CHUNK // 4)

    def _write(self, disk: Disk) -> None:
        at, chunk = self.random.randrange(CHUNKS) * CHUNK, self._chunk()
        disk.host.served(disk.name).write(at, memoryview(chunk))
        disk.host.served(disk.name).flush()
        disk.data = disk.data[:at] + chunk + disk.data[at + CHUNK :]

    def _attach(
        self, volume: str, data: bytes, *, replicate: bool, again: bool = True, force: bool = False
    ) -> None:
        host, name, origin = self.some_host(), self._token(), self.origins[volume]
        host.disks.attach(Attach(name, origin, volume, again=again, force=force, replicated=replicate))
        host.durability.replicate(name, volume, origin, replicate)
        if replicate:
            host.replica(name)
        self.promised.pop(volume, None)
        stored = again or replicate or volume == DATA
        self.running[volume] = Disk(name, volume, origin, host, replicate, data, data if stored else None)
        # Not always: what a host has read, it no longer needs of the store.
        if self.random.random() < 0.3 and read(host.disks.mirror(name)) != data:
            self.fail(f"{volume} has started with other data")

    def _store(self, disk: Disk, image: str) -> None:
        disk.host.disks.end(disk.name, disk.volume, disk.origin)
        disk.host.store(disk.name, image)
        disk.host.disks.drop(disk.name)
        self.promised[image] = disk.data

    def _stop(self, volume: str) -> None:
        if disk := self.running.pop(volume, None):
            self._store(disk, volume)

    def _versions(self) -> list[str]:
        return [each for each in self.promised if "@" in each and each.partition("@")[0] in VOLUMES]

    def _take_promises(self, image: str) -> dict[str, bytes]:
        """Those of an image, by what follows its name."""
        mine = [each for each in self.promised if each.partition("@")[0] == image]
        return {each.removeprefix(image): self.promised.pop(each) for each in mine}

    def _rename(self, source: str, image: str) -> None:
        self._change(Verb.RENAME, image, source)
        self.promised |= {image + at: data for at, data in self._take_promises(source).items()}

    # --- Commands on VMs and disks --------------------------------------------------------------------

    def run(self) -> None:
        volume = self.random.choice([name for name in VOLUMES if name not in self.origins])
        image, replicate = self.random.choice(self.images), self.random.random() < 0.4
        self.note("run", volume, "from", image, "replicated" * replicate)
        self.origins[volume] = DATA if volume == DATA else image
        if volume == DATA:
            self.some_host().disks.images.make(DATA, 0, image)
        self._attach(volume, self.promised[image], replicate=replicate, again=False)

    def save(self) -> None:
        disk = self.random.choice([*self.running.values()])
        self.note("save", disk.volume)
        disk.host.durability.save(disk.name, disk.volume, disk.origin)
        disk.saved = disk.data

    def checkpoint(self) -> None:
        disk = self.random.choice([*self.running.values()])
        self.note("checkpoint", disk.volume)
        disk.host.disks.prepare(disk.name, disk.volume, disk.origin)
        disk.host.disks.mark(disk.name)
        self.promised[f"{disk.volume}@{disk.host.disks.kept(disk.name)}"] = disk.saved = disk.data

    def stop(self) -> None:
        volume = self.random.choice([*self.running])
        self.note("stop", volume)
        self._stop(volume)

    def start(self) -> None:
        volume = self.random.choice([name for name in self.origins if name not in self.running])
        replicate = self.random.random() < 0.4
        self.note("start", volume, "replicated" * replicate)
        self._attach(volume, self.promised[volume], replicate=replicate)

    def forget(self) -> None:
        version = self.random.choice(self._versions())
        self.note("forget", version)
        self.some_host().disks.images.forget([version])
        del self.promised[version]

    def restore(self) -> None:
        """What the image held until then stays as a version of it, unless that was deleted."""
        version = self.random.choice(self._versions())
        volume, images = version.partition("@")[0], self.some_host().disks.images
        disk = self.running.pop(volume, None)
        self.note("disk revert" if volume == DATA and not disk else "restore", version)
        latest = Catalogue(self.some_host().blobs).resolve(volume).version
        before = latest.number
        held = disk.saved if disk else self.promised[volume]
        assert held
        if disk:
            disk.host.disks.end(disk.name, volume, disk.origin)
        if volume == DATA and not disk:
            images.revert(version)
            before += 1  # a snapshot
        else:
            copy = self._new_aside(volume)
            self._change(Verb.COPY, copy, volume)
            self.promised[copy] = disk.data if disk and disk.replicated else held
            self._change(Verb.REVERT, volume, version)
            if disk:
                self._store(disk, copy)
        self.promised[volume] = self.promised[version]
        if f"forgotten/{latest.blob}/{before}" not in self._keys():
            self.promised[f"{volume}@{before}"] = held

    def remove(self) -> None:
        volume, keep = self.random.choice([*self.origins]), self.random.random() < 0.4
        self.note("rm --keep-disks" if keep else "rm", volume)
        if keep:
            self._stop(volume)
            (kept,) = self._change(Verb.PUBLISH, source=volume)[1]
            self.images.append(kept)
            self.promised[kept] = self.promised[volume]
        image = self._new_aside(volume)
        if disk := self.running.pop(volume, None):
            disk.host.disks.end(disk.name, volume, disk.origin)
        self._rename(volume, image)
        if disk:
            self._store(disk, image)
        del self.origins[volume]

    def undo(self) -> None:
        image = self.random.choice(
            [each for each, volume in self.trash.items() if volume not in self.origins]
        )
        volume = self.trash.pop(image)
        self.note("undo", volume, "from", image)
        self._rename(image, volume)
        self.origins[volume] = DATA if volume == DATA else self.random.choice([*self.images, "removed"])

    def expire(self) -> None:
        image = self.random.choice([*self.trash])
        self.note("expire", image)
        self._change(Verb.REMOVE, image)
        self._take_promises(image)
        volume = self.trash.pop(image)
        if volume not in (*self.origins, *self.trash.values(), *(disk.volume for disk in self.stranded)):
            self._change(Verb.FORGET, volume)

    # --- Commands on images ---------------------------------------------------------------------------

    def _library(self, host: Host | None = None) -> Library:
        return Library(self._folder / "library", (host or self.some_host()).blobs)

    def import_image(self) -> None:
        name, blobs = f"base{next(self._numbers)}", self.some_host().blobs
        self.note("image import", name)
        chunks = [self._chunk() for _ in range(CHUNKS)]
        with blobs.protecting():
            Catalogue(blobs).add(
                name, blobs.create(CHUNKS * CHUNK, chunk_bytes=CHUNK, chunks=enumerate(chunks))
            )
        self.images.append(name)
        self.promised[name] = b"".join(chunks)

    def clone(self) -> None:
        source, name = self.random.choice([*self.promised]), f"clone{next(self._numbers)}"
        self.note("image clone", source, name)
        self._library().clone(source, name)
        self.images.append(name)
        self.promised[name] = self.promised[source]

    def remove_image(self, reference: str = "") -> None:
        """Whatever it answers: only a user's own image may go, or the one version that is named."""
        reference = reference or self.random.choice([*self.promised, *self.running, *self.images])
        self.note("image rm", reference)
        if reference in self.images:
            self.counts["image rm of a base in use"] += reference in self.origins.values()
            self._library().remove(reference)
            self.images.remove(reference)
            self._take_promises(reference)
        elif "@" in reference:
            with suppress(Refused):
                self._library().drop(reference)
                if reference in self._versions():
                    del self.promised[reference]
        else:
            with suppress(LucError):
                self._library().remove(reference)

    @contextmanager
    def _process_on(self, host: Host) -> Iterator[None]:
        """Other hosts cannot tell whether it lives."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(intents, "_space", lambda: f"{boot_id()} {host.name}")
            yield

    def _keys(self) -> set[str]:
        return {key for store in self._stores for key in [*store.objects]}

    def collect(self) -> None:
        host, before = self.some_host(), self._keys()
        self.note("image gc", "on", host.name)
        with self._process_on(host):
            done = self._library(host).collect()
        if not self._freed and (freed := [key for key in before - self._keys() if key.startswith("chunks/")]):
            self.fail(f"no collection would have started by itself, and {len(freed)} chunks were unused")
        self._freed = self._freed and bool(done.waiting_for)

    def fail_to_collect(self) -> None:
        """The store becomes unreachable at some call. The disk service cleans up when it returns."""
        host, calls = self.some_host(), self.random.randrange(60)
        self.note("image gc fails", "on", host.name, f"after {calls} calls")

        def away(call: int, _changes: bool) -> float:
            if call >= calls:
                raise StoreFailed("the store is away")
            return 1.0

        with (
            self._process_on(host),
            closing(self._open(host.name, HookedStore(self._stores[0], away))) as blobs,
        ):
            with suppress(StoreFailed):
                collect(blobs)
            clear_dead(host.blobs)

    # --- Commands on hosts ----------------------------------------------------------------------------

    def remove_host(self) -> None:
        host = self.random.choice([*self.running.values()]).host
        self._take_out(host, "node remove", lambda _: None)

    def leave_by_force(self) -> None:
        """Its VMs were killed, and the store has not got their disks."""
        host = self.random.choice([*self.running.values()]).host
        for disk in (each for each in self.running.values() if each.host is host):
            host.disks.end(disk.name, disk.volume, disk.origin)
        self._take_out(host, "leave --force", self._leave)

    def _leave(self, host: Host) -> None:
        """What the command does to the host's files."""
        directory = self._folder / "etc"
        directory.mkdir(exist_ok=True)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(setup, "member_config", lambda _: self._config(host.name))
            patch.setattr(setup, "authority_of", lambda _: b"this LUC")
            for module, name in (
                *((leave, "_depart"), (leave, "write_names"), (etcd, "end")),
                *((host_detection, "check_root"), (systemd, "systemd_runs")),
            ):
                patch.setattr(module, name, lambda *_: None)
            leave.leave(directory, lambda _: None, force=True, images=self.random.random() < 0.5)

    def _take_out(self, host: Host, command: str, then: Callable[[Host], None]) -> None:
        """Its VMs start elsewhere: with all that they flushed if they are replicated, else from the store."""
        self.note(command, host.name)
        host.stop()
        then(host)
        self.out = host
        self._introduce()
        release(self.some_host().blobs, host.name)
        self.stranded = [
            self.running.pop(name) for name, disk in [*self.running.items()] if disk.host is host
        ]
        for disk in self.running.values():
            if disk.replicated:  # its replica may have been there
                disk.host.replica(disk.name)
                self._write(disk)
                disk.host.durability.save(disk.name, disk.volume, disk.origin)
                disk.saved = disk.data
        for disk in self.stranded:
            self.note("start elsewhere", disk.volume, "replicated" * disk.replicated)
            if data := disk.data if disk.replicated else disk.saved:
                self._attach(disk.volume, data, replicate=disk.replicated, force=not disk.replicated)
            else:
                self._rename(disk.volume, f"{next(self._numbers):012x}{TRASH_SUFFIX}")
                del self.origins[disk.volume]

    def join(self) -> None:
        """The host returns, and its disks go to the trash."""
        assert self.out
        host, self.out = self.out, None
        self.note("join", "with the disks of", host.name)
        host.start()
        self._introduce()
        renew_pins(host.blobs, [host.disks_dir])
        while self.stranded:
            disk = self.stranded.pop()
            self._store(disk, self._new_aside(disk.volume))
        self._change(Verb.UNPIN, source=host.name)

    def give_up_host(self) -> None:
        """The host's exclusive data expires, and an empty host replaces it."""
        assert self.out
        host = self.out
        self.note("give up", host.name)
        self._change(Verb.UNPIN, source=host.name)
        for volume in {disk.volume for disk in self.stranded} - {*self.origins, *self.trash.values()}:
            self._change(Verb.FORGET, volume)
        self.out, self.stranded = None, []
        shutil.rmtree(host.folder)
        host.folder.mkdir()
        host.start()
        self._introduce()

    def end(self) -> None:
        """Delete everything, collect, and see that nothing is left."""
        if self.out:
            self._do(self.random.choice((self.join, self.give_up_host)))
        while self.origins:
            self._do(self.remove)
        while self.trash:
            self._do(self.expire)
        while self.images:
            self._do(partial(self.remove_image, self.images[0]))
        for host in self.hosts:
            host.sweep()
        self._do(self.collect)
        left = sorted(key for key in self._keys() if not key.startswith(STAYS))
        left += [f"{host.name}: {path.name}" for host in self.hosts for path in host.disks_dir.glob("*-*")]
        left += [
            f"{host.name}: {path.name}" for host in self.hosts for path in host.folder.glob("replicas/*")
        ]
        if left:
            self.fail(f"after everything was deleted, there is still: {', '.join(left)}")


def lived(seed: int) -> StoreHistory:
    with (
        pytest.MonkeyPatch.context() as patch,
        TemporaryDirectory(dir=MEMORY) as folder,
        closing(StoreHistory(seed, Path(folder), patch)) as history,
    ):
        history.live()
        history.end()
    return history
