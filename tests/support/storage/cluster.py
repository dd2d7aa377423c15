"""Real disk services on small drives. Use them only within `in_namespaces`, as they patch the process.

Each service is a process with a tmpfs. The test decides when its periodic work runs, and advances its clock.
"""

from __future__ import annotations

import errno
import logging
import mmap
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from lucos.actors.real import sqlite_registry
from lucos.common.errors import LucError
from lucos.disks.mirrors import Mirror, lazy_disk
from lucos.disks.mirrors.local import clone, merge, merge_pace
from lucos.disks.nbd import protocol as nbd
from lucos.disks.pools import mover
from lucos.disks.pools.table import PoolChange
from lucos.disks.replicas import primary
from lucos.disks.replicas.secondaries import Secondaries
from lucos.disks.replication import copy_counter
from lucos.disks.service import control
from lucos.images.blobs import Blobs, BlobSettings, providers
from lucos.images.peers import Peer
from lucos.images.stores import FileStore, outages, packindex, remote
from lucos.images.stores.addresses import SHARED
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.storage import daemon, protocol
from lucos.storage.disk_stack import DiskStack
from lucos.storage.repository import target
from lucos.storage.settings import ServiceSettings
from lucos.storage.workers.fork_server import ForkServer
from support.images.memory_store import MemoryStore
from support.images.nbd_client import Client
from support.storage.breakpoint import Breakpoint
from support.storage.forks import MS_BIND, fork, fork_programs, in_process, mount, private_mounts

T = TypeVar("T")

KIB, DRIVE_BYTES, PORT = 1024, 24 << 20, 7000
POOL = "fast"
BAD_SECTOR = b"<bad sector>"
"""A read that meets these bytes fails with EIO. A write over them repairs the sector, as on a real drive."""
SCALED = (
    (providers, "RESERVE_BYTES", 16 * KIB),
    (packindex, "RESERVE_BYTES", 8 * KIB),
    (packindex, "STEP_BYTES", 8 * KIB),
    (target, "SPARE_BYTES", 128 * KIB),
    (sqlite_registry, "LOG_BYTES", 128 * KIB),
    (merge_pace, "STEP_MAX_BYTES", 64 * KIB),
    (clone, "COPIED_BYTES", 8 * KIB),
    (merge, "PAUSED_BYTES", 8 * KIB),
    (mover.PoolMover, "start", lambda _: None),  # see `Tick`
    # A jump of the clock must not end a session at a random moment.
    (Secondaries, "is_resting", lambda it, replica: not (replica in it._sessions or it._is_pinned(replica))),
    # No waiting for a lost host.
    (remote, "PAUSE_S", 0.0),
    (outages, "OUTAGE_S", 0.0),
    (lazy_disk, "AWAY_S", 0.0),
    (primary, "PATIENCE_S", 0.0),
    (primary, "SEARCH_S", 0.0),
    # The load of the machine must not decide where chunks go, or when they are counted.
    (copy_counter, "ANSWER_S", PATIENCE_S),
    (copy_counter, "POLL_S", PATIENCE_S),
    (copy_counter, "REST_FACTOR", 0),
    (providers, "SLOW_S", PATIENCE_S),
)
PERIODIC = ("upkeep",)
"""The threads that run one round for each `Tick`."""


@control.request("tick")
class Tick(control.Request[None]):
    """Wait for replicas, merges and background programs.

    First, `upkeep` runs one round of periodic work, and `move` moves disks and replicas to their pools.
    """

    upkeep: bool
    move: bool = False


class Drive:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        mount("tmpfs", folder, f"size={DRIVE_BYTES}")

    @property
    def free_bytes(self) -> int:
        return shutil.disk_usage(self.folder).free

    @property
    def filled(self) -> bool:
        return (self.folder / "ballast").exists()

    def fill(self, free_bytes: int) -> None:
        self.clear()
        with (self.folder / "ballast").open("wb") as file:
            while (size_bytes := self.free_bytes - free_bytes) > 0:
                with suppress(OSError):  # a service has written meanwhile
                    os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), size_bytes)

    def clear(self) -> None:
        (self.folder / "ballast").unlink(missing_ok=True)


def damage(path: Path, offset: int, how: str) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        data = BAD_SECTOR if how == "EIO" else bytes([file.read(1)[0] ^ 1])
        os.pwrite(file.fileno(), data, offset)


class Host:
    def __init__(self, root: Path, number: int) -> None:
        self.name, self.pid = f"h{number}", 0
        self.drive = Drive(root / self.name)
        self.drives, self.breakpoint = [self.drive], Breakpoint()
        self.state = self.drive.folder / "state"
        self.settings = ServiceSettings(
            node=self.name,
            folder=self.state / "guests",
            socket=root / f"{self.name}.sock",
            listen=f"127.0.0.{number}",
            port=PORT,
            stores=(SHARED,),
            offered=self.state / "store",
            registry=(str(root / "registry" / "records"),),
        )
        self.settings.folder.mkdir(parents=True)

    def __str__(self) -> str:
        return self.name

    def start(self) -> None:
        def answers() -> bool:
            assert not os.waitpid(self.pid, os.WNOHANG)[0], f"the disk service of {self} does not start"
            return control.answers(self.settings.folder)

        self.pid = fork(lambda: _serve(self.settings, self.breakpoint))
        wait_until(answers, PATIENCE_S, f"the disk service of {self}", 0.005)

    def add_pool(self) -> None:
        self.drives.append(drive := Drive(self.drive.folder.with_suffix(f".{POOL}")))
        self.ask(protocol.Pools(PoolChange("add", POOL, str(drive.folder))))

    @property
    def free_bytes(self) -> int:
        return min(drive.free_bytes for drive in self.drives)

    @property
    def records_bytes(self) -> int:
        """The space of the store's records, such as names and version headers. Each takes one page."""
        folders = (it for it in self.settings.offered.glob("[!.]*") if it.name not in ("packs", "chunks"))
        return mmap.PAGESIZE * sum(len(files) for it in folders for *_, files in os.walk(it))

    def kill(self) -> None:
        if not self.pid:
            return
        os.killpg(self.pid, signal.SIGKILL)
        with suppress(ChildProcessError):
            while True:
                os.waitpid(-self.pid, 0)
        self.pid = 0

    def kill_workers(self) -> None:
        """Kill all workers, and wait for their successors."""
        for pid in (old := {*self.ask(protocol.Workers()).values()} - {0}):
            with suppress(ProcessLookupError):  # it has retired
                os.kill(pid, signal.SIGKILL)
        wait_until(
            lambda: old.isdisjoint(self.ask(protocol.Workers()).values()), PATIENCE_S, "new workers", 0.005
        )

    def ask(self, request: control.Request[T]) -> T:
        try:
            return control.ask(self.settings.folder, request, PATIENCE_S)
        except control.NoAnswer:
            raise AssertionError(f"{self} does not answer {request.op}") from None

    def with_store(self, work: Callable[[Blobs], T]) -> T:
        """Run `work` as `luc image` does: in a new process, which has nothing cached."""

        def run() -> T:
            with closing(self.settings.open_blobs()) as blobs:
                return work(blobs)

        return in_process(run)

    def write(self, disk: str, offset: int, data: bytes) -> int:
        """Write and flush as a guest. Returns the errno, or 0."""
        errors: list[int] = []

        def is_answered() -> bool:
            # Like QEMU, it reconnects: a disk that changes pools is closed for a moment.
            with suppress(ConnectionError, EOFError, AssertionError), self._guest(disk) as (guest, _):
                errors.append(
                    guest.ask(nbd.WRITE, offset, len(data), data).error or guest.ask(nbd.FLUSH).error
                )
            return bool(errors)

        wait_until(is_answered, PATIENCE_S, f"a write to {disk}", 0.02)
        return errors[0]

    def discard(self, disk: str, offset: int, size_bytes: int) -> int:
        with self._guest(disk) as (guest, _):
            return guest.ask(nbd.TRIM, offset, size_bytes).error or guest.ask(nbd.FLUSH).error

    def write_and_discard(self, disk: str, size_bytes: int) -> int:
        return self.write(disk, 0, b"x" * size_bytes) or self.discard(disk, 0, size_bytes)

    def read(self, disk: str) -> bytes:
        """Read a whole disk as a guest. Raises `OSError`."""
        data = b""
        with self._guest(disk) as (guest, size_bytes):
            while len(data) < size_bytes:
                answer = guest.ask(nbd.READ, len(data), 128 * KIB)
                if answer.error:
                    raise OSError(answer.error, os.strerror(answer.error))
                data += answer.data
        return data

    @contextmanager
    def _guest(self, disk: str) -> Iterator[tuple[Client, int]]:
        with Client(str(self.settings.socket)) as guest:
            guest.sock.settimeout(PATIENCE_S)
            yield guest, guest.choose(disk)


class Cluster:
    """`hosts` are those that run. The registry is one SQLite file, which never fails."""

    def __init__(self, folder: Path) -> None:
        mount("tmpfs", folder)
        self.root = folder / "live"
        (self.root / "registry").mkdir(parents=True)
        self.nas = Drive(self.root / "nas")
        self.hosts: list[Host] = []
        self._skipped_s = memoryview(mmap.mmap(-1, 8)).cast("d")
        for module, name, value in SCALED:
            assert hasattr(module, name), f"{module.__name__} has no {name}"
            setattr(module, name, value)
        _shift_clocks(self._skipped_s)
        _fail_at_bad_sectors()

    def introduce(self, leaving: Host | None = None) -> None:
        for host in self.hosts:
            others = (other for other in self.hosts if other is not host)
            peers = [Peer(it.name, it.settings.listen, PORT, leaves=it is leaving) for it in others]
            host.ask(protocol.Know(peers, leaves=host is leaving))

    def remove(self, host: Host) -> None:
        host.kill()
        shutil.rmtree(host.state)
        self.hosts.remove(host)
        self.introduce()

    def tick(self, seconds: float = 0.0) -> None:
        """Wait for the work that is under way. If time passes, each host runs its periodic work once."""
        self._skipped_s[0] += seconds
        for host in self.hosts:
            host.ask(Tick(upkeep=bool(seconds)))

    def in_copy(self, work: Callable[[], T]) -> T:
        """Run `work` on a copy of all files, as they are at one instant. No service runs there."""

        def run() -> T:
            private_mounts()
            mount("tmpfs", copy := self.root.with_name("copy"))
            kept = ["registry", *(f"{host}/state" for host in self.hosts)]
            pools = (it for host in self.hosts for drive in host.drives for it in drive.folder.glob("luc-*"))
            kept += (str(pool.relative_to(self.root)) for pool in pools)
            subprocess.run(["cp", "-a", "--parents", *kept, copy], cwd=self.root, check=True)
            mount(copy, self.root, flags=MS_BIND)
            logging.disable()
            return work()

        running = [host for host in self.hosts if host.pid]
        for host in running:
            os.killpg(host.pid, signal.SIGSTOP)
            os.waitpid(host.pid, os.WUNTRACED)
        try:
            return in_process(run)
        finally:
            for host in running:
                os.killpg(host.pid, signal.SIGCONT)

    def open_store(self, without: Host | None) -> Blobs:
        """Within `in_copy`: the image store on the drives of all hosts but one."""
        hosts = [host.settings for host in self.hosts if host is not without]
        records = hosts[0].find_storage_hosts(hosts[0].registry).records
        stores = [FileStore(host.offered) for host in hosts if records.has([f"hosts/{host.node}"])]
        return Blobs(stores or [MemoryStore()], BlobSettings(threads=1), records)


def _settle(stack: DiskStack, upkeep: bool) -> None:
    disks = stack.disks
    if upkeep:
        with suppress(LucError, OSError):
            disks.catch_up()
    for each in [*disks.replication.primaries.values()] * 3:  # notice a loss, copy, put on record
        each.poll()
        for resync in [*each._resyncs]:
            with suppress(RuntimeError):  # it is about to start
                resync.join()
    _merge([*disks.mirrors(), *disks.replication.secondaries._mirrors.values()])


def _merge(mirrors: Iterable[Mirror]) -> None:
    for mirror in [*mirrors]:
        with suppress(LucError):  # a full drive
            mirror.seals.merge()


def _serve(settings: ServiceSettings, stop: Breakpoint) -> None:
    stop.install()
    os.setpgid(0, 0)
    logging.basicConfig(format=f"    {settings.node}: %(message)s", level=logging.INFO, force=True)
    os.nice = lambda _: 0  # a history waits for its background programs, also on a busy machine
    DiskStack.settle = _settle
    forks = ForkServer()
    programs, wait, answering = fork_programs(), threading.Event.wait, control.answering
    rounds = {name: (threading.Semaphore(0), threading.Semaphore(0)) for name in PERIODIC}

    def pause(event: threading.Event, timeout: float | None = None) -> bool:
        name = threading.current_thread().name
        if name not in rounds or sys._getframe(1).f_code.co_name != "_run":
            return wait(event, timeout)
        idle, due = rounds[name]
        idle.release()
        due.acquire()
        return event.is_set()

    def with_tick(folder: Path, operations: list[control.Operation]):
        (owners,) = (each.handler.__self__ for each in operations if each.kind is protocol.Workers)

        def tick(upkeep: bool, move: bool = False) -> None:
            if move:
                owners.local.mover.move_all()
            for idle, due in rounds.values() if upkeep else ():
                due.release()
                idle.acquire()
            for thread in threading.enumerate():
                if thread.name == "refill":
                    thread.join()
            while programs:
                programs.pop().wait()
            owners.local.settle(False)
            for disk in owners.pids():
                with owners.using(disk) as stack:
                    stack.settle(upkeep)

        for idle, _ in rounds.values():
            idle.acquire()
        return answering(folder, [*operations, control.Operation(Tick, tick)])

    threading.Event.wait, control.answering = pause, with_tick
    daemon.serve(settings, threading.Event(), forks=forks)


def _shift_clocks(skipped_s: memoryview) -> None:
    modules = [time, *(module for name, module in sys.modules.items() if name.startswith("lucos."))]
    for real in (time.monotonic, time.time):
        for module in modules:
            if vars(module).get(real.__name__) is real:
                setattr(module, real.__name__, lambda real=real: real() + skipped_s[0])


def _fail_at_bad_sectors() -> None:
    pread, preadv = os.pread, os.preadv

    def checked_pread(fd: int, size_bytes: int, offset: int) -> bytes:
        if BAD_SECTOR in (data := pread(fd, size_bytes, offset)):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return data

    def checked_preadv(fd: int, buffers: list[memoryview], offset: int, flags: int = 0) -> int:
        checked_pread(fd, sum(map(len, buffers)), offset)
        return preadv(fd, buffers, offset, flags)

    os.pread, os.preadv = checked_pread, checked_preadv
