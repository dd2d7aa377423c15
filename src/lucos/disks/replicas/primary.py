"""The primary side of disk replication: sends each change to the replicas, and keeps one in sync.

Invariant: every flush reaches each replica that is recorded as in sync. A flush either gets that replica's
acknowledgement, or first withdraws the record. The disk is then degraded.
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from threading import Condition, Event, Lock, RLock, Thread
from time import monotonic
from typing import NamedTuple, Protocol

from lucos.common.backoff import Backoff
from lucos.common.errors import LucError, OperationFailed, Unreachable
from lucos.common.plain import amount
from lucos.disks.guest.generations import Superseded
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.local.activity_log import COOLED, HOT, UNSURE
from lucos.disks.mirrors.local.chain import Seal
from lucos.disks.mirrors.local.masks import DIRTY, ELSEWHERE, FROZEN, LOST, TAKEN
from lucos.disks.nbd.core.channel import Channel
from lucos.disks.pools.layout import shared_pool_of
from lucos.disks.replicas.bitmap import DIFFERS, SUSPECT
from lucos.disks.replicas.choice import Policy, Rank, candidates, rank
from lucos.disks.replicas.follower import FAILURES, Follower, Receipt
from lucos.disks.replicas.link import PIECE_BYTES, Link
from lucos.disks.replicas.protocol import After, Kind, Probe, RemoteReplica, Unheard, new_id
from lucos.disks.replicas.records import Holder
from lucos.disks.replicas.resync import Resync
from lucos.disks.replicas.seal_copy import begin_replay
from lucos.disks.replicas.state import Known, State, read_state, write_state
from lucos.disks.replicas.writeback import LONG_BYTES, WriteBack
from lucos.images.disk import Range
from lucos.images.peers import Peer
from lucos.images.stores.base import NoObject
from lucos.images.stores.wire import Dialler
from lucos.model.vm.durability import replica_wait_s
from lucos.model.vm.pools import DEFAULT_POOL

POLL_S, SOON_S = 2.0, 0.05
PATIENCE_S = 8.0
"""How long after a replica's last answer flushes wait for one. Then the disk is degraded."""
FAILURES_MAX, BREAKS_MAX = 3, 10
"""How many sessions in a row may end without progress: by an error, and by the network."""
RECONNECT = Backoff(SOON_S, 10.0)
HOSTS_TRIED, SEARCH_S = 4, 10.0
FLUSH_S, PENDING_MAX = 30.0, 65536
"""The time and the number of pending chunks after which a replica is flushed without the guest."""
PLACE_S = 30.0
"""Interval for checking that the replica's host still has the disk's pool."""
RECHECK_S = 300.0
"""Interval for re-reading the replica's record, as the registry may have been restored from a backup."""
UNASKED_S, ANNOUNCED_S = 600.0, 86_400.0
"""A pre-copy pauses after this long without a status request: before and during the memory transfer."""
_DATA, _ZEROS, _HOLE = int(Kind.DATA), int(Kind.ZEROS), int(Kind.HOLE)

log = logging.getLogger(__name__)


class Neighbours(Protocol):
    """The other hosts. `copy_bytes_s` limits a resync; 0 for no limit."""

    copy_bytes_s: float

    @property
    def site(self) -> str: ...
    @property
    def informed(self) -> bool:
        """Whether `nearest` is known yet."""

    def nearest(self) -> list[Peer]: ...
    def vm_of(self, disk: str) -> str: ...

    def reach(self, address: str) -> Dialler: ...


class HandoverResult(NamedTuple):
    """The `replicas` of a disk that is handed over. `replica`, on the next host, lacks the flagged chunks."""

    replicas: State
    replica: str = ""
    lacking: bytes = b""


class Primary:
    """Replicates a mirror, as its `Tap`, until `close`. Without a `holder` it only serves a migration.

    `inherited` is the replica state from the disk's former host.
    With `finished`, it only updates an asynchronous replica, for which no flush waits. It calls that at each
    poll once this is done, or no host takes the replica.
    """

    def __init__(
        self,
        mirror: Mirror,
        neighbours: Neighbours,
        holder: Holder | None,
        policy: Policy,
        inherited: State | None = None,
        finished: Callable[[], object] | None = None,
    ) -> None:
        self.mirror, self.holder, self.policy = mirror, holder, policy
        self._neighbours = neighbours
        self._finished, self._updated = finished, False
        self._shared = bool(shared_pool_of(mirror.local.folder))
        self._block_bytes = mirror.local.block_bytes
        self._write_back = WriteBack(mirror.fd)
        self._followers: tuple[Follower, ...] = ()
        self._replicas: tuple[Follower, ...] = ()  # those of them that are not only for a move
        self._destination: Follower | None = None
        self._paused: Follower | None = None  # an earlier destination, whose `behind` is kept up to date
        self._destination_address, self._asked_s, self._announced = "", 0.0, False
        self._reconnect_s = self._reconnect_pause_s = 0.0
        self._resyncs: list[Thread] = []
        self._polling = RLock()  # for changes of these
        self._recording = Lock()  # for changes of records
        self._reading = Lock()  # so that a block which was read later is sent later
        self._sealing: set[str] = set()  # seals whose confirmations are awaited
        self._changed = Condition()
        self._wake, self._closing = Event(), Event()
        self._strays = holder is not None
        self._exposed_s = monotonic()
        self._search_s = self._checked_s = self._place_s = -inf
        self._trouble = ""
        self._saved: object = None
        self._without_pool: set[str] = set()  # hosts of replicas
        self._superseded_s = -inf
        if holder and (state := inherited or read_state(mirror.local.folder)):
            self._resume(state, inherited=inherited is not None)
        if mirror.base.data_in == "pool" and not (self._had_replica() or self._shared):
            self._exposed_s = -inf  # a clone's first replica takes a full copy
        mirror.tap(self)
        self._mark_missed()  # after the tap, as a guest may run
        self._thread = Thread(target=self._run, name="replicate", daemon=True)
        self._thread.start()

    # --- The guest --------------------------------------------------------------------------------------

    def write(self, offset: int, data: memoryview) -> None:
        size_bytes = len(data)
        if (offset | size_bytes) % self._block_bytes or size_bytes > PIECE_BYTES:
            self._read_back(offset, offset + size_bytes)
            return
        for follower in self._followers:
            follower.change(_DATA, offset, size_bytes, data)
        if size_bytes >= LONG_BYTES:
            self._write_back.note(offset, size_bytes)

    def write_batch(self, ranges: Sequence[Range], changes: memoryview) -> None:
        with self._reading:
            for follower in self._followers:
                follower.change_many(ranges, changes)

    def lend(self, grant: Callable[[Channel | None], None]) -> None:
        """No follower but the lent one hears of the writes that the core flushes."""
        followers = self._followers
        if len(followers) == 1 and followers[0].record and not (self._strays or self._shared):
            followers[0].lend(grant)

    def zero(self, offset: int, size_bytes: int, punch: bool) -> None:
        end = offset + size_bytes
        first = min(offset + -offset % self._block_bytes, end)
        last = max(end - end % self._block_bytes, first)
        self._read_back(offset, first)
        self._read_back(last, end)
        for follower in self._followers if first < last else ():
            follower.change(_HOLE if punch else _ZEROS, first, last - first)

    def _read_back(self, begin: int, end: int) -> None:
        """Send the whole blocks that a range touches, as the file has them."""
        if begin < end and self._followers:
            self.mirror.block_map.collect()  # the core may have read the same blocks before this change
            end = min(end + -end % self._block_bytes, self.mirror.size_bytes)
            for at in range(begin - begin % self._block_bytes, end, PIECE_BYTES):
                with self._reading:
                    data = os.pread(self.mirror.fd, min(PIECE_BYTES, end - at), at)
                    for follower in self._followers:
                        follower.change(_DATA, at, len(data), data)

    def flush(self, local: Callable[[], None]) -> bool:
        if self.holder is None or self.is_asynchronous:
            local()
            return not self.is_asynchronous
        if self._shared:  # a diskless replica may clone the disk as soon as it has answered
            local()
        replicas, strays = self._replicas, self._strays
        receipts = [follower.begin_flush() for follower in replicas if follower.record]
        try:
            if not self._shared:
                local()
        finally:
            answered = [receipt() for receipt in receipts]
        if answered and all(answered) and not strays:
            return len(answered) == len(replicas)
        try:
            self._do_without()
        except LucError as error:
            raise OSError(errno.EIO, error.message) from error
        return not self._replicas

    def _do_without(self) -> None:
        """Complete a flush by withdrawing the records of the replicas that do not confirm it."""
        self.wait_in_sync()
        answered = {follower for follower in self._replicas if follower.record and follower.confirm()}
        if self._strays or any(each.record and each not in answered for each in self._replicas):
            with self._recording:
                recorded = [follower for follower in self._replicas if follower.record]
                self._keep_on_record([each for each in recorded if each in answered or each.confirm()])

    def _keep_on_record(self, kept: Sequence[Follower]) -> None:
        """Withdraw the records of all replicas except `kept`. The caller holds `_recording`."""
        others = [follower for follower in self._replicas if follower.record and follower not in kept]
        if self.holder and (others or self._strays):
            for follower in others:
                follower.noted = False  # the answer may get lost
            self.holder.withdraw({each.record for each in kept}, {each.record for each in others})
            for follower in others:
                follower.record = ""
            self._strays = False
            self._wake.set()

    # --- The agent --------------------------------------------------------------------------------------

    def wait_in_sync(self) -> None:
        """Wait until a replica is in sync and recorded, or the disk is degraded."""

        def is_over() -> bool:
            recorded = [follower for follower in self._replicas if follower.record]
            safe = recorded and not self._strays and all(follower.in_sync for follower in recorded)
            return bool(safe) or self._closing.is_set() or self._patience_s() <= 0.0

        with self._changed:
            while not is_over():
                self._changed.wait(self._patience_s())

    @property
    def replica(self) -> str:
        """The host whose replica is in sync and recorded; "" for none."""
        return next((each.node for each in self._replicas if each.in_sync and each.noted), "")

    def repair_source(self) -> tuple[Follower, Link] | None:
        """The session of a replica that is in sync, and has data of its own."""
        links = ((each, each.link) for each in self._replicas if not self.is_asynchronous)
        return next(
            ((each, link) for each, link in links if link and link.in_sync and not each.diskless), None
        )

    @property
    def is_asynchronous(self) -> bool:
        return self._finished is not None

    @property
    def is_idle(self) -> bool:
        return self.holder is None and self._destination is None and self._paused is None

    @property
    def recorded_replica(self) -> str:
        """The host whose replica has missed no flush, even if it has no session now; "" for none."""
        return next((each.node for each in self._replicas if each.record and each.worth_keeping), "")

    @property
    def is_migrating(self) -> bool:
        return self._destination is not None

    @property
    def replica_leaves(self) -> bool:
        return bool(node := self.replica) and self._rank(node) is Rank.LEAVING

    @property
    def progress(self) -> str:
        """The progress of a resync, as text for users; "" if none runs."""
        coming = [each for each in self._replicas if _advances(each) and not each.in_sync]
        best = min(coming, key=lambda follower: follower.left_bytes, default=None)
        return f"copying it to {best.node}: {amount(best.left_bytes)} left" if best else ""

    @property
    def risk(self) -> str:
        """Why the disk is degraded, as text for users; "" if it is not."""
        if self.holder is None or self.is_asynchronous:
            return ""
        node = self.replica
        if node in self._without_pool:
            return self.progress or f"its replica is on {node}, which lacks the pool {self.policy.pool}"
        if self.policy.other_site and any(it.diskless and it.node == node for it in self._replicas):
            return f"{node} mounts the same shared pool, so no other site has a copy"
        peer = self._peer(node)
        if node and not (self.policy.other_site and peer and peer.site == self._neighbours.site):
            return ""
        if progress := self.progress:
            return progress
        if node:
            return "no host of another site takes its replica"
        if not self.mirror.whole:
            return "it is still coming from its former host"
        for each in self._replicas:
            if each.awaited and monotonic() - each.heard_s < PATIENCE_S:
                return f"after a migration, the old disk on {each.node} is becoming its replica"
        troubles = [f"{each.node} {_failure(each.error)}" for each in self._replicas if not each.in_sync]
        return "; ".join(filter(None, dict.fromkeys((*troubles, self._trouble)))) or "it has no replica yet"

    def change(self, holder: Holder | None, policy: Policy) -> None:
        """Begin or end replication, or change its policy. After a `LucError` all is as before."""
        with self._polling:
            if holder is None and self.holder:
                with self._recording:
                    self._keep_on_record([])
                    self.holder.tidy()
                    self.holder = None
                for follower in self._replicas:
                    self._remove(follower)
            elif holder and self.holder is None:
                self.mirror.tap(self)
                self._strays, self._exposed_s, self.holder = True, monotonic(), holder
            self.policy, self._search_s = policy, -inf
        self._notify()

    def leave_behind(self) -> None:
        """End replication, but keep the replicas as stale ones. `close` must follow."""
        with self._polling, self._recording:
            self._keep_on_record([])
            self._end()

    # --- Seals ------------------------------------------------------------------------------------------

    def seal(self, seal: str) -> str:
        """Seal the disk and its copies between the same two writes. Returns the `replica`, if that has it."""
        receipts: list[Receipt] = []

        def in_sync() -> list[tuple[Follower, Link]]:
            links = ((each, each.link) for each in self._followers)
            return [(each, link) for each, link in links if link and link.in_sync and not link.detached]

        def send(made: Seal, modified: bytes) -> None:
            receipts.extend(follower.send_seals(link, made, modified) for follower, link in in_sync())

        if self.holder and not self.is_asynchronous:
            self.wait_in_sync()
        for follower, link in in_sync():  # or the guest's writes would wait for this flush
            follower.request(link, After.FLUSH, patient=True)()
        self._sealing.add(seal)
        try:
            self.mirror.seal(seal, sealed=send)
        finally:
            for receipt in receipts:
                receipt()
            self._sealing.discard(seal)
        return next((it.node for it in self._replicas if it.in_sync and it.noted and seal in it.seals), "")

    @property
    def replicated_seals(self) -> frozenset[str]:
        """The seals of the replica that is in sync, or that flushes still wait for."""
        waiting = self._patience_s() > 0.0
        found = (it.seals for it in self._replicas if it.record and (waiting or (it.in_sync and it.noted)))
        return next(found, frozenset())

    @property
    def seals_under_way(self) -> bool:
        """Whether a replica that gets the seals is about to be in sync."""
        syncing, waiting = (it for it in self._replicas if not it.noted), self._patience_s() > 0.0
        return any(_advances(it) or (it.awaited and waiting and not it.failures) for it in syncing)

    # --- Moves ------------------------------------------------------------------------------------------

    def replicate_to(self, peer: Peer) -> None:
        """Start a replica on the policy's `host`, unless it has one. Raises `LucError`."""
        with self._polling:
            try:
                if all(follower.node != peer.name for follower in self._replicas):
                    self._create(peer.name, peer.address, self._neighbours.copy_bytes_s, replica=True)
            except FAILURES as error:
                raise _not_copied(error, passing=False) from None

    def precopy(self, address: str, rate_bytes_s: float) -> int | None:
        """Sync the disk to the host at `address`. Returns the bytes left; None if done or unsupported.

        Raises `Unreachable` during an outage, after which the copy continues. Other errors are final.
        """
        with self._polling:
            if self._closing.is_set():
                raise OperationFailed("its disk was closed meanwhile")
            if address != self._destination_address or (self._is_copy_lost() and not self._announced):
                self.cancel()
            self._destination_address, self._asked_s = address, monotonic()
            try:
                follower = self._destination = self._destination or self._follower_at(address, rate_bytes_s)
            except Unheard:
                return None
            except FAILURES as error:
                raise _not_copied(error, passing=isinstance(error, OSError)) from None
            if (
                follower.failures >= (BREAKS_MAX if follower.is_unreachable else FAILURES_MAX)
                and follower.error
            ):
                raise _not_copied(follower.error, passing=False)
            self._reconnect(follower, rate_bytes_s)
            if follower.link or self._is_copy_lost() or (follower.awaited and not self._is_overdue(follower)):
                return None if follower.in_sync else follower.left_bytes
            raise _not_copied(follower.error, passing=True)

    def _is_copy_lost(self) -> bool:
        follower = self._destination
        return (
            follower is not None and isinstance(follower.error, NoObject) and follower not in self._replicas
        )

    def _reconnect(self, follower: Follower, rate_bytes_s: float) -> None:
        if follower.link is None and monotonic() >= self._reconnect_s:
            self._connect(follower, rate_bytes_s)
            self._reconnect_pause_s = RECONNECT.after(self._reconnect_pause_s)
            self._reconnect_s = monotonic() + self._reconnect_pause_s
        elif follower.link and not follower.failures:
            self._reconnect_s = self._reconnect_pause_s = 0.0

    def announce(self, address: str) -> str:
        """The id of the replica at `address` that may take the disk over, or ""."""
        if (follower := self._destination) is None or address != self._destination_address:
            return ""
        self._announced = True
        return follower.remote.id

    def cancel(self) -> None:
        """Pause the pre-copy of a migration. The next one to that host resumes it."""
        with self._polling:
            follower, self._destination, self._announced = self._destination, None, False
            self._reconnect_s = self._reconnect_pause_s = 0.0
            if follower is None or follower in self._replicas:
                return
            useless = follower.diskless or isinstance(follower.error, NoObject) or self._closing.is_set()
            if useless or not follower.precopy_of:
                self._remove(follower)
                return
            self._paused = follower
            if link := follower.link:
                follower.lose(link, None)

    def _discard_paused(self) -> None:
        follower, self._paused = self._paused, None
        if follower:
            self._remove(follower)
            Thread(target=_drop, args=(follower,), name="replica-drop", daemon=True).start()

    def _expire_precopy(self) -> None:
        if self._destination and monotonic() - self._asked_s > (
            ANNOUNCED_S if self._announced else UNASKED_S
        ):
            self.cancel()
        if self._paused and not self._paused.is_resumable:
            self._discard_paused()
            if self.is_idle:  # a tap keeps the guest's flushes off the fast path
                self.mirror.tap(None)

    def hand_over(self, replica: str) -> HandoverResult:
        """Stop replicating a frozen disk. Its records pass to the destination, which has `replica`."""
        answered = self._end()
        with self._recording:
            rest = [each for each in self._replicas if each.remote.id != replica and each in answered]
            kept = [follower for follower in rest if follower.noted][:1]
            strays = self._strays or self.holder is None
            strays |= any(each.record for each in self._replicas if each not in kept)
            state = State(
                tuple(self._known(follower, behind=False) for follower in kept), strays, closed=True
            )
            self.holder = None  # the guest's former QEMU flushes once more
        for follower in (each for each in self._followers if each.remote.id == replica):
            self._paused = None if follower is self._paused else self._paused
            with follower.lock:
                return HandoverResult(
                    state, replica, follower.behind.flags() if follower.behind.count else b""
                )
        return HandoverResult(state)

    def close(self) -> None:
        """Stop replicating and save the state, once the disk takes no more writes."""
        if self._destination and not self._announced:
            self.cancel()
        self._end()
        self._thread.join()
        with self._polling:
            self._cut_all()
            for resync in self._resyncs:
                resync.join()
            self._discard_paused()
            with suppress(OSError):  # then the next one goes by the activity log
                self._save(closed=True)

    # --- In the background ------------------------------------------------------------------------------

    def poll(self) -> None:
        """Keep the sessions alive, find a replica if one is lacking, and put it on record."""
        with self._polling:
            if self._closing.is_set() or monotonic() < self._superseded_s:
                return
            self._expire_precopy()
            self.mirror.block_map.collect()
            for follower in self._followers:
                if link := follower.link:
                    self._tend(follower, link)
                # A new session would mark the complete replica of a closing disk as partial.
                if follower.link is None and follower in self._replicas and not self._closing.is_set():
                    self._connect(follower, self._neighbours.copy_bytes_s)
            self._resyncs = [resync for resync in self._resyncs if resync.is_alive()]
            try:
                if self.holder:
                    self._replicate(self.holder)
            except (LucError, OSError) as error:
                if (why := _trouble(error)) != self._trouble:
                    log.warning("the replica of %s: %s", self.mirror.local.folder.name, why)
                self._trouble = why
                if isinstance(error, Superseded):
                    self._exposed_s, self._superseded_s = -inf, monotonic() + RECHECK_S
                    self._cut_all()
            finally:
                with self._changed:
                    self._changed.notify_all()

    def _replicate(self, holder: Holder) -> None:
        for follower in self._replicas:
            gone = isinstance(follower.error, NoObject) and follower.link is None and not follower.awaited
            kept = follower.worth_keeping or follower.record or _is_interrupted(follower)
            if gone or (self._is_overdue(follower) and not kept):
                with self._recording:
                    self._strays |= bool(follower.record)
                    self._remove(follower)
        self._resend_seals()
        only = self.policy.host if self.is_asynchronous else ""  # an update ends with its first replica
        ready = [it for it in self._replicas if it.in_sync and only in ("", it.node)]
        self._place(ready)
        if ready and (self.mirror.whole or ready[0].noted):
            settle = self._settle_behind if self.is_asynchronous else self._settle
            settle(holder, min(ready, key=lambda each: (self._rank(each.node), not each.noted)))
        live = [follower for follower in self._replicas if not self._is_overdue(follower)]
        best = min((self._rank(it.node) for it in live if it.refusals < FAILURES_MAX), default=Rank.NONE)
        goal = Rank.WANTED if only else Rank.GOOD
        if best > goal and monotonic() >= self._search_s and not self._closing.is_set():
            self._search(holder, best, {follower.node for follower in live})
        self._save()
        useful = (it for it in self._replicas if self._rank(it.node) < Rank.LEAVING or not it.in_sync)
        useful = (it for it in useful if only in ("", it.node))
        if self._finished and (self._updated or all(map(self._is_overdue, useful))):
            self._finished()

    def _settle_behind(self, holder: Holder, best: Follower) -> None:
        if self._updated or self._rank(best.node) is Rank.LEAVING or not best.confirm(After.COUNTED):
            return
        holder.prepare(self.mirror)
        holder.note_behind(best.remote.id, best.node, best.address)
        for follower in (it for it in self._replicas if it is not best):
            self._remove(follower)
        best.worth_keeping = self._updated = True
        self._save()
        self.mirror.local.activity.compared()  # the later changes are still hot

    def _resend_seals(self) -> None:
        """Restart the session of a replica that has missed a seal. It goes back to that seal, unrecorded."""
        seals = self.mirror.seals.lasting - self._sealing
        for follower in (it for it in self._replicas if it.in_sync and it is not self._destination):
            if seals - follower.seals and (link := follower.link):
                with self._recording:
                    self._keep_on_record([it for it in self._replicas if it.record and it is not follower])
                follower.lose(link, None)

    def _place(self, ready: Sequence[Follower]) -> None:
        """Have replicas follow the disk's pool. A host without it cannot run the VM, so it is replaced."""
        pool = self.policy.pool
        lacking = self._without_pool & {it.node for it in self._replicas}
        due = pool != DEFAULT_POOL and monotonic() >= self._place_s
        for follower in (it for it in ready if due or it.remote.pool != pool):
            with suppress(OSError, LucError):
                try:
                    follower.remote.probe(Probe(pool=pool))
                    lacking.discard(follower.node)
                except NoObject:
                    lacking.add(follower.node)
                follower.remote.pool, self._place_s = pool, monotonic() + PLACE_S
        self._without_pool = lacking

    def _settle(self, holder: Holder, best: Follower) -> None:
        """Record `best` as the in-sync replica, and drop the replicas that are no better."""
        if best.noted and monotonic() - self._checked_s > RECHECK_S:
            self._checked_s = monotonic()
            best.noted = holder.stands(best.record)
        if new := not best.noted:
            holder.prepare(self.mirror)
            with self._recording:
                # Flushes wait for it from here on, and the next line is for those that began before.
                best.record = holder.name(best.remote.id, best.record)
                if self._closing.is_set() or not best.confirm(After.COUNTED):
                    return
                self._save()
                holder.note(best.record, best.node, best.address)
                best.noted = best.worth_keeping = True
                best.asynchronous = False
                self._checked_s = self._exposed_s = monotonic()
        rank = self._rank(best.node)
        worse = [
            each
            for each in self._replicas
            if each is not best and (self._rank(each.node) >= rank or self._is_overdue(each))
        ]
        if new or worse or self._strays or any(each.record for each in self._replicas if each is not best):
            with self._recording:
                if self._closing.is_set() or not best.noted:
                    return
                self._keep_on_record([best])
                holder.tidy(best.record)
            for follower in worse:
                self._remove(follower)
        if self._replicas == (best,):
            self.mirror.local.activity.compared()
        self._trouble = ""

    def _search(self, holder: Holder, better_than: Rank, taken: set[str]) -> None:
        """Begin a new replica on a better host."""
        failed = {follower.node for follower in self._replicas}
        nearest = [peer for peer in self._neighbours.nearest() if peer.name not in taken]
        found = candidates(nearest, self._neighbours.site, self.policy, better_than, failed)
        interrupted = {follower.node for follower in self._replicas if _is_interrupted(follower)}
        found = [peer for peer in found if peer.name not in interrupted]  # their copies resume
        why = "" if interrupted else "no other host is there"
        if found:
            holder.check()
        tried = 0
        for peer in found:
            try:
                self._create(peer.name, peer.address, self._neighbours.copy_bytes_s, replica=True)
                self._trouble = ""
                return
            except NoObject:  # a quick answer, and few hosts may have the pool
                why = why if tried else f"no other host has the pool {self.policy.pool}"
            except FAILURES as error:
                why = f"{peer.name} {_failure(error)}"
                if (tried := tried + 1) == HOSTS_TRIED:
                    break
        self._search_s = monotonic() + SEARCH_S * bool(found)
        if better_than is Rank.NONE:
            self._trouble = why
            if not self._replicas and self._neighbours.informed:
                self._exposed_s = -inf  # nothing is worth waiting for

    def _tend(self, follower: Follower, link: Link) -> None:
        try:
            with follower.lock:
                if follower.link is link:
                    link.keep_alive()
                    link.prune()
        except OSError as error:
            follower.lose(link, error)
        if not link.in_sync:
            return
        follower.refusals = 0
        long = monotonic() - link.flushed_s > FLUSH_S or len(link.pending) > PENDING_MAX
        if link.pending and (long or follower is self._destination):
            follower.flush_in_background(link)
        if follower.request(link, After.ANSWER)():
            with suppress(LucError):  # the base of a mirror of an earlier release is known only to the store
                follower.rebase(link)
            if follower.seals - self.mirror.seals.expected:
                follower.send_seals(link)()
            if follower.noted:
                self._exposed_s = monotonic()

    def _run(self) -> None:
        pause_s = SOON_S
        while not self._closing.is_set():
            self.poll()
            failing = any(follower.link is None for follower in self._replicas)
            self._wake.wait(min(pause_s, POLL_S) if failing else POLL_S)
            if any(follower.failures for follower in self._followers):  # which may have woken it at once
                self._closing.wait(min(pause_s, SOON_S * 10))
            self._wake.clear()
            # After a move, the guest's flushes wait until its former host has made a replica of its copy.
            urgent = self._patience_s() > 0.0 and any(follower.awaited for follower in self._replicas)
            pause_s = Backoff(SOON_S, POLL_S).after(pause_s) if failing and not urgent else SOON_S

    # --- Followers --------------------------------------------------------------------------------------

    def _new(self, replica: str, node: str, address: str) -> Follower:
        remote = RemoteReplica(self._neighbours.reach(address), replica, self.policy.pool)
        follower = Follower(self.mirror, node, address, remote, self._wake.set)
        follower.vm = self._neighbours.vm_of(self.mirror.local.folder.name)
        return follower

    def _create(self, node: str, address: str, rate_bytes_s: float, *, replica: bool) -> Follower:
        """Create a replica and its follower, and start sending all uncommitted chunks."""
        follower = self._new(new_id(), node, address)
        follower.precopy_of = "" if replica else self.mirror.local.folder.name
        follower.asynchronous = replica and self.is_asynchronous
        self._followers += (follower,)  # first, so that it gets each change that the states lack
        self.mirror.block_map.collect()
        flags = self.mirror.local.masks.flags(DIRTY, FROZEN, TAKEN, ELSEWHERE, LOST)
        with follower.lock:
            follower.behind.load(flags)
        try:
            size_bytes = self.mirror.local.allocated_bytes()
            link = follower.connect(
                size_bytes if self.mirror.seals.lasting else min(follower.left_bytes, size_bytes)
            )
        except BaseException:
            self._followers = tuple(each for each in self._followers if each is not follower)
            raise
        if replica:
            self._replicas += (follower,)
        self._resync(follower, link, rate_bytes_s)
        return follower

    def _connect(self, follower: Follower, rate_bytes_s: float) -> None:
        if follower.awaited and not self.mirror.whole:
            follower.heard_s = monotonic()
            return
        if peer := self._peer(follower.node) if follower.error else None:
            follower.address = peer.address
            dialler = self._neighbours.reach(follower.address)
            follower.remote = RemoteReplica(dialler, follower.remote.id, follower.remote.pool)
        with suppress(*FAILURES):
            self._resync(follower, follower.connect(), rate_bytes_s)
            follower.awaited = False

    def _resync(self, follower: Follower, link: Link, rate_bytes_s: float) -> None:
        if self._closing.is_set():  # a handover has missed this session, and relies on `behind`
            follower.lose(link, None)
            return
        try:
            # A replica on record may be promoted at any time, so it never goes back to a seal.
            if not (follower.record or follower.diskless) and begin_replay(follower, link):
                self._saved = None
                self._save()
        except FAILURES as error:
            follower.lose(link, error)
            return
        detach = self.is_asynchronous and follower.asynchronous
        resync = Resync(follower, link, rate_bytes_s, self._notify, detach=detach)
        self._resyncs.append(thread := Thread(target=resync.run, name="resync", daemon=True))
        thread.start()

    def _follower_at(self, address: str, rate_bytes_s: float) -> Follower:
        usable = () if self.is_asynchronous else self._replicas
        there = next((each for each in usable if self._is_at(each, address)), None)
        paused = self._paused
        if paused and not there and (paused.address, paused.remote.pool) == (address, self.policy.pool):
            self._paused, paused.failures = None, 0
            return paused
        if self.is_idle:
            self.mirror.tap(self)
        self._discard_paused()
        return there or self._create("the next host", address, rate_bytes_s, replica=False)

    def _is_at(self, follower: Follower, address: str) -> bool:
        """Whether the replica is at `address`, which may be its host's separate migration address."""
        if follower.address == address:
            return True
        with suppress(*FAILURES):
            RemoteReplica(self._neighbours.reach(address), follower.remote.id).probe(Probe())
            return True
        return False

    def _remove(self, follower: Follower) -> None:
        """Drop a replica that is unrecorded or lost."""
        self._replicas = tuple(each for each in self._replicas if each is not follower)
        if follower is self._destination:
            return
        self._followers = tuple(each for each in self._followers if each is not follower)
        if link := follower.link:
            follower.lose(link, None)
            _drop(follower)

    def _is_overdue(self, follower: Follower) -> bool:
        if follower.in_sync or (follower.link and follower.failures < FAILURES_MAX):
            return False
        silent_s = monotonic() - follower.heard_s
        if follower.awaited and silent_s < PATIENCE_S:
            return False
        return silent_s >= replica_wait_s(self.mirror.unsaved_bytes)

    def _peer(self, node: str) -> Peer | None:
        return next((peer for peer in self._neighbours.nearest() if peer.name == node), None)

    def _rank(self, node: str) -> Rank:
        if node in self._without_pool:
            return Rank.LEAVING
        return rank(self._peer(node), self._neighbours.site, self.policy)

    def _had_replica(self) -> bool:
        return any(it.record or it.worth_keeping or it.awaited for it in self._replicas)

    def _patience_s(self) -> float:
        return self._exposed_s + PATIENCE_S - monotonic()

    def _notify(self) -> None:
        self._wake.set()
        with self._changed:
            self._changed.notify_all()

    def _cut_all(self) -> None:
        for follower in self._followers:
            if link := follower.link:
                follower.lose(link, None)

    def _end(self) -> list[Follower]:
        """End all sessions. Returns the followers that confirmed all changes."""
        self.mirror.block_map.collect()
        receipts = [(follower, follower.begin_flush()) for follower in self._followers]
        answered = [follower for follower, receipt in receipts if receipt()]
        self._closing.set()
        self._notify()
        self._cut_all()
        return answered

    # --- The disk's folder ------------------------------------------------------------------------------

    def _resume(self, state: State, *, inherited: bool) -> None:
        activity = self.mirror.local.activity
        doubted = [] if inherited else [*activity.having(UNSURE if state.closed else UNSURE | HOT)]
        for known in state.replicas:
            follower = self._new(known.id, known.node, known.address)
            follower.record, follower.noted = known.record, known.noted and inherited
            follower.worth_keeping, follower.awaited = known.worth_keeping, known.awaited
            follower.seals, follower.asynchronous = known.seals, known.asynchronous
            follower.behind.restore(known.behind, DIFFERS if state.closed else SUSPECT)
            for chunks in doubted:
                follower.behind.mark(chunks.start, chunks.stop, SUSPECT)
            self._replicas += (follower,)
        self._followers, self._strays = self._replicas, state.strays
        if inherited:
            self._checked_s = monotonic()
        else:  # before any write: it is not closed any more
            self._save()

    def _mark_missed(self) -> None:
        for follower in (it for it in self._replicas if it.asynchronous):
            with follower.lock:
                for chunks in self.mirror.local.activity.having(HOT | UNSURE | COOLED):
                    follower.behind.mark(chunks.start, chunks.stop, SUSPECT)

    def _save(self, *, closed: bool = False) -> None:
        def gist() -> object:
            return self._strays, [(it, it.record, it.noted, it.in_sync, it.seals) for it in self._replicas]

        if self.holder and ((now := gist()) != self._saved or closed):
            known = tuple(self._known(follower, behind=True) for follower in self._replicas)
            write_state(self.mirror.local.folder, State(known, self._strays, closed))
            self._saved = now

    def _known(self, it: Follower, *, behind: bool) -> Known:
        with it.lock:
            pending = [*it.link.pending] if it.link and not it.in_sync else []
            lacking = it.behind.copy()
        for chunk in pending:
            lacking.mark(chunk, chunk + 1)
        marks = it.noted, it.worth_keeping, it.awaited
        pages = lacking.saved() if behind else {}
        return Known(it.remote.id, it.node, it.address, it.record, *marks, pages, it.seals, it.asynchronous)


def _drop(follower: Follower) -> None:
    with suppress(*FAILURES):  # that host also finds out by itself
        follower.remote.drop()


def _advances(follower: Follower) -> bool:
    """On a full link, a new session may take minutes until the flush that clears the `failures`."""
    return follower.link is not None and follower.failures < (1 if follower.refusals else FAILURES_MAX)


def _is_interrupted(follower: Follower) -> bool:
    return follower.is_unreachable and follower.is_resumable and not follower.awaited


def _not_copied(error: BaseException | None, *, passing: bool) -> LucError:
    kind = Unreachable if passing else OperationFailed
    return kind(
        f"its disk cannot be copied: that host {_failure(error)}", hint="luc doctor --all checks all hosts"
    )


def _trouble(error: LucError | OSError) -> str:
    return error.message if isinstance(error, LucError) else f"this host's drive fails: {error.strerror}"


def _failure(error: BaseException | None) -> str:
    """Describe a failure, as a phrase to follow the host's name."""
    if isinstance(error, Unheard):
        return "hangs up: its disk service has failed"
    if isinstance(error, NoObject):
        return "has lost the replica"
    if isinstance(error, LucError):
        return f"fails: {error.message}"
    return "does not answer"
