"""Compares a disk with its replica, and repairs the copy that is known to be damaged.

1. Both hosts read each chunk at each seal and at its present state, and verify their own checksums.
2. They compare checksums of the blocks that both have. A block that a copy lacks equals the base version.
3. A suspect chunk is read again while its writes are watched. After a write, its present state is skipped.
4. Only a copy with a read error or a wrong checksum is rewritten, and the result must match its checksum.
   Without a checksum, only unreadable blocks are rewritten, and all other blocks must agree.
5. Any other difference is reported, and both copies stay as they are, unless the user has the replica
   overwritten.
6. What is left is marked in both copies, as the replica could have repaired it otherwise.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import cache, partial
from threading import Event

from lucos.common.errors import LucError, OperationFailed
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local.activity_log import UNSURE
from lucos.disks.mirrors.local.blocks import BLOCKS
from lucos.disks.mirrors.local.damage import ANY_CHUNK, HEAD, Evidence, in_copy
from lucos.disks.pools.read_errors import note_repair
from lucos.disks.replicas.follower import Follower
from lucos.disks.replicas.link import Link
from lucos.disks.replicas.protocol import After, Kind, RemoteReplica
from lucos.disks.replicas.state import Known, State, read_state
from lucos.disks.replication.roles import Replication
from lucos.disks.scrub.protocol import (
    Compare,
    Compared,
    Fetch,
    Fetched,
    Mark,
    ReplicaFailed,
    Rewrite,
    ScrubClient,
)
from lucos.disks.scrub.reader import DriveReader, Reading, checksum
from lucos.disks.scrub.verdict import Verdict, judge, marked_chunks, marks_on, record
from lucos.disks.state.guest_disk import GuestDisk

BATCH_BYTES, BATCH_CHUNKS = 8 << 20, 1 << 16
TRIES = 3

log = logging.getLogger(__name__)

Problems = dict[tuple[str, str], str]
"""Texts for users, by seal and the damaged copy's host. That host is "" for a difference."""


class Comparison:
    """Calls raise `OSError` or `LucError`. `check` raises to stop them. `alone` leaves the replica out."""

    def __init__(
        self,
        disk: GuestDisk,
        reader: DriveReader,
        replication: Replication,
        check: Callable[[], None],
        *,
        alone: bool = False,
    ) -> None:
        self._disk, self._reader, self._replication, self._check = disk, reader, replication, check
        self._mirror, self._local = reader.mirror, reader.mirror.local
        self.node = replication.node or "its host"
        replicas = () if alone else (read_state(disk.path) or State()).replicas
        if not self._mirror.seals.lasting:  # all that an asynchronous replica has in common with its disk
            replicas = tuple(it for it in replicas if not it.asynchronous)
        self._replica = known = max(replicas, key=lambda it: (it.noted, len(it.seals)), default=None)
        self._client = None
        if known:
            dialler = replication.reach(replication.address_of(known.node, known.address))
            self._client = ScrubClient(known.node, RemoteReplica(dialler, known.id), check)
        self._source, self._at_rest = self._live_source(), self._is_at_rest(known)
        self.in_sync = bool(self._source) or self._at_rest

    def close(self) -> None:
        if self._client:
            self._client.close()

    def scan(self, first: int) -> tuple[int, list[int]]:
        """Read a batch of chunks. Returns its end, and the chunks to `resolve`."""
        mine, size_bytes, end = {}, 0, first
        while end < min(first + BATCH_CHUNKS, self._local.chunks) and size_bytes < BATCH_BYTES:
            if self._local.layers.present[end]:
                self._check()
                mine[end] = self._reader.read(end)
                size_bytes += len({it.actual for it in mine[end].values()}) * self._local.chunk_bytes
            end += 1
        theirs = self._compare(first, end, mine)
        self._reader.check()
        if self.in_sync and any(HEAD not in it for chunk, it in theirs.common.items() if chunk in mine):
            raise ReplicaFailed("its replica is no longer in sync")
        found = {it for it in {*mine, *theirs.damaged} if self._problems(it, mine.get(it, {}), theirs)}
        found |= theirs.marked | marked_chunks(self._local.layers.chain.damage, first, end)
        return theirs.end, sorted(chunk for chunk in found if chunk < theirs.end)

    def resolve(self, chunk: int) -> tuple[bool, Problems]:
        """Repair a chunk as far as possible. Returns whether any was repaired, and what is left."""
        before = problems = self._examine(chunk)
        for seal, host in before:  # oldest first, as one repair may serve the later seals
            if host and (seal, host) in problems:
                # The source may share blocks with a seal that is in doubt.
                trusted = all(it[1] == host for it in problems if it[0] != seal)
                self._repair(chunk, seal, host, trusted=trusted)
                problems = self._examine(chunk)
        return any(host for _, host in before.keys() - problems.keys()), problems

    def overwrite_replica(self, chunk: int, problems: Problems) -> Problems:
        """Give the replica this host's data, unless that is damaged too. Returns the problems left."""
        for seal in self._reader.read(chunk):
            if not self._client or any(host == self.node for _, host in problems):
                break
            if any(it == seal for it, _ in problems):
                self._repair(chunk, seal, self._client.node, overwrite=True)
                problems = self._examine(chunk)
        return problems

    def mark(self, chunk: int, problems: Problems, *, trust_disk: bool) -> None:
        """Set and clear a chunk's marks. `trust_disk`: a user has decided disputes in its favour."""
        mine, before = self._reader.read(chunk), marks_on(self._local.layers.chain.damage, chunk)
        disputed = {seal for seal, host in problems if not host}
        for seal, host in problems:
            # The disk may be a copy of the replica's wrong data, with checksums of that.
            if self._client and host == self._client.node and seal in mine:
                theirs = self._client.ask(Fetch(chunk, seal), Fetched).reading
                if theirs and not theirs.unreadable and mine[seal].digest(theirs.present) == theirs.actual:
                    disputed.add(seal)
        settled = {seal for seal in mine if trust_disk or (seal == HEAD and self.in_sync)}
        self._record(chunk, judge(mine, before, disputed, settled))

    def clear_overflow(self, *, trust_disk: bool) -> None:
        """After a scrub without findings, a mark on `ANY_CHUNK` goes with the last other one of its seal."""
        lasting = (Evidence.FINAL,) if trust_disk else (Evidence.FINAL, Evidence.DISPUTED)
        damage, verdict = self._local.layers.chain.damage, Verdict()
        for seal in (HEAD, *self._mirror.seals.lasting):
            old = (marks := damage.get(seal, {})).get(ANY_CHUNK)
            verdict[seal] = old if len(marks) > 1 or (seal != HEAD and old in lasting) else None
        self._record(ANY_CHUNK, verdict)

    def _record(self, chunk: int, verdict: Verdict) -> None:
        with self._reader.kept_open():
            record(self._local.layers, chunk, verdict)
        if self._client:
            self._client.ask(
                Mark(chunk, {seal: in_copy(it) if it else None for seal, it in verdict.items()}), bool
            )

    def _examine(self, chunk: int) -> Problems:
        for _ in range(TRIES):
            self._check()
            with self._watched(chunk) as written:
                mine = self._reader.read(chunk)
                problems = self._problems(chunk, mine, self._compare(chunk, chunk + 1, {chunk: mine}))
            self._confirm()
            if not (written.is_set() and problems.pop((HEAD, ""), "")):
                break
        return problems

    def _compare(self, first: int, end: int, mine: dict[int, dict[str, Reading]]) -> Compared:
        present = {
            chunk: {seal: it.present for seal, it in found.items() if seal or self.in_sync}
            for chunk, found in mine.items()
        }
        return self._client.ask(Compare(first, end, present), Compared) if self._client else Compared(end)

    def _problems(self, chunk: int, mine: dict[str, Reading], theirs: Compared) -> Problems:
        found, other = {}, self._client.node if self._client else ""
        common, damaged = theirs.common.get(chunk, {}), theirs.damaged.get(chunk, [])
        for seal, reading in (mine or dict.fromkeys(damaged, Reading())).items():
            if reading.is_damaged:
                found[seal, self.node] = f"the copy on {self.node} is damaged"
            if seal in damaged and (seal or self.in_sync):
                found[seal, other] = f"the replica on {other} is damaged"
            elif seal in common and not reading.is_damaged:
                blocks, digest = common[seal]
                if reading.digest(blocks) != digest:
                    found[seal, ""] = f"the copies on {self.node} and {other} differ"
        return found

    def _repair(
        self, chunk: int, seal: str, host: str, *, trusted: bool = False, overwrite: bool = False
    ) -> None:
        client = self._client if seal or self.in_sync else None
        with self._watched(chunk) as written:
            base = cache(partial(self._read_base, chunk, seal))
            mine = self._reader.read(chunk).get(seal)
            theirs = client.ask(Fetch(chunk, seal), Fetched) if client else Fetched()
            target, source = (mine, theirs.reading) if host == self.node else (theirs.reading, mine)
            if not target:
                return
            if overwrite:  # even without blocks, as the checksum may be that of wrong data
                blocks = _differing_blocks(target, source, base)
            else:
                blocks = replacements(target, source, base, trusted=trusted) or None
            if blocks is None:
                return
            self._confirm()
            with self._reader.kept_open(), self._local.layers.lock, ExitStack() as paused:
                if seal == HEAD:
                    paused.enter_context(self._mirror.writes_paused())
                    if written.is_set():
                        return
                if host == self.node:
                    self._reader.rewrite(chunk, seal, blocks)
                    note_repair(self._disk.root, self._local.folder)
                    return
                if seal == HEAD and self._source:  # in order with the guest's writes
                    for block, at, size in self._local.block_ranges(chunk, sum(1 << it for it in blocks)):
                        self._source[0].change(Kind.DATA, at, size, blocks[block][:size])
                    blocks = {}  # that host only notes the repair
        if client:
            client.ask(Rewrite(chunk, seal, blocks, theirs.token, new_checksum=overwrite), bool)

    def _read_base(self, chunk: int, seal: str) -> bytes | None:
        bases = {it.id: it.base for it in self._local.layers.chain.seals}
        try:
            base = bases.get(seal) if seal else self._mirror.base
            return bytes(self._mirror.read_base(base, chunk)) if base else None
        except LucError:
            return None

    @contextmanager
    def _watched(self, chunk: int) -> Iterator[Event]:
        """The replica has all earlier writes. The event is set by a later write to the chunk."""
        written, chunk_bytes = Event(), self._local.chunk_bytes

        def note(offset: int, size_bytes: int) -> None:
            if offset // chunk_bytes <= chunk <= (offset + size_bytes - 1) // chunk_bytes:
                written.set()

        with self._mirror.watched(note):
            self._confirm()
            yield written

    def _confirm(self) -> None:
        """Raise unless what was read is complete, and the replica is still as much in sync as it was."""
        self._reader.check()
        if source := self._source:
            same = source == self._live_source() and source[0].request(source[1], After.ANSWER)()
        else:
            same = not self._at_rest or self._is_at_rest(self._replica)
        if not same:
            raise OperationFailed("its replication has changed meanwhile")

    def _live_source(self) -> tuple[Follower, Link] | None:
        primary = self._replication.primaries.get(self._disk.name)
        source = primary.repair_source() if primary else None
        return source if source and self._replica and source[0].remote.id == self._replica.id else None

    def _is_at_rest(self, replica: Known | None) -> bool:
        """Whether the disk has stopped with this replica in sync."""
        disk, state = self._disk, read_state(self._disk.path) or State()
        if not (disk.ended and disk.record.owner) or disk.left or disk.departure.in_doubt:
            return False
        sure = state.closed and next(self._local.activity.having(UNSURE), None) is None
        return sure and any(
            it == replica and it.noted and it.record and not it.behind for it in state.replicas
        )


def replacements(
    target: Reading, source: Reading | None, base: Callable[[], bytes | None], *, trusted: bool
) -> dict[int, bytes]:
    """The blocks that repair `target`, by number; none unless they are known to be right."""
    other, size = source or Reading(), len(target.data) // BLOCKS
    if target.expected:
        # The base comes last, as the store may be far away.
        choices = [target.unreadable | target.present & it for it in (0, other.readable, ~other.unreadable)]
    elif source and trusted and not (source.is_damaged and source.expected):
        common = target.readable & source.readable
        choices = [target.unreadable] if target.digest(common) == source.digest(common) else []
    else:
        return {}
    for wanted in choices:
        data, blocks = bytearray(target.data), {}
        for block in (it for it in range(BLOCKS) if (wanted & ~other.unreadable) >> it & 1):
            part = slice(block * size, (block + 1) * size)
            good = other.data if other.present >> block & 1 else base()
            if good and (target.unreadable >> block & 1 or good[part] != data[part]):
                data[part] = blocks[block] = good[part]
        if target.expected in (0, checksum(data, target.present)):
            return blocks
    return {}


def _differing_blocks(
    target: Reading, source: Reading | None, base: Callable[[], bytes | None]
) -> dict[int, bytes] | None:
    """The blocks that make `target` equal to `source`, by number; None if one of them is unknown."""
    if source is None or source.is_damaged:
        return None
    good = source.blocks()
    if lacking := target.present & ~source.present:
        if not (data := base()):
            return None
        good |= Reading(data, lacking).blocks()
    return {
        it: good[it] for it, old in target.blocks().items() if target.unreadable >> it & 1 or old != good[it]
    }


def repair_stopped(
    disk: GuestDisk, mirror: Mirror, replication: Replication, offset: int, size_bytes: int, _stack: object
) -> bool:
    """`LocalCopy.repair` for a stopped disk, which has no session with its replica."""
    chunk_bytes, end = mirror.local.chunk_bytes, min(offset + size_bytes, mirror.size_bytes)

    def check() -> None:
        if disk.mirror is not mirror:
            raise OperationFailed("the disk was closed meanwhile")

    try:
        with closing(Comparison(disk, DriveReader(mirror, is_held=True), replication, check)) as comparison:
            for chunk in range(offset // chunk_bytes, -(-end // chunk_bytes)):
                comparison.resolve(chunk)
    except (OSError, LucError) as error:
        log.error("%s: cannot repair an I/O error in bytes %d to %d: %s", disk.path, offset, end, error)
        return False
    return True
