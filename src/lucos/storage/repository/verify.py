"""Reads backups back, repairs them, and notes damage in the target so that no later backup builds on it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence

import msgspec

from lucos.common.errors import LucError
from lucos.images.blobs.chunks import digest
from lucos.images.blobs.tree import FANOUT
from lucos.images.formats.qemu import Progress
from lucos.images.stores.base import StoreFailed
from lucos.images.stores.outages import TransferThreads
from lucos.storage.repository.manifests import Backup, Stream, backup_ids, read_manifests
from lucos.storage.repository.notes import add_note, damaged_slots, read_notes
from lucos.storage.repository.packs import ALL_SLOTS, Slots, add_slots, has_slot, list_packs, pack_key
from lucos.storage.repository.pages import BATCHES, Entry, Pages, entries_of
from lucos.storage.repository.target import Damaged
from lucos.storage.repository.writer import PACK_BYTES

BATCH_PACKS = 64
"""Packs that are queued at once."""
SCRUB_PACKS_MIN = 64
"""About 1 GiB, so a small target is read completely each time."""
SCRUB_MAX_S = 4 * 3600.0
REPLACEMENTS_MAX = 65_536
"""Limit on replaced chunks per target: 4 to 16 GiB of data, and 4 MB of notes that every backup reads."""

Lost = dict[Entry, bool]
"""Unreadable chunks, each with whether it is a page."""
Repair = Callable[[Lost], int]
"""Writes replacements for as many as it can, and returns their number."""


class Verified(msgspec.Struct, frozen=True):
    """The backups and bytes verified. `damaged` has the cause for each damaged backup.

    `repaired` counts chunks. The next scrub continues after the pack `cursor`; this one may have `timed_out`.
    """

    backups: int
    size_bytes: int
    damaged: dict[str, str] = {}
    repaired: int = 0
    cursor: str = ""
    timed_out: bool = False


class Scrub(msgspec.Struct, frozen=True):
    """Limits a verification to 1/`parts` of the packs, starting after the pack `cursor`."""

    parts: int
    cursor: str = ""


def verify(
    pages: Pages,
    ids: Sequence[str],
    progress: Progress,
    repair: Repair | None = None,
    scrub: Scrub | None = None,
) -> Verified:
    """Each chunk is read once, however many backups have it."""
    objects = pages.packs.objects
    manifests = read_manifests(objects, [*ids] or None)
    check = _Check(pages, [each for each in manifests.values() if isinstance(each, Backup)], progress)
    if scrub:
        size_bytes, cursor = check.scrub(scrub)
    else:  # unused packs count too: later backups may deduplicate against them
        size_bytes, cursor = check.read(() if ids else list_packs(objects)), ""
    tried: set[Entry] = set()
    remark = ""
    while True:  # a repaired page may reveal more damage below it
        lost = {entry: page for entry, page in check.find_lost().items() if entry not in tried}
        causes = {
            name: each.message if isinstance(each, Damaged) else check.cause(each)
            for name, each in manifests.items()
        }
        # What was removed and pruned meanwhile is no damage.
        causes = {name: causes[name] for name in backup_ids(objects) if name in causes}
        try:
            add_note(objects, check.bad, causes)
        except StoreFailed as error:
            if scrub:  # nobody reads its result
                raise
            remark = f"; later backups may build on that, as it cannot be noted: {error.message}"
            break
        tried.update(lost)
        try:
            if not (lost and repair and repair(lost)):
                break
        except LucError as error:
            remark = f"; the repair failed: {error.message}"
            break
    repaired = sum(not has_slot(check.lost, *entry[1:]) for entry in tried)
    damaged = {name: cause + remark for name, cause in causes.items() if cause}
    return Verified(len(causes), size_bytes, damaged, repaired, cursor, check.timed_out)


class _Check:
    def __init__(self, pages: Pages, backups: Sequence[Backup], progress: Progress) -> None:
        self._backups, self._progress = backups, progress
        self._pages, self._packs = pages, pages.packs
        self.timed_out = False
        self._used: Slots = {}
        self._page_slots: Slots = {}
        self._sums: dict[bytes, int] = {}
        """For each pack, the XOR of the hashes that pages expect in it."""
        self.bad = damaged_slots(read_notes(self._packs.objects))
        """Chunks that have failed a read, now or earlier."""
        self.lost: Slots = {}
        """Referenced chunks that are unreadable now, and have no readable replacement."""
        self._scrubbed: set[bytes] = set()
        """Packs that the scrub reads in their turn."""
        self._causes: dict[bytes, str] = {}
        """The error message for each damaged pack."""
        self._whole: Slots = {}
        """Pages below which nothing is lost."""

        def seen(entry: Entry, page: bool) -> None:
            self._sums[entry.pack] = self._sums.get(entry.pack, 0) ^ int.from_bytes(entry.hash[:8])
            if page:
                add_slots(self._page_slots, {entry.pack: 1 << entry.slot})

        self._walk(self._used, seen)
        self._replacements: Slots = {}
        for damaged, (pack, slot) in pages.replaced(fresh=True).items():
            if has_slot(self._used, *damaged):
                add_slots(self._replacements, {pack: 1 << slot})

    def scrub(self, scrub: Scrub) -> tuple[int, str]:
        """Read the next packs, one at a time. Returns their size in bytes, and the new cursor."""
        self._scrubbed = {*list_packs(self._packs.objects)}
        add_slots(self.bad, {pack: bits for pack, bits in self._used.items() if pack not in self._scrubbed})
        packs = sorted(self._scrubbed, key=lambda pack: (pack.hex() <= scrub.cursor, pack))
        size_bytes, cursor, until_s = 0, scrub.cursor, time.monotonic() + SCRUB_MAX_S
        for pack in packs[: max(SCRUB_PACKS_MIN, -(-len(packs) // scrub.parts))]:
            self._progress("scrubbing", size_bytes, 0)
            if (began_s := time.monotonic()) > until_s:
                self.timed_out = True
                break
            size_bytes, cursor = size_bytes + self._read(pack), pack.hex()
            time.sleep(time.monotonic() - began_s)  # leaves half of any link or drive to others
        return size_bytes, cursor

    def find_lost(self) -> Lost:
        """Read the bad chunks as a restore would, and set `lost`. Returns as many as may get replacements."""
        found: Lost = {}
        batches: dict[bool, list[Entry]] = {False: [], True: []}
        replaced = self._pages.replaced(fresh=True)

        def read(page: bool) -> None:
            batch, batches[page] = batches[page], []
            for entry, data in zip(batch, self._pages.read(batch, page=page), strict=True):
                if isinstance(data, Damaged):
                    self._causes[entry.pack] = data.message
                elif digest(data) != entry.hash:
                    why = f"chunk {entry.slot} has other data than its id says"
                    self._causes[entry.pack] = self._packs.damaged(entry.pack, why).message
                else:
                    continue
                add_slots(self.lost, {entry.pack: 1 << entry.slot})
                if len(found) + len(replaced) < REPLACEMENTS_MAX:
                    found[entry] = page

        def seen(entry: Entry, page: bool) -> None:
            other = replaced.get(entry[1:])
            if other and other[0] in self._scrubbed and not has_slot(self.bad, *other):
                return
            if has_slot(self.bad, *entry[1:]) or not has_slot(self._used, *entry[1:]):
                batches[page].append(entry)
                if len(batches[page]) == FANOUT:
                    read(page)

        self.lost, self._whole = {}, {}
        add_slots(self.bad, self._pages.failed)
        if self.bad:
            self._walk({}, seen)
            for page in batches:
                read(page)
            add_slots(self.bad, self._pages.failed)
        return found

    def _walk(self, visited: Slots, seen: Callable[[Entry, bool], None]) -> None:
        for backup in self._backups:
            self._progress("reading the backups' pages", 0, 0)
            for _, stream in backup.streams():
                self._pages.mark(stream, visited, seen)

    def read(self, others: Iterable[bytes]) -> int:
        """Read the backups' packs and `others`. Returns the bytes read."""
        packs, size_bytes = [*dict.fromkeys((*self._used, *others))], 0
        with TransferThreads(BATCHES, thread_name_prefix="backup-verify") as threads:
            self._progress("verifying", 0, len(packs) * PACK_BYTES)
            for at in range(0, len(packs), BATCH_PACKS):
                batch = packs[at : at + BATCH_PACKS]
                for count, pack_bytes in enumerate(threads.map(self._read, batch), at + 1):
                    size_bytes += pack_bytes
                    self._progress("verifying", size_bytes, size_bytes * len(packs) // count)
        return size_bytes

    def cause(self, backup: Backup) -> str:
        for name, stream in backup.streams() if self.lost else ():
            if cause := self._cause(stream):
                return f"{name}: {cause}"
        return ""

    def _cause(self, stream: Stream) -> str:
        def search(entries: Sequence[Entry], level: int) -> str:
            for entry in entries:
                if has_slot(self.lost, entry.pack, entry.slot):
                    return self._causes[entry.pack]
            new = [each for each in entries if level >= 0 and not has_slot(self._whole, *each[1:])]
            for entry, page in zip(new, self._pages.read(new, page=True), strict=True):
                if isinstance(page, Damaged):
                    return page.message
                if cause := search([*entries_of(page).values()], level - 1):
                    return cause
                add_slots(self._whole, {entry.pack: 1 << entry.slot})
            return ""

        return search([*entries_of(stream.root).values()], stream.level)

    def _read(self, pack: bytes) -> int:
        used, total, cipher = self._used.get(pack, 0), self._sums.get(pack, 0), self._packs.cipher(pack)
        objects, bad = self._packs.objects, used
        objects.drop_cached(pack_key(pack))
        try:
            rows, data = self._packs.whole(pack)
        except Damaged:
            rows, data, bad = [], memoryview(b""), ALL_SLOTS if objects.has(pack_key(pack)) else used
        for row in rows:
            plain = self._packs.plain(pack, cipher, row, data[row.offset : row.offset + row.size_bytes])
            if isinstance(plain, Damaged):
                bad |= 1 << row.slot
            elif used >> row.slot & 1:
                hashed, page = digest(plain), has_slot(self._page_slots, pack, row.slot)
                if objects.keys.id_of(hashed, page=page) == row.id:
                    bad ^= 1 << row.slot
                    total ^= int.from_bytes(hashed[:8])
        if total and not bad & used:  # it has other chunks than pages expect
            bad |= used
        # The prune of an earlier release takes replacements for unused.
        bad |= self._replacements.get(pack, 0) & ~sum(1 << row.slot for row in rows)
        objects.drop_cached(pack_key(pack))
        if bad:
            add_slots(self.bad, {pack: bad})
        return len(data)
