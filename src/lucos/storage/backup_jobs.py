"""Runs each backup, restore and scrub in a child process, so that guests' I/O is not delayed.

The child is `backup`. It reads its request from stdin, so that no key appears in its arguments, and writes
`Report`s. It exits when stdin closes.
"""

from __future__ import annotations

import logging
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from threading import Event, Lock, Thread
from typing import Any, TypeVar

import msgspec

from lucos.common.errors import LucError, OperationFailed, Refused
from lucos.common.jsonlines import Failure, encode_line
from lucos.disks.service.control import Operation, Request, request
from lucos.images.blobs import Blobs
from lucos.images.blobs.maintenance import scrub
from lucos.model.ready import ready
from lucos.storage import protocol
from lucos.storage.backups.known_targets import KnownTargets
from lucos.storage.backups.restores import Following, available_bytes, restores_in, update
from lucos.storage.repository import Pruned, Target

FOLLOWERS = 4
"""Restored disks whose data is copied at once."""
RETRY_S, RETRY_MAX_S = 5.0, 600.0
POLL_S = 300.0
"""Interval at which a host checks for restores abandoned by a host that left."""
CANCEL_S = 10.0
"""Grace period for a cancelled job to end its session. Otherwise this host's next job does that."""

T = TypeVar("T")

log = logging.getLogger("lucos.images")


@request("follow")
class Follow(Request[None]):
    """Copy the data of a restored blob into the store."""

    blob: str


@ready
class Report(msgspec.Struct, omit_defaults=True):
    progress: tuple[str, int, int] | None = None
    result: msgspec.Raw = msgspec.Raw()
    failure: Failure | None = None


@dataclass
class _Job:
    process: subprocess.Popen[bytes]
    outcome: Future[Any] = field(default_factory=Future)
    progress: tuple[str, int, int] = ("starting", 0, 0)


class BackupJobs:
    """Runs backup jobs until `close`. `command` starts the process of a job."""

    def __init__(self, blobs: Blobs, targets: KnownTargets, command: Callable[[], list[str]]) -> None:
        self._blobs = blobs
        self._targets = targets
        self._command = command
        self._jobs: dict[str, _Job] = {}
        self._waiting: dict[str, str] = {}
        """Restores that are not lazy, and the blobs for which they wait."""
        self._retries: dict[str, tuple[float, float]] = {}
        """By blob: the least time between two starts of its follower, and when the next may be."""
        self._copied: set[str] = set()
        self._left = False
        self._scrub_due_s = time.monotonic() + scrub.INTERVAL_S
        self._scrub_error = ""
        self._lock = Lock()
        self._closing, self._changed = Event(), Event()
        self._thread = Thread(target=self._follow_all, name="restores", daemon=True)
        self._thread.start()

    @property
    def operations(self) -> list[Operation]:
        def in_process(kind: type[Request[Any]]) -> Operation:
            return Operation(kind, lambda **fields: self._run(fields["job"], kind(**fields)))

        return [
            in_process(protocol.BackUp),
            in_process(protocol.VerifyBackups),
            in_process(protocol.ScrubTarget),
            in_process(protocol.ScrubStore),
            Operation(protocol.ScrubTrouble, self.scrub_trouble),
            in_process(protocol.CompareDisk),
            Operation(protocol.PruneBackups, lambda **fields: self._prune(protocol.PruneBackups(**fields))),
            Operation(protocol.RestoreRoom, self._available),
            Operation(protocol.RestoreDisk, lambda **fields: self._restore(protocol.RestoreDisk(**fields))),
            Operation(protocol.UseTargets, self._use),
            Operation(protocol.Restores, self._restores),
            Operation(protocol.BackupJobs, self._progress),
            Operation(protocol.CancelBackupJob, self._cancel),
        ]

    def adopt(self, node: str) -> None:
        """Take over the restores of a removed host. If `node` is this host, release its restores."""
        leaves = node == self._blobs.node
        self._left |= leaves
        for restore in restores_in(self._blobs):
            if restore.state.node == node:
                self._cancel(restore.blob)
                update(self._blobs, restore, node="" if leaves else self._blobs.node)
                self._changed.set()

    def scrub_trouble(self) -> str:
        found = [*map(scrub.trouble, stores := scrub.local_stores(self._blobs))]
        return "; ".join(filter(None, [*found, self._scrub_error])) if stores else ""

    def close(self) -> None:
        with self._lock:
            self._closing.set()
            jobs = [*self._jobs.values()]
        self._changed.set()
        for job in jobs:
            job.process.kill()
        for job in jobs:
            with suppress(TimeoutError):  # a share that hangs holds its process
                job.outcome.exception(RETRY_S)
        self._thread.join()

    def _prune(self, asked: protocol.PruneBackups) -> Pruned:
        for restore in restores_in(self._blobs) if asked.abandon else ():
            if restore.session in asked.abandon:
                why = f"the session {restore.session} keeps the data that {restore.state.ve} has yet to get"
                raise Refused(why, hint="it ends by itself, also if its host was removed")
        return self._run(asked.job, asked)

    def _available(self) -> int | None:
        left_bytes = sum(
            each.total_bytes - each.done_bytes for each in self._restores() if each.into == "store"
        )
        return None if (available := available_bytes(self._blobs)) is None else max(available - left_bytes, 0)

    def _use(self, targets: list[Target]) -> None:
        self._targets.keep_only(targets, lambda: [each.place for each in restores_in(self._blobs)])

    def _restore(self, asked: protocol.RestoreDisk) -> int:
        self._targets.add([asked.target])
        try:
            number = self._run(asked.job, asked)
        finally:
            self._changed.set()
        for restore in () if asked.lazy else restores_in(self._blobs):
            if restore.state.image == asked.image:
                self._waiting[asked.job] = restore.blob
                try:
                    self._run(restore.blob, Follow(restore.blob))
                finally:
                    self._waiting.pop(asked.job, None)
        return number

    def _restores(self) -> list[Following]:
        return [restore.state for restore in restores_in(self._blobs)]

    def _progress(self) -> dict[str, tuple[str, int, int]]:
        with self._lock:
            found = {name: job.progress for name, job in self._jobs.items()}
        return found | {name: found[blob] for name, blob in {**self._waiting}.items() if blob in found}

    def _cancel(self, job: str) -> None:
        if running := self._jobs.get(self._waiting.get(job, job)):
            running.process.terminate()
            try:
                running.outcome.exception(CANCEL_S)
            except TimeoutError:
                running.process.kill()

    def _run(self, name: str, asked: Request[T]) -> T:
        result: T = self._start(name, asked).outcome.result()
        return result

    def _start(self, name: str, asked: Request[Any]) -> _Job:
        with self._lock:
            if self._closing.is_set():
                raise Refused("the disk service is ending", hint="try again")
            if name not in self._jobs:
                process = subprocess.Popen(self._command(), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
                job = self._jobs[name] = _Job(process)
                Thread(target=self._attend, args=(name, job, asked), name="backup", daemon=True).start()
            return self._jobs[name]

    def _attend(self, name: str, job: _Job, asked: Request[Any]) -> None:
        process, last = job.process, Report()
        assert process.stdin is not None
        assert process.stdout is not None
        with suppress(BrokenPipeError, msgspec.DecodeError), process:  # if it was killed
            process.stdin.write(encode_line((asked.op, asked)))
            process.stdin.flush()
            for line in process.stdout:
                last = msgspec.json.decode(line, type=Report)
                job.progress = last.progress or job.progress
        with self._lock:
            del self._jobs[name]
        if last.result:
            job.outcome.set_result(asked.answers.decode(last.result))
            return
        code = process.wait()
        how = f"was killed by signal {-code}" if code < 0 else f"ended with status {code}"
        lost = OperationFailed(f"the process of this job {how}", hint="journalctl -u luc-disks; try again")
        job.outcome.set_exception(last.failure.error() if last.failure else lost)

    def _follow_all(self) -> None:
        # Delayed: hosts boot together, and a store queried too early counts as unreachable for VMs too.
        pause_s = RETRY_S
        while True:
            self._changed.wait(pause_s)
            self._changed.clear()
            if self._closing.is_set():
                return
            try:
                self._scrub_if_due()
                pause_s = RETRY_S if self._follow() else POLL_S
            except (LucError, OSError) as error:
                log.debug("restores continue later: %s", error)
                pause_s = RETRY_S
            except Exception:
                log.exception("cannot follow the restores")
                pause_s = POLL_S

    def _scrub_if_due(self) -> None:
        def ended(outcome: Future[None]) -> None:
            error = outcome.exception()
            self._scrub_error = f"the scrub of the image store failed: {error}" if error else ""

        if time.monotonic() >= self._scrub_due_s and scrub.local_stores(self._blobs):
            self._scrub_due_s = time.monotonic() + scrub.INTERVAL_S
            self._start("scrub", protocol.ScrubStore("scrub")).outcome.add_done_callback(ended)

    def _follow(self) -> bool:
        """Start followers for this host's restores. Whether there are any."""
        if self._left:
            return False
        self.adopt("")
        own = {it.blob: it.state for it in restores_in(self._blobs) if it.state.node == self._blobs.node}
        copied = {blob for blob, state in own.items() if state.done_bytes == state.total_bytes}
        for blob in copied - self._copied:
            self._retries.pop(blob, None)
        self._copied = copied
        self._retries = {blob: self._retries.get(blob, (0.0, 0.0)) for blob in own}
        available = FOLLOWERS - sum(blob in self._jobs for blob in own)
        due = [blob for blob in own if blob not in self._jobs and self._retries[blob][1] <= time.monotonic()]
        for blob in due[: max(available, 0)]:
            pause_s = min(max(RETRY_S, 2 * self._retries[blob][0]), RETRY_MAX_S)
            self._retries[blob] = pause_s, time.monotonic() + pause_s
            self._start(blob, Follow(blob)).outcome.add_done_callback(lambda _: self._changed.set())
        return bool(own)
