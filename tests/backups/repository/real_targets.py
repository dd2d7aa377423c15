"""Backups on a real S3 server and a real drive, killed backups, and a guest that boots from its target.

`make test-backups` runs it.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import chain
from pathlib import Path

import pytest

from lucos.common.errors import OperationFailed, Refused, UnknownObject
from lucos.common.plain import amount
from lucos.disks.service import control
from lucos.images.blobs import CHUNK_BYTES, Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.stores import FileStore
from lucos.lab.processes import wait_until
from lucos.storage import protocol
from lucos.storage.backups.images import restore_disk
from lucos.storage.daemon import ServiceSettings
from lucos.storage.repository import Damaged, Repository, Target, new_key
from support.images.backups import noise
from support.images.minio import HOSTS, OWNER, Minio, running_minio
from support.ports import free_port
from support.storage.mounts import mounted

sys.path.insert(0, str(Path(__file__).parents[2] / "images"))
from test_boot import Guest


@pytest.fixture
def minio(tmp_path: Path) -> Iterator[Minio]:
    with running_minio(tmp_path) as server:
        yield server


class Host:
    """A disk service as a process, with a store of its own."""

    def __init__(self, folder: Path) -> None:
        store = folder / "store"
        store.mkdir(parents=True, exist_ok=True)
        self.folder, self.socket = folder / "guests", folder / "disks.sock"
        self.settings = ServiceSettings(
            "h1", self.folder, self.socket, "127.0.0.1", free_port(), (str(store),)
        )
        self.blobs = Blobs([FileStore(store)])

    def start(self) -> None:
        self.process = subprocess.Popen(self.settings.command())
        wait_until(lambda: control.answers(self.folder), 120.0, "the disk service")

    def kill(self) -> None:
        with self.process:
            self.process.kill()

    def jobs(self) -> list[int]:
        tasks = Path(f"/proc/{self.process.pid}/task").glob("*/children")
        pids = [int(pid) for children in tasks for pid in children.read_text().split()]
        return [pid for pid in pids if b"serving.backup\0" in Path(f"/proc/{pid}/cmdline").read_bytes()]

    def image(self, name: str, size_mib: int) -> None:
        chunks = ((index, noise((name, index), CHUNK_BYTES)) for index in range(size_mib * 4))
        with self.blobs.protecting():
            Catalogue(self.blobs).add(name, self.blobs.create(size_mib << 20, chunks=chunks))

    def back_up(self, target: Target, name: str) -> protocol.Backup:
        return control.ask(self.folder, protocol.BackUp(name, target, name, {"disk": name}))


@contextmanager
def hosting(folder: Path) -> Iterator[Host]:
    host = Host(folder)
    with closing(host.blobs):
        try:
            host.start()
            yield host
        finally:
            host.kill()


def booted_from(target: Target, backup: protocol.Backup, host: Host, blobs: Blobs) -> Guest:
    blobs.node = "h2"  # which is away, so no data follows
    control.ask(host.folder, protocol.UseTargets([target]))
    restore_disk(blobs, target, backup.id, "disk", "vm")
    control.ask(host.folder, protocol.Attach("disk1", "vm", "vm"))
    return Guest(f"nbd+unix:///disk1?socket={host.socket}", host.socket.parent)


def test_on_s3_with_credentials_that_cannot_delete(minio: Minio, tmp_path: Path) -> None:
    key = new_key()
    target, owner = Target(minio.address, key, HOSTS), Target(minio.address, key, OWNER)
    with pytest.raises(UnknownObject, match="no backups"):
        Repository.open(target)
    Repository.create(target)
    with pytest.raises(Refused, match="wrong key"):
        Repository.open(Target(minio.address, new_key(), HOSTS))
    with pytest.raises(OperationFailed, match="credentials") as wrong:
        Repository.open(Target(minio.address, key, HOSTS | {"AWS_SECRET_ACCESS_KEY": "mistyped"}))
    print(wrong.value.in_full)
    with hosting(tmp_path / "h1") as host, ThreadPoolExecutor() as threads, Repository.open(owner) as seen:
        host.image("old", 20)
        host.image("large", 600)
        old = host.back_up(target, "old")
        with pytest.raises(OperationFailed, match="credentials") as refused:
            control.ask(host.folder, protocol.PruneBackups("prune", target, remove=[old.id]))
        print(refused.value.in_full)

        def packs() -> int:
            return len(seen.pages.packs.objects.sizes("data/"))

        for fault, why in (
            (lambda: os.kill(*host.jobs(), signal.SIGKILL), "signal 9"),
            (minio.stop, "does not answer|failed"),
        ):
            before = packs()
            running = threads.submit(host.back_up, target, "large")
            wait_until(lambda: packs() > before, 120.0, "a pack")  # noqa: B023
            fault()
            with pytest.raises(OperationFailed, match=why) as failed:
                running.result()
            print(failed.value.in_full)
        minio.start()
        assert seen.backups() == [old]
        large = host.back_up(target, "large")
        assert large.read_bytes < 600 << 20
        assert not seen.sessions.open()

        host.image("beside", 300)
        running = threads.submit(host.back_up, target, "beside")
        seen.remove([old.id])
        while not running.done():
            seen.prune()
        seen.prune()
        assert not control.ask(host.folder, protocol.VerifyBackups("verify", target)).damaged
        assert seen.backups() == [large, running.result()]

        name, _ = max(seen.pages.packs.objects.sizes("data/").items(), key=lambda pack: pack[1])
        data = bytearray(seen.pages.packs.objects.get(f"data/{name}"))
        data[-1] ^= 1
        minio.mc("pipe", f"test/backups/luc/data/{name}", data=bytes(data))
        ((hit, cause),) = seen.verify().damaged.items()  # without a store to repair from
        assert name in cause
        with pytest.raises(Damaged):
            seen.export(seen.backup(hit), "disk", tmp_path / "disk.raw")
        healed = host.back_up(target, seen.backup(hit).name)
        assert healed.read_bytes == CHUNK_BYTES
        scrubbed = control.ask(host.folder, protocol.ScrubTarget("scrub", target, 1))
        assert (scrubbed.damaged, scrubbed.repaired) == ({}, 1)

    with hosting(tmp_path / "new") as host:
        control.ask(host.folder, protocol.RestoreDisk("restore", target, healed.id, "disk", "copy"))
        host.kill()
        host.start()
        assert control.ask(host.folder, protocol.Restores())
        wait_until(lambda: not control.ask(host.folder, protocol.Restores()), 300.0, "the data")
        copy = host.blobs.open(Catalogue(host.blobs).get("copy").blob)
        for index in range(copy.version.chunks):
            assert copy.read(index * CHUNK_BYTES, CHUNK_BYTES) == noise((healed.name, index), CHUNK_BYTES)


def test_a_drive_that_fills_is_pruned_and_one_that_is_unmounted_stays_empty(tmp_path: Path) -> None:
    drive = tmp_path / "nas"
    target = Target(str(drive / "luc"), new_key())
    with hosting(tmp_path / "h1") as host:
        host.image("small", 10)
        host.image("large", 200)
        # Not lazy: the unmount fails if the host keeps a file open there.
        with mounted(drive, "-t", "tmpfs", "-o", "size=160m", "tmpfs"):
            Repository.create(target)
            small = host.back_up(target, "small")
            with pytest.raises(OperationFailed, match="is full"):
                host.back_up(target, "large")
            assert control.ask(host.folder, protocol.PruneBackups("prune", target)).freed_bytes > 16 << 20
            verified = control.ask(host.folder, protocol.VerifyBackups("verify", target, [small.id]))
            assert (verified.backups, verified.damaged) == (1, {})
        with pytest.raises(UnknownObject, match="no backups"):
            host.back_up(target, "small")
    assert not os.listdir(drive)


def test_a_guest_boots_from_its_target(minio: Minio, store: Path, tmp_path: Path) -> None:
    target = Target(minio.address, new_key(), HOSTS)
    Repository.create(target)
    subprocess.run(["cp", "-al", store, tmp_path / "store"], check=True)
    with hosting(tmp_path) as host:
        backup = host.back_up(target, "mini")
    with hosting(tmp_path / "new") as host, closing(host.settings.open_blobs()) as blobs:
        with booted_from(target, backup, host, blobs) as guest:
            assert guest.ask("write note restored") == "ok note"
            assert control.ask(host.folder, protocol.Restores())[0].done_bytes == 0
            control.ask(host.folder, protocol.Prepare("disk1", "vm", "vm"))
            control.ask(host.folder, protocol.Mark("disk1"))
            number = control.ask(host.folder, protocol.Kept("disk1"))
            control.ask(host.folder, protocol.ForgetHost("h2"))
            wait_until(lambda: not control.ask(host.folder, protocol.Restores()), 300.0, "the data")
        assert Catalogue(blobs).resolve(f"vm@{number}")
        assert not verify(blobs).damages


def test_a_guest_fetches_as_little_of_a_large_disk_before_it_answers(
    minio: Minio, store: Path, tmp_path: Path
) -> None:
    """Unlike times, bytes do not depend on the load. Each disk goes to a host with an empty store."""
    target = Target(minio.address, new_key(), HOSTS)
    Repository.create(target)
    subprocess.run(["cp", "-al", store, tmp_path / "store"], check=True)
    with hosting(tmp_path) as host:
        mini = host.blobs.open(Catalogue(host.blobs).get("mini").blob)
        system = ((at, mini.read(at * CHUNK_BYTES, CHUNK_BYTES)) for at in range(mini.version.chunks))
        data = ((at, noise(at, CHUNK_BYTES)) for at in range(4096, (1 << 40) // CHUNK_BYTES, 4096))
        with host.blobs.protecting():
            Catalogue(host.blobs).add("large", host.blobs.create(1 << 40, chunks=chain(system, data)))
        backups = [host.back_up(target, name) for name in ("mini", "large")]
    fetched_bytes = []
    for backup in backups:
        with hosting(tmp_path / backup.name) as host, closing(host.settings.open_blobs()) as blobs:
            before_bytes, began_s = minio.sent_bytes(), time.monotonic()
            with booted_from(target, backup, host, blobs) as guest:
                assert guest.ask("write note restored") == "ok note"
                fetched_bytes.append(minio.sent_bytes() - before_bytes)
                took = f"{time.monotonic() - began_s:.1f} s and {amount(fetched_bytes[-1])}"
        print(f"{backup.name}: its guest answers after {took} (load {os.getloadavg()[0]:.0f})")
    small_bytes, large_bytes = fetched_bytes
    assert 1 << 20 < large_bytes < small_bytes + (4 << 20)
