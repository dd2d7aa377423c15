"""Which process owns each disk: the worker of its VM, or the service while the disk is stopped.

Only the owner opens a disk or writes its record. A disk changes owners as it survives a restart of the
service: one process closes and forgets it, and then the other recovers it from its files.
A replica counts as a disk here, named with `REPLICA`. It is stopped while its session is silent.
"""

from __future__ import annotations

import logging
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path
from threading import Condition, Event
from time import monotonic
from typing import Any, TypeVar

from lucos.common.errors import LucError
from lucos.common.thread_pool import ThreadPool
from lucos.disks.guest.cloud_init_seeds import SEED
from lucos.disks.guest.folders import DiskFolder, disk_names
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.nbd.handshake import Negotiation
from lucos.disks.replicas.secondaries import Secondaries
from lucos.images.blobs import Version
from lucos.storage.disk_stack import DiskStack
from lucos.storage.workers.fork_server import ForkServer
from lucos.storage.workers.host import REPLICA, Host
from lucos.storage.workers.link import LinkLost
from lucos.storage.workers.supervisor import Supervisor
from lucos.storage.workers.worker import Worker

IDLE_S = 30.0
"""Time without requests after which a stopped disk returns to the service."""
ANSWER_S = 15.0
"""How long a list waits for a worker. It is longer than the worker waits for a shared pool."""
STOP_S = 15.0
"""How long workers may take to close their disks, within the service's own `END_S`."""
THREADS_MAX = 4096

T = TypeVar("T")

log = logging.getLogger(__name__)


def disks_in_use(root: Path) -> dict[str, str]:
    """The VM of each disk that is not stopped."""
    root.mkdir(parents=True, exist_ok=True)
    folders = (DiskFolder(root, name) for name in disk_names(root))
    return {it.name: it.vm for it in folders if not it.ended}


class Owners:
    """Thread-safe. Calls into a worker raise `LinkLost` if it dies or is silent."""

    local: DiskStack
    """The service's own stack."""

    def __init__(self, host: Host, forks: ForkServer, ended: Event, in_use: dict[str, str]) -> None:
        self._host, self._forks, self._ended = host, forks, ended
        self._changed = Condition()
        self._workers: dict[str, Supervisor] = {}  # by VM
        self._owners: dict[str, Supervisor] = {}  # by disk
        self._starts: Counter[Supervisor | None] = Counter()
        self._users: Counter[str | Supervisor | None] = Counter()
        self._used_s: dict[str, float] = {}
        self._moving_s: dict[str, float] = {}  # since when
        self._lists, self._stop_s = 0, inf
        self._late: dict[Future[Any], tuple[str, Supervisor]] = {}
        self._threads = ThreadPool(THREADS_MAX, "workers")
        with self._changed:
            self._owners |= {disk: self._worker_of(vm) for disk, vm in in_use.items()}

    def wait_started(self) -> None:
        until_s = monotonic() + ANSWER_S
        for worker in self.workers():
            with suppress(LinkLost):
                worker.link(until_s - monotonic())

    def close(self) -> None:
        self._ended.set()
        self._stop_s = until_s = min(self._stop_s, monotonic() + STOP_S)
        workers = self.workers()
        for worker in workers:
            worker.stop()
        for worker in workers:
            worker.thread.join(max(until_s - monotonic(), 0.0))
            worker.kill()
        with self._changed:
            self._threads.shutdown(wait=False)

    def workers(self) -> list[Supervisor]:
        return [*self._workers.values()]

    def pids(self) -> dict[str, int]:
        return {disk: worker.pid for disk, worker in self._owners.copy().items()}

    def owner(self, disk: str) -> Supervisor | None:
        return self._owners.get(disk)

    def elsewhere(self) -> list[DiskFolder]:
        """The disks that the service does not own, as their files show them. Only to be read."""
        root = self._host.disks.root
        found = (DiskFolder(root, disk) for disk in self._host.disks.owned.listed)
        return [folder for folder in found if folder.has_files]

    def busy(self) -> bool:
        """This and the next two methods are those of `GuestDisks`, for the whole host."""
        return self._host.disks.busy() or any(it.status.busy and not it.is_silent for it in self.workers())

    def bases(self) -> list[Version]:
        answers, missing = self.ask_workers("bases", lambda it, _: it.stack.disks.bases())
        answers += [it.status.bases for it in set(map(self.owner, missing)) if it]
        return [base for bases in (self._host.disks.bases(), *answers) for base in bases]

    def catch_up(self) -> None:
        self._host.disks.catch_up()  # workers do it themselves

    @contextmanager
    def using(self, *disks: str, vm: str = "", renew: bool = True) -> Iterator[DiskStack]:
        """The stack of the worker of `vm`, or else of the first disk's owner. All `disks` are moved there.

        With `renew`, a worker first learns what has changed on the host.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._moving_s.keys().isdisjoint(disks))
            owner = self._worker_of(vm) if vm else self._owners.get(disks[0])
            self._users.update(used := Counter[str | Supervisor | None]([*disks, owner]))
        try:
            if owner and renew:
                owner.worker().report()
            for disk in (disk for disk in disks if self._owners.get(disk) is not owner):
                self._move(disk, owner)
            yield owner.worker().stack if owner else self.local
        finally:
            with self._changed:
                self._users -= used
                self._used_s |= {disk: monotonic() for disk in disks if disk in self._owners}

    def give(self, disk: str, vm: str) -> None:
        """Move a disk to the running worker of `vm`, or with "" to the service."""
        self._move(disk, self._workers[vm] if vm else None)

    def pass_client(self, export: str, sock: socket.socket, negotiation: Negotiation) -> bool:
        """Give an NBD client to the worker that owns its disk. Returns False if there is none."""
        disk = export.removesuffix(SEED)
        with self._changed:
            self._changed.wait_for(lambda: disk not in self._moving_s)
            if not (owner := self._owners.get(disk)):
                return False
        link = owner.link()
        try:
            link.pass_socket(sock, negotiation)
        except OSError:  # QEMU has noticed the worker's death first
            owner.link(lost=link).pass_socket(sock, negotiation)
        return True

    @contextmanager
    def steady(self) -> Iterator[list[str]]:
        """No disk changes owners within this context, except those yielded, whose change is stuck."""
        with self._changed:
            while any(monotonic() < since_s + ANSWER_S for since_s in _disks(self._moving_s).values()):
                self._changed.wait(1.0)
            self._lists += 1
            stuck = [*_disks(self._moving_s)]
        try:
            yield stuck
        finally:
            with self._changed:
                self._lists -= 1
                self._changed.notify_all()

    def ask_workers(
        self, topic: str, ask: Callable[[Worker, list[str]], T], timeout_s: float = 0.0
    ) -> tuple[list[T], list[str]]:
        """The workers' answers, and the disks of those without one. Nobody is asked again while overdue."""
        with self._changed:
            self._late = {call: about for call, about in self._late.items() if not call.done()}
            missing = {it for it in self.workers() if (topic, it) in self._late.values()}
            asked: dict[Supervisor, list[str]] = {}
            for disk, owner in _disks(self._owners).items():
                asked.setdefault(owner, []).append(disk)
            if self._ended.is_set():
                return [], [*_disks(self._owners)]
            calls = {
                self._threads.submit(lambda each: ask(each.worker(), asked[each]), it): it
                for it in asked.keys() - missing
            }
        wait(calls, timeout_s or ANSWER_S)
        answers = []
        with self._changed:
            for call, worker in calls.items():
                if call.done() and not isinstance(call.exception(), LinkLost):
                    answers.append(call.result())
                else:
                    missing.add(worker)
                    self._late[call] = topic, worker
            return answers, [disk for disk, owner in _disks(self._owners).items() if owner in missing]

    def _worker_of(self, vm: str) -> Supervisor:
        if vm not in self._workers:
            self._workers[vm] = Supervisor(vm, self._host, self._forks, self._ended, self._assign, self._tend)
        return self._workers[vm]

    def _assign(self, worker: Supervisor) -> set[str]:
        with self._changed:
            self._starts[worker] += 1
            return {disk for disk, owner in self._owners.items() if owner is worker}

    def _tend(self, worker: Supervisor) -> None:
        with self._changed:
            if self._users[worker]:
                return
            if worker not in self._owners.values():
                del self._workers[worker.vm], self._starts[worker]
                worker.stop()
            for disk in worker.status.resting:
                idle = monotonic() >= self._used_s.get(disk, 0.0) + IDLE_S
                if idle and self._owners.get(disk) is worker and disk not in self._moving_s:
                    self._used_s[disk] = monotonic()
                    self._threads.submit(self._take_back, disk)

    def _take_back(self, disk: str) -> None:
        try:
            self._move(disk, None, if_resting=True)
        except (LucError, OSError) as error:
            log.warning("the stopped disk %s stays with its worker: %s", disk, error)

    def _move(self, disk: str, target: Supervisor | None, *, if_resting: bool = False) -> None:
        exists = disk in self._owners or DiskFolder(self._host.disks.root, disk).has_files
        is_listed = exists and not disk.startswith(REPLICA)
        with self._changed:
            self._changed.wait_for(lambda: disk not in self._moving_s)
            source = self._owners.get(disk)
            if source is target or (if_resting and self._users[disk]):
                return
            self._moving_s[disk] = monotonic()
            self._changed.wait_for(lambda: not (is_listed and self._lists))
        try:
            self._transfer(disk, source, target, if_resting)
        finally:
            with self._changed:
                del self._moving_s[disk]
                self._changed.notify_all()

    def _transfer(
        self, disk: str, source: Supervisor | None, target: Supervisor | None, if_resting: bool
    ) -> None:
        if source:
            source.worker()  # its start is counted by now
        starts, name = self._starts[source], disk.removeprefix(REPLICA)
        with self._in_doubt(source, disk) as disks:
            if if_resting and not disks.is_resting(name):
                return
            in_use = disks.disown(name)
        with self._changed:
            if source and self._starts[source] != starts:  # the new process may have been given the disk
                source.kill()
                raise LinkLost(f"the worker of {source.vm} has restarted")
            self._owners.pop(disk, None)
            self._used_s.pop(disk, None)
            if target:
                self._owners[disk], self._used_s[disk] = target, monotonic()
        with self._in_doubt(target, disk) as disks:
            disks.adopt(name, in_use and (if_resting or disk.startswith(REPLICA)))

    @contextmanager
    def _in_doubt(self, owner: Supervisor | None, disk: str) -> Iterator[GuestDisks | Secondaries]:
        """A worker that may have missed a change of its disks is replaced by one that gets the whole list."""
        is_replica = disk.startswith(REPLICA)
        # A worker may have asked for the replica and died. Its successor starts only after this call.
        timeout_s = ANSWER_S if is_replica else None
        try:
            stack = owner.link(timeout_s).proxy(Worker).stack if owner else self.local
            yield stack.disks.replication.secondaries if is_replica else stack.disks
        except LinkLost:
            if owner:
                owner.kill()
            raise


def _disks(by_name: dict[str, T]) -> dict[str, T]:
    """Lists have no replicas, so they do not wait for them."""
    return {name: it for name, it in by_name.items() if not name.startswith(REPLICA)}
