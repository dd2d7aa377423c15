"""Reads backups back, and notes damage in the target so that no later backup builds on it."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import msgspec

from lucos.images.backups.manifests import ID, Backup, Stream, backup_ids, read_manifests
from lucos.images.backups.packs import Slots, add_slots, has_slot, slots_as_text, slots_from_text
from lucos.images.backups.pages import BATCHES, Entry, Pages, entries_of
from lucos.images.backups.sessions import new_id
from lucos.images.backups.target import Damaged, Objects
from lucos.images.blobs.chunks import digest
from lucos.images.formats.qemu import Progress
from lucos.images.stores.base import StoreFailed
from lucos.model.ready import ready

DAMAGE = "damage/"
LOT = 64
"""Packs between two reports of progress."""


class Verified(msgspec.Struct, frozen=True):
    """How many backups and bytes of the target were read. `damaged` has a cause for each backup that is."""

    backups: int
    size_bytes: int
    damaged: dict[str, str] = {}


@ready
class Note(msgspec.Struct):
    """What a verify found new. Of notes about one backup the highest `number` counts; "" means whole."""

    number: int
    backups: dict[str, str]
    slots: dict[str, str]


def read_notes(objects: Objects) -> dict[str, Note]:
    """In the order of their numbers. One that is damaged itself says nothing."""
    found = objects.read_all(DAMAGE.__add__, filter(ID.fullmatch, objects.sizes(DAMAGE)), Note)
    notes = {name: Note(0, {}, {}) if isinstance(note, Damaged) else note for name, note in found.items()}
    return dict(sorted(notes.items(), key=lambda each: each[1].number))


def damaged_slots(notes: dict[str, Note]) -> Slots:
    slots: Slots = {}
    for note in notes.values():
        add_slots(slots, slots_from_text(note.slots))
    return slots


def damaged_backups(notes: dict[str, Note]) -> set[str]:
    causes = {backup: cause for note in notes.values() for backup, cause in note.backups.items()}
    return {backup for backup, cause in causes.items() if cause}


def verify(pages: Pages, ids: Sequence[str], progress: Progress) -> Verified:
    """Each chunk is read once, however many backups have it."""
    objects = pages.packs.objects
    manifests = read_manifests(objects, [*ids] or None)
    check = _Check(pages)
    for backup in manifests.values():
        progress("reading the backups' pages", 0, 0)
        if isinstance(backup, Backup):
            check.mark(backup)
    size_bytes = check.read(progress)
    causes = {
        name: each.message if isinstance(each, Damaged) else check.cause(each)
        for name, each in manifests.items()
    }
    # What was removed and pruned meanwhile is no damage.
    causes = {name: causes[name] for name in backup_ids(objects) if name in causes}
    damaged = {name: cause for name, cause in causes.items() if cause}
    try:
        _note(objects, causes, check.bad if damaged else {})
    except StoreFailed as error:
        unnoted = f"; later backups may build on that, as it cannot be noted: {error.message}"
        damaged = {name: cause + unnoted for name, cause in damaged.items()}
    return Verified(len(causes), size_bytes, damaged)


def _note(objects: Objects, causes: dict[str, str], bad: Slots) -> None:
    notes = read_notes(objects)
    known, before = damaged_slots(notes), damaged_backups(notes)
    slots = {pack: bits for pack, bits in bad.items() if bits & ~known.get(pack, 0)}
    backups = {name: cause for name, cause in causes.items() if bool(cause) != (name in before)}
    if slots or backups:
        number = max((note.number for note in notes.values()), default=0) + 1
        objects.write(DAMAGE + new_id(), Note(number, backups, slots_as_text(slots)))


class _Check:
    def __init__(self, pages: Pages) -> None:
        self._pages, self._packs = pages, pages.packs
        self._used: Slots = {}
        self._page_slots: Slots = {}
        self._sums: dict[bytes, int] = {}
        """For each pack, the XOR of the hashes that pages expect in it."""
        self.bad: Slots = {}
        self._causes: dict[bytes, str] = {}
        """By pack."""
        self._whole: Slots = {}
        """Pages below which nothing is bad."""

    def mark(self, backup: Backup) -> None:
        def seen(entry: Entry, page: bool) -> None:
            self._sums[entry.pack] = self._sums.get(entry.pack, 0) ^ int.from_bytes(entry.hash[:8])
            if page:
                add_slots(self._page_slots, {entry.pack: 1 << entry.slot})

        for _, stream in backup.streams():
            self._pages.mark(stream, self._used, seen)

    def read(self, progress: Progress) -> int:
        """Read all that was marked. Returns how many bytes that took."""
        packs, size_bytes = [*self._used], 0
        with ThreadPoolExecutor(BATCHES, thread_name_prefix="backup-verify") as threads:
            for at in range(0, len(packs), LOT):
                progress("verifying", size_bytes, size_bytes * len(packs) // at if at else 0)
                size_bytes += sum(threads.map(self._read, packs[at : at + LOT]))
        return size_bytes

    def cause(self, backup: Backup) -> str:
        for name, stream in backup.streams() if self.bad else ():
            if cause := self._cause(stream):
                return f"{name}: {cause}"
        return ""

    def _cause(self, stream: Stream) -> str:
        def search(entries: Sequence[Entry], level: int) -> str:
            for entry in entries:
                if has_slot(self.bad, entry.pack, entry.slot):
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
        left, total, cipher = self._used[pack], self._sums[pack], self._packs.cipher(pack)
        error = self._packs.damaged(pack, "it lacks a chunk")
        try:
            rows, data = self._packs.whole(pack)
        except Damaged as failure:
            rows, data, error = [], memoryview(b""), failure
        for row in rows:
            if left >> row.slot & 1:
                plain = self._packs.plain(pack, cipher, row, data[row.offset : row.offset + row.size_bytes])
                if isinstance(plain, Damaged):
                    error = plain
                    continue
                hashed, page = digest(plain), has_slot(self._page_slots, pack, row.slot)
                if self._packs.objects.keys.id_of(hashed, page=page) != row.id:
                    error = self._packs.damaged(pack, f"chunk {row.slot} has other data than its id says")
                    continue
                left ^= 1 << row.slot
                total ^= int.from_bytes(hashed[:8])
        if total and not left:
            left, error = self._used[pack], self._packs.damaged(pack, "it has other chunks than pages expect")
        if left:
            self.bad[pack], self._causes[pack] = left, error.message
        return len(data)
