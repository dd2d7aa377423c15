"""The primary's view of a replica: its missing chunks, and the current session."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from itertools import dropwhile
from threading import Lock, Thread
from time import monotonic

from msgspec.structs import replace

from lucos.common.errors import LucError
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.handover import pack
from lucos.disks.mirrors.local.chain import Seal
from lucos.disks.mirrors.local.damage import HEAD, Damage, copied
from lucos.disks.nbd.core.channel import Channel
from lucos.disks.pools.shared import proven
from lucos.disks.replicas.bitmap import Bitmap
from lucos.disks.replicas.link import Link
from lucos.disks.replicas.protocol import (
    CHANGE,
    DRIVE_REFUSES,
    FLUSH_MAX_S,
    RESUME_MAX_S,
    RESUME_MIN_S,
    STALLED_S,
    After,
    Opening,
    Rebase,
    RemoteReplica,
    Sealing,
    Unheard,
    encode_change,
    new_id,
)
from lucos.images.disk import Range
from lucos.images.stores.base import Data, NoObject

FAILURES = (OSError, LucError, NoObject)

log = logging.getLogger(__name__)

Receipt = Callable[[], bool]
"""Waits for the replica's answer; whether it came."""


class Follower:
    """The replica `remote` on the host `node` at `address`. Each change is sent, or marked in `behind`.

    `record` names the record that may declare the replica in sync. While that is set, every flush waits for
    the replica. `noted` means that the record is known to exist.
    """

    def __init__(
        self, mirror: Mirror, node: str, address: str, remote: RemoteReplica, changed: Callable[[], None]
    ) -> None:
        self.mirror, self.node, self.address, self.remote = mirror, node, address, remote
        self._changed = changed
        self._shift = mirror.local.chunk_bytes.bit_length() - 1
        self.lock = Lock()
        self.link: Link | None = None
        self.behind = Bitmap(mirror.local.chunks)
        self.seals: frozenset[str] = frozenset()
        """The seals that the replica has confirmed."""
        self.record = ""
        self.noted = False
        self.worth_keeping = False
        """The replica was in sync once, so it is better than none."""
        self.asynchronous = False
        """The disk is or was written without it. The activity log has the changes."""
        self.diskless = False
        """The replica is known to need no data."""
        self.awaited = False
        """The migration source's copy, which becomes a replica once this host has the whole disk."""
        self.precopy_of = self.vm = ""
        """See `Opening`."""
        self.error: BaseException | None = None
        self.failures = 0
        self.refusals = 0  # by its drive, since it was in sync; an empty flush resets only `failures`
        """Failed sessions since the replica last made progress."""
        self.heard_s = self._created_s = monotonic()
        self._flusher = Thread()

    @property
    def in_sync(self) -> bool:
        link = self.link
        return link is not None and link.in_sync

    @property
    def left_bytes(self) -> int:
        link = self.link
        return (link.replay_bytes if link else 0) or self.behind.count << self._shift

    @property
    def is_unreachable(self) -> bool:
        return self.link is None and isinstance(self.error, OSError | Unheard)

    @property
    def is_resumable(self) -> bool:
        """Whether an interrupted copy is still kept."""
        kept_s = min(max(self.heard_s - self._created_s, RESUME_MIN_S), RESUME_MAX_S)
        return monotonic() - self.heard_s < kept_s

    def change(self, kind: int, offset: int, size_bytes: int, data: Data = b"") -> None:
        self.change_many(((offset, offset + size_bytes),), data, CHANGE.pack(kind, offset, size_bytes))

    def change_many(self, ranges: Sequence[Range], changes: Data, head: bytes = b"") -> None:
        """`head` and `changes` together are the batch that changes these ranges."""
        if self.diskless:
            return
        shift = self._shift
        with self.lock:
            link = self.link
            if link is None or link.replay_bytes or link.detached:
                for begin, end in ranges:
                    self.behind.mark(begin >> shift, ((end - 1) >> shift) + 1)
                return
            link.changes = count = link.changes + 1
            pending = link.pending
            for begin, end in ranges:
                pending[first := begin >> shift] = count
                if (last := (end - 1) >> shift) != first:
                    pending.update(dict.fromkeys(range(first, last + 1), count))
            try:
                link.add(head, changes)
            except OSError as error:
                link.cut()
                self._drop(link, error)

    def lend(self, grant: Callable[[Channel], None]) -> None:
        with self.lock:
            if self.link:
                self.link.lend(grant, self.mirror.block_map.revoke_flushes)

    def connect(self, new_bytes: int | None = None) -> Link:
        """Start a session. The replica is in sync only after a `Resync`. Raises one of `FAILURES`."""
        try:
            mirror = self.mirror
            opening = Opening(
                new_id(),
                mirror.base,
                mirror.size_bytes,
                new_bytes,
                seals=mirror.seals.expected - self._seals_after_gap(),
                pool=self.remote.pool,
                precopy_of=self.precopy_of,
                atomic=self.asynchronous,
                vm=self.vm,
            )
            with proven(mirror.local.folder) as shared:
                link = Link(self.remote, replace(opening, shared=shared))
        except FAILURES as error:
            self.error = error
            self.refusals += DRIVE_REFUSES in str(error)
            raise
        with self.lock:
            self.link, self.error, self.seals = link, None, link.opened.seals
            if link.opened.diskless:
                self.diskless, self.behind = True, Bitmap(mirror.local.chunks)
                self.seals = mirror.seals.lasting
        return link

    def _seals_after_gap(self) -> frozenset[str]:
        """A replica gets seals only in their order, so it must drop those that follow a missing one."""
        ids = (seal.id for seal in self.mirror.local.layers.chain.seals if not seal.temporary)
        return (
            frozenset() if self.record else self.seals.intersection(dropwhile(self.seals.__contains__, ids))
        )

    def confirm(self, after: After = After.FLUSH) -> bool:
        """Flush the replica. Returns whether it is in sync and all changes are durable there."""
        return self.begin_flush(after)()

    def begin_flush(self, after: After = After.FLUSH) -> Receipt:
        link = self.link
        return self.request(link, after) if link and link.in_sync else _unanswered

    def flush_in_background(self, link: Link) -> None:
        """Begin a flush that no guest waits for, unless one runs."""
        if not self._flusher.is_alive():
            receipt = self.request(link, After.FLUSH, patient=True)
            self._flusher = Thread(target=receipt, name="replica-flush", daemon=True)
            self._flusher.start()

    def request(
        self, link: Link, after: After, more: Callable[[], bytes] | None = None, *, patient: bool = False
    ) -> Receipt:
        """Send the pending changes, plus the result of `more`, which is called under the lock.

        With `patient`, use the long timeout that allows for a slow drive.
        """
        try:
            connection = link.borrow()
            if patient:
                connection.set_timeout(FLUSH_MAX_S)
        except OSError as error:
            self.lose(link, error)
            return _unanswered

        def fail(error: BaseException) -> bool:
            link.discard(connection)
            self.lose(link, error)
            return False

        def wait() -> bool:
            try:
                connection.answer()
            except FAILURES as error:
                return fail(error)
            if patient:
                connection.set_timeout(STALLED_S)
            link.give_back(connection)
            if after >= After.FLUSH:
                link.confirmed, link.flushed_s = max(link.confirmed, count), monotonic()
                self.failures = 0
            if not self.failures:
                self.heard_s = monotonic()
            return True

        try:
            with self.lock:
                if self.link is not link:
                    raise ConnectionError("the session has ended")
                changes = link.take() + more() if more else link.take()
                number, count = link.number(), link.changes
            link.send(connection, number, after, changes)
        except OSError as error:
            fail(error)
            return _unanswered
        return wait

    def rebase(self, link: Link) -> None:
        """Send an in-sync replica the new base version, so that it never commits that data again."""
        mirror = self.mirror
        with mirror.steady() as steady:
            if not steady or link.detached or (base := mirror.base).root == link.root:
                return

            def change() -> bytes:
                return encode_change(Rebase(base, pack(mirror.local.masks.states_map)))

            if self.request(link, After.ANSWER, change)():
                link.root = base.root

    def send_seals(self, link: Link, seal: Seal | None = None, modified: bytes = b"") -> Receipt:
        """Have the replica drop what the disk has dropped, and add `seal` after all changes so far."""
        dropped = self.seals - self.mirror.seals.expected

        def change() -> bytes:
            sealing = Sealing(self.mirror.seals.expected, seal, modified, self._damage(seal) if seal else {})
            return b"" if self.diskless else encode_change(sealing)

        def wait() -> bool:
            if answered := receipt():
                with self.lock:
                    self.seals = (self.seals - dropped).union([seal.id] if seal else [])
                self._changed()
            return answered

        receipt = self.request(link, After.FLUSH if seal else After.ANSWER, change, patient=bool(seal))
        return wait

    def _damage(self, seal: Seal) -> Damage:
        """The marks of `HEAD` go with the newest seal, as all later ones inherit them."""
        chain = self.mirror.local.layers.chain
        is_newest = [it.id for it in chain.seals if not it.temporary][-1:] == [seal.id]
        return {it: copied(chain.damage.get(it, {})) for it in ((seal.id, HEAD) if is_newest else (seal.id,))}

    def lose(self, link: Link, error: BaseException | None) -> None:
        """End a session, and mark its unconfirmed chunks in `behind`."""
        link.cut()  # first: a writer may wait for that host with the lock
        with self.lock:
            self._drop(link, error)

    def _drop(self, link: Link, error: BaseException | None) -> None:
        if self.link is not link:
            return
        self.link = None
        link.close()
        link.prune()
        for chunk in link.pending:
            self.behind.mark(chunk, chunk + 1)
        if error:
            log.warning("the replica of %s on %s: %s", self.mirror.local.folder.name, self.node, error)
            self.error, self.failures = error, self.failures + 1
            self.refusals += DRIVE_REFUSES in str(error)
        self._changed()


def _unanswered() -> bool:
    return False
