"""Schedules and throttles the scrubs of a host's disks, and the checksums of new seals."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Container, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from threading import Event, Thread
from time import monotonic

from lucos.common.atomic_files import write_durably
from lucos.common.errors import LucError, Refused, UnknownObject
from lucos.disks.guest.folders import DiskFolder, disk_names
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local.blocks import PAGE_CHUNKS
from lucos.disks.mirrors.local.chain import read_chain
from lucos.disks.mirrors.local.damage import HEAD
from lucos.disks.mirrors.mirror import MirrorSettings
from lucos.disks.pools.layout import is_shared
from lucos.disks.pools.switch import recover
from lucos.disks.replicas.follower import FAILURES
from lucos.disks.replicas.secondaries import Secondaries
from lucos.disks.scrub.checksums import Checksums
from lucos.disks.scrub.comparison import Comparison, Problems
from lucos.disks.scrub.protocol import POLL_S, ReplicaFailed
from lucos.disks.scrub.reader import DriveReader
from lucos.disks.scrub.state import OVERWRITE, REQUESTED, Pass, ScrubState, load, save
from lucos.disks.state.guest_disk import GuestDisk
from lucos.disks.state.served_disks import ServedDisks

RATE_BYTES_S = 64 << 20
STEP_S = 30.0
"""A host's disks take turns of this length. Each turn saves its progress."""
IDLE_S = 60.0
FAILURES_MAX = 15
"""After this many turns without an answer, a scrub continues without the replica."""
LOGGED_MAX = 100

log = logging.getLogger(__name__)


class _Yielded(Exception):
    """Other work needs the disk."""


class _Pace:
    """Keeps one turn within `RATE_BYTES_S`, and idle half of the time."""

    def __init__(self, reader: DriveReader, must_yield: Callable[[], bool]) -> None:
        self._reader, self._must_yield = reader, must_yield
        self._began_s = self._rested_s = monotonic()

    def check(self) -> None:
        if self._must_yield():
            raise _Yielded

    def rest(self) -> bool:
        """Returns whether the turn continues."""
        self.check()
        until_s = max(
            2 * monotonic() - self._rested_s, self._began_s + self._reader.read_bytes / RATE_BYTES_S
        )
        while (left_s := until_s - monotonic()) > 0:
            time.sleep(min(left_s, POLL_S))
            self.check()
        self._rested_s = monotonic()
        return self._rested_s < self._began_s + STEP_S


class Scrubs:
    """Scrubs the disks that one process owns."""

    def __init__(self, disks: ServedDisks) -> None:
        self._disks = disks

    def request(self, disk: str, overwrite_replica: bool = False) -> None:
        """Have a scrub start from the beginning."""
        self._disks.check_answers(folder := self._disks.folder(disk))
        if not folder.exists:
            raise UnknownObject(f"no disk {disk} is on this host")
        write_durably(folder.path / REQUESTED, OVERWRITE if overwrite_replica else b"")

    def step(self, disk: str, period_s: float) -> bool:
        """Take one turn. Returns False if the disk is busy or the turn has failed."""
        folder = self._disks.folder(disk)
        with suppress(_Yielded), self._opened(folder) as (mirror, must_yield):
            reader, state = DriveReader(mirror), load(folder.path)
            pace = _Pace(reader, lambda: must_yield() or self._is_moving(folder))
            state.seen_s, state.error = state.seen_s or time.time(), ""
            requested = (folder.path / REQUESTED).exists()
            if requested or (not state.running and state.is_due(period_s)):
                overwrite = requested and (folder.path / REQUESTED).read_bytes() == OVERWRITE
                state.running = Pass(mirror.local.chunks, overwrite_replica=overwrite)
                with mirror.kept_open():
                    save(folder.path, state)
                    (folder.path / REQUESTED).unlink(missing_ok=True)
            try:
                _add_checksums(reader, state, pace)
                if state.running:
                    self._scrub(folder, reader, state, state.running, pace)
            except (OSError, LucError) as error:
                pace.check()
                state.error = error.message if isinstance(error, LucError) else str(error)
            finally:
                with mirror.kept_open():
                    save(folder.path, state)
            return not state.error
        return False

    def _scrub(self, disk: GuestDisk, reader: DriveReader, state: ScrubState, run: Pass, pace: _Pace) -> None:
        compare = partial(Comparison, disk, reader, self._disks.replication, pace.check)
        run.chunks, before = reader.mirror.local.chunks, run.cursor
        try:
            with closing(compare()) as comparison:
                if disk.record.owner and not comparison.in_sync:
                    if state.failures < FAILURES_MAX and disk.name in self._disks.replication.primaries:
                        raise ReplicaFailed("no replica is in sync")
                    run.uncompared = True
                _advance(comparison, reader.mirror, run, pace)
                state.failures = 0 if comparison.in_sync else state.failures
        except ReplicaFailed:
            state.failures = 1 if run.cursor > before else state.failures + 1
            if state.failures <= FAILURES_MAX:
                raise
            run.uncompared = True
            _advance(compare(alone=True), reader.mirror, run, pace)
        if run.cursor >= run.chunks:
            state.finish(run)

    @contextmanager
    def _opened(self, folder: GuestDisk) -> Iterator[tuple[Mirror, Callable[[], bool]]]:
        """The mirror, and a test whether to let go of it. A closed disk is opened only for this turn."""
        disks = self._disks
        if self._is_moving(folder) or not disks.is_whole(folder):
            raise _Yielded
        if mirror := folder.mirror:
            yield mirror, lambda: folder.mirror is not mirror
            return
        with disks.locks.if_free(folder.name) as free:
            if not (free and folder.ended and folder.exists) or folder.served or folder.disowned:
                raise _Yielded
            recover(folder, disks.blobs)
            with closing(Mirror.open(folder.path, disks.blobs, MirrorSettings(merge=False))) as own:
                yield own, partial(disks.locks.is_wanted, folder.name)

    def _is_moving(self, folder: GuestDisk) -> bool:
        primary = self._disks.replication.primaries.get(folder.name)
        return folder.left or bool(primary and primary.is_migrating)


def _advance(comparison: Comparison, mirror: Mirror, run: Pass, pace: _Pace) -> None:
    while run.cursor < run.chunks:
        end, suspects = comparison.scan(run.cursor)
        for chunk in suspects:
            repaired, problems = comparison.resolve(chunk)
            if problems and run.overwrite_replica:
                problems = comparison.overwrite_replica(chunk, problems)
                repaired |= not problems
            run.repaired_chunks += repaired
            text = _describe(problems, chunk * mirror.local.chunk_bytes) if problems else ""
            run.problem = run.problem or text  # first, as a full drive may refuse the marks
            comparison.mark(chunk, problems, trust_disk=run.overwrite_replica)
            if problems:
                run.damaged_chunks += 1
                run.needs_replica |= any(host != comparison.node for _, host in problems)
                if run.damaged_chunks <= LOGGED_MAX:
                    log.error(
                        "%s: %s; seals: %s", mirror.local.folder, text, [it for it, _ in problems if it]
                    )
            run.cursor = chunk + 1
        if end >= run.chunks and not run.damaged_chunks:
            comparison.clear_overflow(trust_disk=run.overwrite_replica)
        run.cursor = end
        if not pace.rest():
            return


def _describe(problems: Problems, offset: int) -> str:
    where = "" if any(seal == HEAD for seal, _ in problems) else " of a checkpoint"
    return f"{' and '.join(dict.fromkeys(problems.values()))} at byte {offset}{where}"


def _add_checksums(reader: DriveReader, state: ScrubState, pace: _Pace) -> None:
    """Reads only the chunks that new seals have changed."""
    local = reader.mirror.local
    if not state.summing:
        if (seals := local.layers.chain.lasting) <= state.summed:
            return
        state.summing, state.sum_cursor = seals, 0
    while state.sum_cursor < local.chunks:
        end = min(state.sum_cursor + PAGE_CHUNKS, local.chunks)
        with reader.kept_open():
            missing = Checksums(local.layers).inherit(state.sum_cursor, end)
        for chunk in missing:
            reader.read(chunk)
            state.sum_cursor = chunk + 1
            if not pace.rest():
                return
        state.sum_cursor = end
        if not pace.rest():
            return
    state.summed, state.summing = state.summing, frozenset()


def _sum_replica(replica: str, secondaries: Secondaries) -> bool:
    with suppress(_Yielded, Refused), secondaries.visited(replica) as (mirror, _):
        reader, state = DriveReader(mirror), load(mirror.local.folder)
        try:
            _add_checksums(reader, state, _Pace(reader, partial(secondaries.locks.is_wanted, replica)))
        finally:
            save(mirror.local.folder, state)
        return True
    return False


class Scrubber:
    """The host's schedule. `step` is `Scrubs.step` in the disk's process. `period_s` is 0 for no schedule.

    Opening or closing a mirror restarts its move to another pool, so those that are `moving` wait.
    """

    def __init__(
        self,
        disks: ServedDisks,
        step: Callable[[str, float], bool],
        moving: Callable[[], Container[str]],
        period_s: float,
    ) -> None:
        self._disks, self._step, self._moving, self._period_s = disks, step, moving, period_s
        self._secondaries = disks.replication.secondaries
        self._closing = Event()

    def start(self) -> None:
        Thread(target=self._run, name="scrub", daemon=True).start()

    def close(self) -> None:
        """A running turn ends when its disk is closed."""
        self._closing.set()

    def round(self) -> bool:
        """Give each disk and replica a turn, if it needs one. Returns whether any has advanced."""
        root, advanced = self._disks.root, False
        turns = [(self._tend_disk, DiskFolder(root, name)) for name in disk_names(root)]
        for tend, folder in (*turns, *((self._tend_replica, it) for it in self._secondaries.all_folders())):
            try:
                key = folder.record.pool
                if not (self._closing.is_set() or is_shared(key) or self._disks.pools.problem(key)):
                    advanced |= folder.exists and folder.name not in self._moving() and tend(folder)
            except Exception as error:  # the other disks still get their turns
                expected = isinstance(error, FAILURES)
                log.warning("the scrub of %s waits: %s", folder.name, error, exc_info=not expected)
        return advanced

    def _tend_disk(self, folder: DiskFolder) -> bool:
        state = load(folder.path)
        due = state.running or state.is_due(self._period_s) or (folder.path / REQUESTED).exists()
        return bool(due or self._lacks_checksums(folder, state)) and self._step(folder.name, self._period_s)

    def _tend_replica(self, folder: DiskFolder) -> bool:
        due = self._lacks_checksums(folder, load(folder.path))
        return due and self._secondaries.in_owner(folder.name, partial(_sum_replica, folder.name))

    def _lacks_checksums(self, folder: DiskFolder, state: ScrubState) -> bool:
        return bool(self._period_s and read_chain(folder.path).lasting - state.summed)

    def _run(self) -> None:
        while not self._closing.wait(IDLE_S):
            with suppress(OSError):  # the health probes report a failed drive
                while self.round():
                    pass
