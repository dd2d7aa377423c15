"""A disk whose flushes return when another host has the data, too.

Every write also goes to a journal on that host. The journal, replayed on any version that was committed after
it began, gives all that was flushed. Whenever a journal may have missed a write, a new one begins with a
commit.
"""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Event, Lock, RLock, Thread

from lucos.errors import LucError, Refused
from lucos.images.mirrors import Mirror
from lucos.images.serving.arriving import ArrivingDisk, mirror_of
from lucos.images.serving.journals import BATCH_BYTES, CHANGE, JournalWriter
from lucos.images.serving.replication import Holder
from lucos.images.stores.base import Data

JOURNAL_BYTES, MODIFIED_BYTES = 256 << 20, 1 << 30
"""Beyond either the disk is committed in the background. They bound the time of a restart elsewhere."""
JOURNAL_BYTES_MAX = 1 << 30
"""Beyond this, writes wait for the commit."""
LOOK_S = 2.0
PATIENCE_S, RETRY_S = 8.0, 0.5
"""Flushes wait so long for a new journal, then fail: QEMU pauses the guest, and tries again."""

log = logging.getLogger(__name__)


class ReplicatedDisk:
    """A `Disk` around another one, which it leaves open at `close`."""

    def __init__(self, disk: Mirror | ArrivingDisk, holder: Holder) -> None:
        self.size_bytes, self.fd = disk.size_bytes, disk.fd
        self.has, self.ready, self.extents = disk.has, disk.ready, disk.extents
        self.journal: JournalWriter | None = None
        self.trouble = ""
        """Why it has no journal."""
        self._disk = disk
        self._holder = holder
        self._batch = bytearray()
        self._order = Lock()  # a batch has writes in the order in which the disk got them
        self._sending = RLock()
        self._failing_since_s = 0.0
        self.retired = False
        self._closing = Event()
        self._thread = Thread(target=self._run, name="replicate", daemon=True)
        self._thread.start()

    def write(self, offset: int, data: memoryview) -> None:
        self._change(lambda: self._disk.write(offset, data), CHANGE.pack(offset, len(data), True), data)

    def splice(self, _offset: int, _size_bytes: int, _pipe: int) -> bool:
        return False

    def zero(self, offset: int, size_bytes: int, *, punch: bool = True) -> None:
        self._change(
            lambda: self._disk.zero(offset, size_bytes, punch=punch), CHANGE.pack(offset, size_bytes, False)
        )

    def flush(self) -> None:
        with self._sending, _as_io_error():
            if self._batch:
                self._send(self._disk.flush)
            else:
                self._disk.flush()
            self.protect()

    def protect(self) -> None:
        """Return when it has a journal. Raises `LucError`."""
        while True:
            try:
                return self._renew()
            except LucError as error:
                late = time.monotonic() - self._failing_since_s >= PATIENCE_S
                if late or isinstance(error, Refused) or self._closing.wait(RETRY_S):
                    raise

    def look(self) -> None:
        """Replace a journal that is gone, also for an idle guest, and shorten a long one."""
        self._send()
        self._renew()
        self._shorten()

    def retire(self) -> None:
        """Commit the disk, which is a plain one from then on. Raises `LucError`."""
        with self._sending:
            if not self.retired and (mirror := mirror_of(self._disk)):
                self._drop()
                self._holder.retire(mirror)
                self.retired = True

    def close(self) -> None:
        self._closing.set()
        self._thread.join()
        with self._sending:
            self._drop()

    def _change(self, change: Callable[[], None], head: bytes, data: Data = b"") -> None:
        if (journal := self.journal) and journal.size_bytes > JOURNAL_BYTES_MAX:
            with _as_io_error():
                self._shorten()
        if len(self._batch) > BATCH_BYTES:
            self._send()
        with self._order:
            change()
            self._batch += head
            self._batch += data

    def _send(self, meanwhile: Callable[[], None] = lambda: None) -> None:
        """Send the batch. Without a journal the next one's commit has its writes."""
        with self._sending:
            with self._order:
                batch, self._batch = self._batch, bytearray()
            self._use(lambda journal: journal.send(batch))
            try:
                meanwhile()
            finally:
                self._use(JournalWriter.wait)

    def _use(self, step: Callable[[JournalWriter], None]) -> None:
        if journal := self.journal:
            try:
                step(journal)
            except (OSError, LucError) as error:
                log.warning("%s failed to keep the journal of a disk: %s", journal.node, error)
                self._drop()

    def _drop(self) -> None:
        journal, self.journal = self.journal, None
        if journal:
            journal.close()

    def _renew(self) -> None:
        with self._sending:
            mirror = mirror_of(self._disk)
            if self.journal or self.retired or mirror is None:
                return
            try:
                self.journal = self._holder.renew(mirror)
            except LucError as error:
                self.trouble = error.message
                self._failing_since_s = self._failing_since_s or time.monotonic()
                raise
            self.trouble, self._failing_since_s = "", 0.0

    def _shorten(self) -> None:
        journal, mirror = self.journal, mirror_of(self._disk)
        if (
            journal
            and mirror
            and (journal.size_bytes > JOURNAL_BYTES or mirror.modified_bytes > MODIFIED_BYTES)
        ):
            sent = journal.sent
            self._holder.commit(mirror)
            journal.committed = max(sent, journal.committed)

    def _run(self) -> None:
        said = ""
        while not self._closing.wait(LOOK_S):
            try:
                self.look()
            except (LucError, OSError) as error:
                if str(error) != said:
                    log.warning("a replicated disk: %s", error)
                said = str(error)


@contextmanager
def _as_io_error() -> Iterator[None]:
    try:
        yield
    except LucError as error:
        raise OSError(errno.EIO, error.message) from error
