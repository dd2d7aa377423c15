"""Keeps the worker of one VM running. A new process starts only after the last one has exited."""

from __future__ import annotations

import logging
import os
import select
import signal
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from threading import Condition, Event, Thread

from lucos.common import syscalls
from lucos.common.backoff import Backoff
from lucos.storage.workers.fork_server import ForkServer
from lucos.storage.workers.host import HOLDER_S, Host, HostSession, Status
from lucos.storage.workers.link import Link, LinkLost
from lucos.storage.workers.worker import HEARTBEAT_S, Worker

SILENT_BEATS, KILL_BEATS = 10, 30
"""Missed heartbeats after which requests fail at once, and after which the worker is killed.

They are counted, not timed, so a pause of the whole host kills nobody.
"""
START_S = 60.0
"""How long a request waits for a worker that opens its disks."""
RESTARTS = Backoff(0.1, 10.0)
STABLE_BEATS = 10
"""A worker that has run this long is restarted without a pause."""

log = logging.getLogger(__name__)


class Supervisor:
    """`assign` returns the disks of a new process. `tend` runs once per heartbeat, and must not block.

    `ended` is set when the service stops.
    """

    def __init__(
        self,
        vm: str,
        host: Host,
        forks: ForkServer,
        ended: Event,
        assign: Callable[[Supervisor], set[str]],
        tend: Callable[[Supervisor], None],
    ) -> None:
        self.vm, self.pid = vm, 0
        self.status = Status(False, [], [], {}, [])
        self._host, self._forks, self._ended, self._assign, self._tend = host, forks, ended, assign, tend
        self._changed = Condition()
        self._link: Link | None = None
        self._pidfd: int | None = None
        self._missed = self._failed_starts = 0
        self._stopping = Event()
        self.thread = Thread(target=self._run, name="supervisor", daemon=True)
        self.thread.start()

    @property
    def is_silent(self) -> bool:
        return self._missed >= SILENT_BEATS

    def link(self, timeout_s: float | None = START_S, lost: Link | None = None) -> Link:
        """Wait for a process that serves, other than the `lost` one. Raises `LinkLost`."""
        with self._changed:
            before = self._failed_starts
            self._changed.wait_for(
                lambda: (
                    self._link not in (None, lost) or self._failed_starts != before or self._stopping.is_set()
                ),
                timeout_s,
            )
            if self._link is None or self._link is lost:
                raise LinkLost(f"the worker of {self.vm} does not start")
            return self._link

    def worker(self) -> Worker:
        if self.is_silent:
            raise LinkLost(f"the worker of {self.vm} does not answer")
        return self.link().proxy(Worker)

    def stop(self) -> None:
        """Have the worker close its disks and exit. `thread` ends then."""
        with self._changed:
            self._stopping.set()
            self._changed.notify_all()
            self._signal(signal.SIGKILL if self.is_silent else signal.SIGTERM)
            self._signal(signal.SIGCONT)

    def kill(self) -> None:
        self._signal(signal.SIGKILL)

    def _signal(self, number: signal.Signals) -> None:
        with self._changed, suppress(ProcessLookupError):
            if self._pidfd is not None:
                syscalls.pidfd_send_signal(self._pidfd, number)

    def _run(self) -> None:
        pause_s, next_s = 0.0, 0.0
        while not (self._stopping.wait(pause_s) or self._ended.is_set()):
            try:
                if self._run_process() >= STABLE_BEATS:
                    next_s = 0.0
            except (OSError, RuntimeError) as error:
                log.error("the worker of %s cannot start: %s", self.vm, error)
                self._note_exit()
                if isinstance(error, ConnectionError):  # only a new service has a new fork server
                    self._ended.set()
            pause_s, next_s = next_s, RESTARTS.after(next_s)
        self.stop()

    def _run_process(self) -> int:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        link = Link(ours)

        def heard(status: Status | None) -> None:
            with self._changed:
                self._missed = 0
                if status and self._pidfd is not None:
                    self.status, self._link = status, link
                    self._changed.notify_all()

        lender = link.proxy(Worker, HOLDER_S).peers
        session = HostSession(self._host, self.vm, self._assign(self), lender, heard)
        with closing(session), closing(link):
            with theirs:
                self.pid, self._pidfd = self._forks.start(theirs)
            log.info("the worker of %s is process %d", self.vm, self.pid)
            (calls := Thread(target=link.serve, args=(session,), name="link", daemon=True)).start()
            beats = self._watch(self._pidfd)
            self._note_exit()
            calls.join()
            return beats

    def _watch(self, pidfd: int) -> int:
        (exited := select.poll()).register(pidfd, select.POLLIN)
        beats = 0
        while not exited.poll(1000 * HEARTBEAT_S):
            beats += 1
            self._missed += 1
            if self._stopping.is_set():
                self.stop()  # it may not have had its signal handler yet
            elif self._missed >= KILL_BEATS and not _waits_for_drive(self.pid):
                log.error("the worker of %s does not answer, and is killed", self.vm)
                self.kill()
            elif self._link and self._missed <= 2:
                with suppress(RuntimeError):  # no thread can start now
                    self._tend(self)
        return beats

    def _note_exit(self) -> None:
        with self._changed:
            if self._pidfd is not None:
                os.close(self._pidfd)
            self._failed_starts += self._link is None
            self._link, self._pidfd, self.pid, self._missed = None, None, 0, 0
            self._changed.notify_all()


def _waits_for_drive(pid: int) -> bool:
    """A new worker would hang as well, and would no longer know which writes are unflushed."""
    with suppress(OSError):
        for stat in Path(f"/proc/{pid}/task").glob("*/stat"):
            if stat.read_bytes().rpartition(b")")[2].split()[0] == b"D":
                return True
    return False
