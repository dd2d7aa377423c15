"""A random history on real disk services, stores and a backup target, and a model of their data.

The history sends the requests that agents would send. docs/reference/invariants.md lists the invariants.
"""

from __future__ import annotations

import os
import shutil
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from random import Random

from lucos.actors.disks import Attachment, ImageTask, LocalDisk, Verb
from lucos.common.errors import LucError
from lucos.disks.guest.folders import DiskFolder
from lucos.disks.guest.generations import Generations
from lucos.disks.mirrors import Mirror
from lucos.disks.pools.layout import REPLICAS
from lucos.hypervisors.disk_client import Disks
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.peer import Peer
from lucos.images.salvage import DiskExport
from lucos.lab.processes import wait_until
from lucos.model import VmSpec
from lucos.model.vm.pools import DEFAULT_POOL
from lucos.model.vm.volume import TRASH_SUFFIX, Token, memory_volume, seal_image, sealed
from lucos.storage import protocol
from lucos.storage.library import Library
from lucos.storage.repository import Repository, Target, new_key
from lucos.storage.repository.pages import sound
from support.images.mirrors import QUIET, read
from support.storage.cluster import BAD_SECTOR, DRIVE_BYTES, KIB, PORT, Cluster, Drive, Host, damage
from support.storage.forks import in_process

STEPS, HOSTS_MAX, VOLUMES_MAX = 20, 4, 3
BLOCK, CHUNK, CHUNKS = 4 * KIB, 64 * KIB, 8
HEADROOM_BYTES, BURST_BYTES, RECORDS_BYTES = 640 * KIB, 256 * KIB, 256 * KIB
"""If a drive has that headroom before background work, a guest can write such a burst after it.

The difference is for the store's records and index, which may use the reserve for guests.
A new host copies all records. What they take beyond `RECORDS_BYTES` shortens the burst.
"""
MINUTE_S = 60.0


@dataclass
class Guest:
    host: Host
    disk: str
    replicated: bool
    pool: str = DEFAULT_POOL


@dataclass
class Backup:
    """`promised`: it was made or found intact after a scrub, and the target has had no damage since."""

    label: str
    id: str
    data: bytes
    promised: bool


class StorageHistory:
    """`data` has the content of each image, volume and checkpoint. `run` raises if an invariant breaks."""

    first_hosts: tuple[int, ...] = (1, 2, 3, 3)
    replicated_share, pools = 0.7, False

    def __init__(self, seed: int, folder: Path) -> None:
        self.random, self._numbers, self._host_numbers = Random(f"{seed}/storage"), count(1), count(1)
        self._renames = Random(f"{seed}/renames")
        self.steps: list[str] = []
        self.counts: Counter[str] = Counter()
        self.cluster = Cluster(folder)
        self.hosts = self.cluster.hosts
        self.target = Target(str(self.cluster.nas.folder / "backups"), new_key())
        self.data: dict[str, bytes] = {}
        self.guests: dict[str, Guest] = {}
        self.backups: list[Backup] = []
        self.safe: list[str] = []
        self.dead: list[Host] = []  # lost, and still members
        self.rotten: set[Host] = set()  # damaged since their last scrub
        self.target_rotten = self.store_was_hit = False

    def run(self) -> None:
        in_process(lambda: Repository.create(self.target))
        for _ in range(self.random.choice(self.first_hosts)):
            self._add_host()
        self.wait()
        # Each history leaves out some kinds of step, so that the others meet more often.
        optional = (self.fill, self.lose_host, self.leave, self.damage_store, self.damage_target, self.stop)
        left_out = self.random.sample(optional, 2)
        for _ in range(STEPS):
            weights = {step: weight for step, weight in self._weights().items() if step not in left_out}
            self.random.choices([*weights], [*weights.values()])[0]()
            self._check()
            if self._renames.random() < 0.1:
                self.rename()
        self.save_memory()
        self._recover()
        self.reimage()

    def _weights(self) -> dict[Callable[[], None], float]:
        runs, several = bool(self.guests), len(self.hosts) > 1
        may_add = len(self.volumes) < VOLUMES_MAX
        return {
            self.create: may_add * (1 if self.volumes else 15 if self.backups else 200),
            self.write: 6 * runs,
            self.commit: 2 * runs,
            self.stop: 3 * runs,
            self.start: 4 * (len(self.volumes) > len(self.guests)),
            self.back_up: 6 * bool(self.volumes),
            self.restore: 4 * may_add * bool(self.backups),
            self.collect: 1,
            self.wait: 4,
            self.join: HOSTS_MAX * 2 - len(self.hosts) * 2,
            self.leave: 4 * several,
            self.lose_host: 3 * several,
            self.remove_dead: 3 * bool(self.dead),
            self.crash: 1,
            self.fill: 4,
            self.free: 2 * any(drive.filled for drive in self._drives()),
            self.damage_store: 3 * bool(self.data),
            self.scrub_stores: 8 * bool(self.rotten),
            self.damage_target: 4 * bool(self.backups),
            self.scrub_target: 15 * self.target_rotten,
        }

    @property
    def volumes(self) -> list[str]:
        return [name for name in self.data if name.startswith("ve.") and "@" not in name]

    def _drives(self) -> list[Drive]:
        return [self.cluster.nas, *(drive for host in self.hosts for drive in host.drives)]

    def _some_host(self) -> Host:
        return self.random.choice(self.hosts)

    def _token(self) -> str:
        return Token("0" * 12, next(self._numbers)).name(0)

    def _note(self, kind: str, *words: object) -> None:
        self.counts[kind] += 1
        self.steps.append(" ".join(map(str, (kind, *words))).strip())
        print(self.steps[-1], flush=True)

    @contextmanager
    def _refusable(self, kind: str, *words: object) -> Iterator[None]:
        """The product may refuse this step. The invariants hold either way."""
        self._note(kind, *words)
        try:
            yield
        except LucError as error:
            if "internal error" in error.message:
                raise
            self._note(f"{kind} refused", f"({error.message})")

    # --- Invariants -----------------------------------------------------------------------------------

    def _check(self) -> None:
        self.cluster.tick()
        self.safe = self._verdicts()
        self.cluster.tick()
        # The product cannot know of damage before a scrub. Until then, that damage is the one failure.
        removable = [host for host in self.hosts if self.rotten <= {host}] if self.safe else []

        def check() -> None:
            for host in removable:
                lost = self._unreadable(self.safe, host)
                assert not lost, f"called safe, but lost without {host}: {lost}"
            lost = self._unreadable([name for name in self.data if not (removable and name in self.safe)])
            assert not lost, f"data was lost: {lost}"

        self.cluster.in_copy(check)
        self.counts["verdicts: safe, read without a host"] += len(self.safe) * bool(removable)
        self.counts["verdicts: degraded"] += len(self.data) - len(self.safe)
        self.counts["verdicts: hosts removed"] += len(removable)

    def _verdicts(self) -> list[str]:
        """What the product calls safe."""
        store = self.hosts[0].ask(protocol.StoreHealth(fresh=True))

        def is_safe(name: str) -> bool:
            if name in self.guests:
                disk = self._listed(name)
                return disk.replicated and not disk.at_risk
            return not (store.problem if "@" in name else store.risk(name))

        return [*filter(is_safe, self.data)]

    def _listed(self, volume: str) -> LocalDisk:
        guest = self.guests[volume]
        return next(each for each in guest.host.ask(protocol.ListDisks())[0] if each.disk == guest.disk)

    def _unreadable(self, names: Iterable[str], without: Host | None = None) -> dict[str, str]:
        """Within `in_copy`: read these from the drives of all other hosts. Returns the errors."""
        if not names or self.hosts == [without]:
            return dict.fromkeys(names, "no host is left")
        errors = {}
        with closing(self.cluster.open_store(without)) as blobs:
            for name in names:
                try:
                    assert self._read(blobs, name, without) == self.data[name], f"{name} has wrong data"
                except (LucError, OSError) as error:
                    errors[name] = str(error.__cause__ or error)
        return errors

    def _read(self, blobs: Blobs, name: str, without: Host | None) -> bytes:
        if name not in self.guests:
            return _read_image(blobs, name)
        with closing(self._open(blobs, name, without)) as mirror:
            return read(mirror)

    def _open(self, blobs: Blobs, name: str, without: Host | None) -> Mirror:
        guest = self.guests[name]
        folder = DiskFolder(guest.host.settings.folder, guest.disk)
        if guest.host is without:
            records = Generations(blobs)
            node = records.replica(name)
            replica = next((each.replica for each in records.journals(name) if each.node == node), "none")
            folder = DiskFolder(self.cluster.root / node / "state" / REPLICAS, replica)
        # A read fills the disk's cache, which must not help the read without the next host.
        return Mirror.open(shutil.copytree(folder.path, self.cluster.root / self._token()), blobs, QUIET)

    @contextmanager
    def _background(self, joined: Host | None = None) -> Iterator[None]:
        roomy = [host for host in self.hosts if host.drive.free_bytes >= HEADROOM_BYTES]
        before_bytes = joined.records_bytes if joined else 0
        yield
        self.cluster.tick()
        for host in (host for host in roomy if host in self.hosts and host.drive.filled):
            self.counts["guest writes on a tight drive after background work"] += 1
            excess_bytes = max(host.records_bytes - before_bytes - RECORDS_BYTES, 0) if host is joined else 0
            failed = host.write_and_discard(host.name, max(BURST_BYTES - excess_bytes, BLOCK))
            assert not failed, f"background work made a write fail on {host}: {os.strerror(failed)}"

    def _check_backup(self, backup: Backup) -> None:
        def content() -> bytes:
            with Repository.open(self.target) as repository:
                chunks = repository.pages.chunks(disk := repository.backup(backup.id).disks["disk"])
                stored = {index: sound(data) for index, _, data in repository.pages.fetch(chunks, disk)}
                return b"".join(stored.get(index, bytes(CHUNK)) for index in range(disk.size_bytes // CHUNK))

        self.counts["backups read back"] += 1
        try:
            assert in_process(content) == backup.data, f"{backup.label} has wrong data"
        except LucError as error:
            raise AssertionError(f"{backup.label} does not restore: {error}") from None

    def _check_salvage(self, name: str, index: int) -> None:
        """On a copy: a read marks the damage, which later steps must find by themselves."""

        def salvage() -> tuple[bytes, list[tuple[int, int]]] | None:
            with closing(self.cluster.open_store(None)) as blobs, suppress(LucError):
                disk = DiskExport(blobs.snapshot(Catalogue(blobs).resolve(name).version), salvage=True)
                data = bytearray(disk.size_bytes)
                for offset, size_bytes in disk.extents():
                    disk.read_into(offset, memoryview(data)[offset : offset + size_bytes])
                return data, disk.unreadable
            return None

        self._note("salvage", name)
        expected = bytearray(self.data[name])
        expected[index * CHUNK : (index + 1) * CHUNK] = bytes(CHUNK)
        found = self.cluster.in_copy(salvage)
        assert found == (expected, [(index * CHUNK, CHUNK)]), f"a salvage of {name} loses intact data"

    def _recover(self) -> None:
        """End all faults. Everything must become safe, so a product that never says so does not pass."""
        self.free()
        self.remove_dead()
        if len(self.hosts) < 2:
            self._add_host()
        self.wait()
        self.scrub_stores()
        for name, guest in self.guests.items():
            # No repair can restore a chunk that the guest has overwritten. A commit replaces that base.
            if guest.replicated and self._has_damaged_base(name):
                self._note("commit over a damaged base", name)
                guest.host.ask(protocol.Save(guest.disk, name, name))
        self.wait()
        self.wait()
        self._check()
        for name, guest in self.guests.items():
            assert guest.host.read(guest.disk) == self.data[name], f"the guest of {name} reads wrong data"
        wanted = [name for name in self.volumes if name not in self.guests or self.guests[name].replicated]
        degraded = [name for name in wanted if name not in self.safe]
        assert not degraded, f"still degraded after all faults have ended: {degraded}"
        # The retry of a restore is on the real clock.
        wait_until(lambda: not self.hosts[0].ask(protocol.Restores()), 120.0, "the end of given-up restores")

    # --- Guests ---------------------------------------------------------------------------------------

    def create(self) -> None:
        number, host = next(self._numbers), self._some_host()
        image, volume, data = f"image{number}", f"ve.vm{number}", self.random.randbytes(CHUNKS * CHUNK)
        with self._refusable("create", volume, "from", image):
            host.with_store(lambda blobs: _import(blobs, image, data))
            self.data[image] = data
            self._attach(volume, self._some_host(), image)
            self.data[volume] = data
            self.write(volume)

    def _attach(self, volume: str, host: Host, image: str = "", former: str = "", source: str = "") -> None:
        guest = Guest(host, self._token(), bool(former) or self.random.random() < self.replicated_share)
        guest.pool = self.guests.get(volume, guest).pool
        disk, origin, on = guest.disk, image or volume, guest.replicated
        self._note("attach", volume, "on", host, "replicated" * on)
        self._make_space(host)
        host.ask(
            protocol.Attach(
                disk,
                origin,
                volume,
                again=not image,
                replicated=on,
                former=former,
                source=source,
                pool=guest.pool,
            )
        )
        self.guests[volume] = guest
        host.ask(protocol.Prepare(disk, volume, origin))

    def _make_space(self, host: Host) -> None:
        """The scheduler starts no VM on a full drive."""
        for drive in (drive for drive in host.drives if drive.free_bytes < HEADROOM_BYTES):
            drive.fill(HEADROOM_BYTES)

    def write(self, volume: str = "") -> None:
        volume = volume or self.random.choice([*self.guests])
        guest, old = self.guests[volume], self.data[volume]
        data = self.random.randbytes(self.random.choice((BLOCK, CHUNK + BLOCK, 6 * CHUNK)))
        offset = self.random.randrange(0, len(old) - len(data) + 1, BLOCK)
        self._note("write", volume, f"{len(data) // KIB} KiB at {offset // KIB} KiB")
        full = guest.host.free_bytes < len(data) + 2 * CHUNK
        if (failed := guest.host.write(guest.disk, offset, data)) and full:
            self._note("write on a full drive")  # QEMU pauses the guest, and repeats the write
            for drive in guest.host.drives:
                drive.clear()
            failed = guest.host.write(guest.disk, offset, data)
        assert not failed, f"a write to {volume} failed: {os.strerror(failed)}"
        for skipped in () if full else (3, 2, 1, 0):  # the core serves the last commits
            assert not guest.host.write(guest.disk, offset, data[skipped:BLOCK])
        self.data[volume] = old[:offset] + data + old[offset + len(data) :]

    def commit(self) -> None:
        volume, guest = self.random.choice([*self.guests.items()])
        with self._background(), self._refusable("commit", volume):
            guest.host.ask(protocol.Save(guest.disk, volume, volume))

    def stop(self) -> None:
        volume = self.random.choice([*self.guests])
        with self._background(), self._refusable("stop", volume):
            self._stop(volume)
        self._restart_ended()

    def _stop(self, volume: str) -> None:
        guest = self.guests[volume]
        guest.host.ask(protocol.End(guest.disk, volume, volume))
        assert guest.host.ask(protocol.Store(guest.disk, volume))
        del self.guests[volume]
        guest.host.ask(protocol.Drop(guest.disk))

    def _restart_ended(self) -> None:
        """A disk that the store did not take stays on its host, and its VM starts there again."""
        for volume, guest in self.guests.items():
            if self._listed(volume).ended:
                self._attach(volume, guest.host, former=guest.disk)

    def start(self) -> None:
        volume = self.random.choice([name for name in self.volumes if name not in self.guests])
        with self._refusable("start", volume):
            self._attach(volume, self._some_host())

    def rename(self) -> None:
        """The task runs twice. What was safe stays safe while the VM is off, without an upload."""
        able = [name for name in self.volumes if name not in self.guests or self.guests[name].replicated]
        if not able or any(drive.filled for host in self.hosts for drive in host.drives):
            return
        new = f"{(old := self._renames.choice(able))}r"
        self._note("rename", old, "to", new)
        if guest := self.guests.get(old):
            guest.host.ask(protocol.End(guest.disk, old, old))
        writer = self.hosts[0].ask(protocol.LookUp([old]))[0][old].writer
        task = protocol.Change(ImageTask(Verb.MOVE, new, old, self._token(), writer))
        requests = [(self._renames.choice(self.hosts), task) for _ in range(2)]
        if guest:
            requests.insert(self._renames.randrange(3), (guest.host, protocol.Relabel(guest.disk, new)))
        for host, request in requests:
            host.ask(request)

        def renamed(name: str) -> str:
            return new + name.removeprefix(old) if name.partition("@")[0] == old else name

        self.data = {renamed(name): data for name, data in self.data.items()}
        self.guests = {renamed(name): each for name, each in self.guests.items()}
        if guest:
            assert self._listed(new).volume == new
            if old in self.safe and self.rotten <= {guest.host}:
                lost = self.cluster.in_copy(lambda: self._unreadable([new], guest.host))
                assert not lost, f"a rename has lost the replica: {lost}"
            self._attach(new, guest.host, former=guest.disk)
        self._check()

    def reimage(self) -> None:
        """A volume gets an image of another size. Each task runs twice, and backups continue."""
        if not (able := [name for name in self.volumes if name in self.safe]):
            return
        volume, image, trashed = self.random.choice(able), "newer", f"former{TRASH_SUFFIX}"
        data = self.random.randbytes((CHUNKS + self.random.choice((-1, 1))) * CHUNK)
        self._note("reimage", volume)
        self._some_host().with_store(lambda blobs: _import(blobs, image, data))
        if volume in self.guests:
            self._stop(volume)
        for verb, name, source in ((Verb.RENAME, trashed, volume), (Verb.REVERT, volume, image)):
            task = protocol.Change(ImageTask(verb, name, source, self._token()))
            for _ in range(2):
                self._some_host().ask(task)
        self.data, self.guests = {trashed: self.data[volume], volume: data}, {}
        self._attach(volume, self._some_host())
        self.write(volume)
        self.back_up()
        self._check()

    def save_memory(self) -> None:
        """Save a VM's memory to a volume, and read it back. Only a full drive may prevent that."""
        host, spec, image = self.hosts[-1], VmSpec("mem.vm", "mem", ""), sealed("mem.vm", "0" * 16)
        name, client, disks = (
            memory_volume(image),
            Disks(host.settings.folder, PORT),
            [self._token(), self._token()],
        )
        saved, fetched = (self.cluster.root / each for each in ("saved", "fetched"))
        saved.write_bytes(data := self._renames.randbytes(CHUNK + 1))
        self._make_space(host)
        with self._refusable("save memory", "on", host):
            client.copy_memory(spec, image, {name: Attachment(disks[0], replicated=True)}, saved, save=True)
            client.copy_memory(
                spec, image, {name: Attachment(*disks[::-1], replicated=True)}, fetched, save=False
            )
            assert fetched.read_bytes() == data, "saved memory has wrong data"
        assert fetched.exists() or any(drive.filled for drive in self._drives()), "memory cannot be saved"

    def collect(self) -> None:
        with self._background(), self._refusable("collect garbage"):
            self._some_host().with_store(collect)

    def _give_up(self, lost: Iterable[str]) -> None:
        """Delete what a fault has destroyed, as its owner would."""
        for name in (name for name in lost if name in self.data):
            self._note("give up", name)
            host, guest = self.hosts[0], self.guests.pop(name, None)
            if guest and guest.host in self.hosts:
                self._make_space(guest.host)
                guest.host.ask(protocol.End(guest.disk, name, name))
                guest.host.ask(protocol.Drop(guest.disk))
            if "@" in name:
                host.ask(protocol.Forget([name]))
            elif name in self.volumes:
                trash = f"{next(self._numbers):012x}{TRASH_SUFFIX}"
                host.ask(protocol.Change(ImageTask(Verb.RENAME, trash, name, self._token(), held=True)))
                host.ask(protocol.Change(ImageTask(Verb.REMOVE, trash)))
            else:
                host.with_store(lambda blobs, name=name: Library(self.cluster.root, blobs).remove(name))
            self.data = {k: data for k, data in self.data.items() if name not in (k, k.partition("@")[0])}

    # --- Backups --------------------------------------------------------------------------------------

    def back_up(self) -> None:
        version = volume = self.random.choice(self.volumes)
        guest, label = self.guests.get(volume), f"backup{next(self._numbers)}"
        host = guest.host if guest else self._some_host()
        with self._background(), self._refusable("back up", volume, "as", label), ExitStack() as stack:
            hosts = {}
            if guest and len(self.backups) % 3 != 2:
                version = stack.enter_context(self._sealed_for_backup(volume))
                hosts, host = {"disk": Peer(host.name, host.settings.listen, PORT)}, self.hosts[-1]
            elif guest:
                host.ask(protocol.Prepare(guest.disk, volume, volume))
                damaged = self._has_damaged_base(volume)
                host.ask(protocol.Mark(guest.disk))
                version = f"{volume}@{host.ask(protocol.Kept(guest.disk))}"
                if damaged:
                    self._note("checkpoint on a damaged base")
                else:
                    self.data[version] = self.data[volume]
            parent = self.backups[-1].id if self.backups else ""
            made = host.ask(
                protocol.BackUp(
                    label,
                    self.target,
                    "ve",
                    {"disk": version},
                    piece_bytes=CHUNK // 4,
                    parent=parent,
                    hosts=hosts,
                )
            )
            self.backups.append(Backup(label, made.id, self.data[volume], not self.target_rotten))
            if not self.target_rotten:
                self._check_backup(self.backups[-1])

    @contextmanager
    def _sealed_for_backup(self, volume: str) -> Iterator[str]:
        guest, seal = self.guests[volume], f"{next(self._numbers):016x}"
        guest.host.ask(protocol.Prepare(guest.disk, volume, volume))
        guest.host.ask(protocol.Change(ImageTask(Verb.SEAL, seal_image(seal))))
        try:
            assert guest.host.ask(protocol.Seal(guest.disk, seal, temporary=True))
            yield sealed(volume, seal)
            self.counts["backups of a seal"] += 1
        finally:
            guest.host.ask(protocol.Change(ImageTask(Verb.REMOVE, seal_image(seal))))
            guest.host.ask(protocol.ReleaseSeal(guest.disk, seal))

    def _has_damaged_base(self, volume: str) -> bool:
        """A checkpoint stores only modified chunks, so it lacks those that a fault took from the store."""

        def is_damaged() -> bool:
            with closing(self.cluster.open_store(None)) as blobs, suppress(LucError):
                _read_image(blobs, volume)
                return False
            return True

        return self.store_was_hit and self.cluster.in_copy(is_damaged)

    def restore(self, backups: Sequence[Backup] = ()) -> None:
        backup = self.random.choice(backups or self.backups)
        volume, host = f"ve.vm{next(self._numbers)}", self._some_host()
        self.data[volume], done = backup.data, False
        with self._background(), self._refusable("restore", backup.label, "as", volume, "on", host):
            host.ask(protocol.RestoreDisk(volume, self.target, backup.id, "disk", volume, lazy=False))
            done = True
        if done:
            lost = self.cluster.in_copy(lambda: self._unreadable([volume]))
            assert not lost, f"a restored disk cannot be read: {lost}"
        else:
            excused = self.dead or any(drive.filled for drive in self._drives())
            assert excused or not backup.promised, f"{backup.label} does not restore"
            self._give_up([volume])

    # --- Hosts ----------------------------------------------------------------------------------------

    def wait(self) -> None:
        self._note("wait 11 minutes")
        with self._background():
            self.cluster.tick(11 * MINUTE_S)
            self._verdicts()  # agents ask periodically, which starts repairs
            self.cluster.tick(5)

    def _add_host(self) -> Host:
        host = Host(self.cluster.root, next(self._host_numbers))
        self._note("join", host)
        host.start()
        if self.pools:
            host.add_pool()
        self.hosts.append(host)
        self.cluster.introduce()
        host.ask(protocol.UseTargets([self.target]))
        # A bystander: the guest whose writes must not fail. Its disk is named after its host.
        if host.name == "h1":
            host.with_store(lambda blobs: _import(blobs, "empty", b""))
        host.ask(protocol.Attach(host.name, "empty", f"bystander.{host}", fresh=True))
        self.cluster.tick()
        return host

    def join(self) -> None:
        host = self._add_host()
        if self.random.random() < 0.4:
            self.fill(host.drive)
        with self._background(joined=host):
            self.cluster.tick(5)

    def leave(self) -> None:
        """Drain a host, and erase it if its hand-over succeeds."""
        host = self._some_host()
        self.cluster.introduce(leaving=host)
        self.cluster.tick()
        with self._background(), self._refusable("leave", host):
            for volume in [name for name, guest in self.guests.items() if guest.host is host]:
                self._stop(volume)
            host.ask(protocol.HandOver(alone=False))
            self._erase(host)
            self._forget(host)
            lost = self.cluster.in_copy(lambda: self._unreadable(self.data))
            assert not lost, f"the leave of {host} lost data: {lost}"
        self.cluster.introduce()
        self._restart_ended()
        self.cluster.tick(5)

    def lose_host(self, host: Host | None = None) -> None:
        """Its replicated VMs fail over. The last `_check` has shown that nothing safe is lost."""
        host = host or self._some_host()
        self._note("lose host", host)
        lost = self.cluster.in_copy(lambda: self._unreadable(self.data, host))
        self._erase(host)
        self.dead.append(host)
        self.store_was_hit = True
        self._give_up(lost)
        self.cluster.tick(5)
        for volume in [name for name, guest in self.guests.items() if guest.host is host]:
            self._note("fail over", volume)
            fence, node = self._token(), self.hosts[0].ask(protocol.LookUp([volume]))[0][volume].replica
            (successor,) = (each for each in self.hosts if each.name == node)
            self._make_space(successor)
            successor.ask(protocol.Change(ImageTask(Verb.PROMOTE, volume, fence=fence)))
            self._attach(volume, successor, former=fence)

    def _erase(self, host: Host) -> None:
        self.cluster.remove(host)
        self.rotten.discard(host)

    def _forget(self, host: Host) -> None:
        self.hosts[0].ask(protocol.ForgetHost(host.name))
        self.hosts[0].ask(protocol.Change(ImageTask(Verb.UNPIN, source=host.name)))

    def remove_dead(self) -> None:
        while self.dead:
            self._note("node remove", self.dead[-1])
            self._forget(self.dead.pop())

    def crash(self, host: Host | None = None) -> None:
        if host is None and len(self.steps) % 2:
            self._note("crash the workers", "of", host := self._some_host())
            host.kill_workers()
        else:
            self._note("crash the disk service", "of", host := host or self._some_host())
            host.kill()
            host.start()
        self.cluster.introduce()
        if host.free_bytes < CHUNK:  # its guests wait until there is space to open their disks
            self._make_space(host)
            self.cluster.tick(5)
        here = (guest.disk for guest in self.guests.values() if guest.host is host)
        disks = {host.name, *(disk for disk in here if not DiskFolder(host.settings.folder, disk).ended)}
        assert disks <= {*host.ask(protocol.Names())}, f"{host} does not serve all its disks again"

    # --- Drives ---------------------------------------------------------------------------------------

    def fill(self, drive: Drive | None = None) -> None:
        drive = drive or self.random.choice(self._drives())
        free_bytes = self.random.choice((0, HEADROOM_BYTES, HEADROOM_BYTES + CHUNK, DRIVE_BYTES // 9))
        self._note("fill", drive.folder.name, f"until {free_bytes // KIB} KiB are free")
        drive.fill(free_bytes)

    def free(self) -> None:
        self._note("free all drives")
        for drive in self._drives():
            drive.clear()

    def damage_store(self) -> None:
        """Damage one copy of a chunk, or all copies."""
        name, index = self.random.choice([*self.data]), self.random.randrange(CHUNKS)
        chunk, how = self.data[name][index * CHUNK :][:CHUNK], self.random.choice(("EIO", "flipped bit"))
        copies = [
            (host, pack, offset + CHUNK // 2)
            for host in self.hosts
            for pack in host.settings.offered.glob("packs/*.pack")
            if all(map(any, (chunk[:BLOCK], chunk[-BLOCK:])))  # or it may match the padding of another
            and (offset := pack.read_bytes().find(chunk)) >= 0
        ]
        if copies and self.random.random() < 0.7:
            copies = [self.random.choice(copies)]
        for host, pack, offset in copies:
            self._note(f"{how} in a store", f"of {host}: chunk {index} of {name}")
            damage(pack, offset, how)
            self.rotten.add(host)
            self.store_was_hit = True
        lost = self.cluster.in_copy(lambda: self._unreadable(self.data))
        assert len(self.rotten) > 1 or not lost.keys() & self.safe, f"called safe, but lost: {lost}"
        for each in (each for each in lost if each not in self.guests):
            self._check_salvage(each, index)
        self._give_up(lost)
        backups = [backup for backup in self.backups if chunk in backup.data]
        if lost and backups and len(self.volumes) < VOLUMES_MAX:
            self.restore(backups)

    def scrub_stores(self) -> None:
        for host in sorted(self.rotten, key=str):
            with self._background(), self._refusable("scrub a store", "on", host):
                host.ask(protocol.ScrubStore(self._token(), whole=True))
                self.rotten.discard(host)

    def damage_target(self) -> None:
        packs = sorted(Path(self.target.address).glob("data/*/*"), key=lambda path: path.stat().st_size)
        (pack,) = self.random.choices(packs, [path.stat().st_size ** 0.5 for path in packs])
        how = self.random.choice(("EIO", "flipped bit"))
        offset = int(self.random.random() * (pack.stat().st_size - len(BAD_SECTOR)))
        self._note(f"{how} in the target", f"at byte {offset} of a pack")
        damage(pack, offset, how)
        self.target_rotten = True
        for backup in self.backups:
            backup.promised = False

    def scrub_target(self) -> None:
        self.target_rotten = False  # also if it fails: then later backups must fail too, or be intact
        with self._refusable("scrub the target"):
            damaged = self._some_host().ask(protocol.VerifyBackups(self._token(), self.target)).damaged
            for backup in (each for each in self.backups if each.id not in damaged):
                backup.promised = True
                self._check_backup(backup)


def _read_image(blobs: Blobs, name: str) -> bytes:
    version = Catalogue(blobs).resolve(name).version
    return blobs.snapshot(version).read(0, version.size_bytes)


def _import(blobs: Blobs, name: str, data: bytes) -> None:
    chunks = enumerate(data[at : at + CHUNK] for at in range(0, len(data), CHUNK))
    with blobs.protecting():
        Catalogue(blobs).add(
            name, blobs.create(len(data) or CHUNKS * CHUNK, chunk_bytes=CHUNK, chunks=chunks)
        )
