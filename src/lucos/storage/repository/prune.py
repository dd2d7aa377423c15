"""Frees the space of unreferenced chunks, while backups run on any host.

A prune first writes a plan of the chunks to delete. Backups that start later avoid those chunks. Once all
earlier backups have finished, the chunks that are still unused are deleted. A prune never waits for that: the
next prune continues.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from contextlib import suppress

import msgspec

from lucos.common.errors import Refused, UnknownObject
from lucos.images.formats.qemu import Progress
from lucos.images.stores.outages import TransferThreads
from lucos.storage.repository.index import Index
from lucos.storage.repository.manifests import Stream, backup_ids, read_manifests
from lucos.storage.repository.notes import DAMAGE, Note, damaged_slots, read_notes, replacements
from lucos.storage.repository.packs import (
    ALL_SLOTS,
    Slots,
    add_slots,
    has_slot,
    pack_key,
    rows_of,
    session_of,
    slots_from_text,
    slots_of,
)
from lucos.storage.repository.pages import Pages
from lucos.storage.repository.sessions import Session, Sessions
from lucos.storage.repository.target import Damaged

UNUSED_SHARE_MAX = 0.2
"""A pack is repacked once this fraction of it is unused."""
UNUSED_TOTAL_MAX = 0.06
"""Fuller packs are repacked too, until the unused data is at most this fraction of the used data."""
BATCH_PACKS = 64
REPACK_THREADS = 2
"""Packs repacked in parallel. A full target still has space for these, see `SPARE_BYTES`."""


class Pruned(msgspec.Struct, frozen=True):
    """A later prune may free more, once the sessions in `waiting_for` have ended."""

    freed_bytes: int
    waiting_for: tuple[Session, ...] = ()


class Prune:
    def __init__(self, pages: Pages, index: Index, progress: Progress) -> None:
        self._pages, self._packs, self._objects = pages, pages.packs, pages.packs.objects
        self._index = index
        self._progress = progress
        self._sessions = Sessions(self._objects)
        self._referenced: Slots = {}
        self._used: Slots = {}
        """The referenced chunks, and the replacements of the damaged ones."""
        self._marked: set[str] = set()

    def run(self, abandon: Sequence[str], spare: Sequence[str] = ()) -> Pruned:
        if unknown := {*abandon} - self._sessions.open().keys():
            text = f"no session {min(unknown)} is open in {self._objects.address}"
            raise UnknownObject(text, hint="luc backup prune names those that it waits for")
        for session in abandon:
            self._sessions.end(session)
        with self._sessions.during("prune") as own:
            for session, begun in self._sessions.open().items():
                if begun.session.kind == "prune" and session != own:
                    hint = f"try again later; if that host is permanently lost, abandon the session {session}"
                    raise Refused(f"{begun.session.host} is pruning {self._objects.address}", hint=hint)
            self._sessions.sweep()
            return self._prune(own, spare)

    def _prune(self, own: str, spare: Sequence[str]) -> Pruned:
        self._index.refresh(self._progress)
        running = {*self._sessions.open(), *spare}
        self._mark()
        found = self._sessions.plans()
        plans = {plan: slots or {} for plan, slots in found.items()}
        if unused := self._unused(plans, running):
            plans[self._sessions.add_plan(unused)] = unused
        others = [begun for session, begun in self._sessions.open().items() if session != own]
        ready_plans = [plan for plan in plans if all(each.kept or plan in each.plans for each in others)]
        to_delete: Slots = {}
        for plan in ready_plans:
            add_slots(to_delete, plans[plan])
        self._mark()  # what the sessions that have ended by now left
        self._sessions.check(own)
        freed_bytes = self._delete(to_delete)
        self._sessions.delete_plans(ready_plans)
        self._drop_notes()
        waiting = (each.session for each in others if each.kept or plans.keys() - {*each.plans})
        return Pruned(freed_bytes, (*waiting,))

    def _mark(self) -> None:
        """Mark the chunks that backups need, then those of restores, as a restore can outlast its backup."""
        new = [backup for backup in backup_ids(self._objects) if backup not in self._marked]
        for name, backup in read_manifests(self._objects, new).items():
            self._progress("reading the backups' pages", 0, 0)
            if isinstance(backup, Damaged):
                raise _unreadable(f"the backup {name}", backup, "remove that backup")
            for _, stream in backup.streams():
                self._mark_stream(stream, f"the backup {name} of {backup.name}", "remove that backup")
            self._marked.add(name)
        for session, begun in self._sessions.open().items():
            for stream in begun.kept:
                self._mark_stream(
                    stream, f"a restore of {begun.session.name}", f"abandon the session {session}"
                )
        add_slots(self._used, self._referenced)
        for damaged, (pack, slot) in replacements(self._notes()):
            if has_slot(self._referenced, *damaged):
                add_slots(self._used, {pack: 1 << slot})

    def _notes(self) -> dict[str, Note]:
        """Read the damage notes. Raises `Refused` if one is damaged, as it may have named replacements."""
        notes = read_notes(self._objects)
        for name, note in notes.items():
            if not note.number:
                text = (
                    f"nothing was pruned, as {DAMAGE}{name} of the target {self._objects.address} is damaged"
                )
                raise Refused(text, hint="run luc backup verify, then delete that object")
        return notes

    def _mark_stream(self, stream: Stream, what: str, cure: str) -> None:
        if damage := self._pages.mark(stream, self._referenced):
            raise _unreadable(what, damage[0], cure)

    def _unused(self, plans: dict[str, Slots], running: Container[str]) -> Slots:
        """The unused chunks that are worth deleting, and in no plan yet."""
        planned: Slots = {}
        for slots in plans.values():
            add_slots(planned, slots)
        unused, bad = {}, damaged_slots(read_notes(self._objects))
        used_bytes, candidates = 0, []
        for pack, size_bytes in self._index.sizes.items():
            if session_of(pack) in running:  # else later backups would send all of that again
                continue
            if pack not in self._used:
                unused[pack] = ALL_SLOTS
            elif index := self._index.of(pack):
                rows = [row for row in rows_of(index) if not self._used[pack] >> row.slot & 1]
                bits, unused_bytes = sum(1 << row.slot for row in rows), sum(row.size_bytes for row in rows)
                used_bytes += size_bytes - unused_bytes
                candidates.append((unused_bytes / size_bytes, unused_bytes, pack, bits))
        tolerated_bytes = UNUSED_TOTAL_MAX * used_bytes
        for share, unused_bytes, pack, bits in sorted(candidates):
            if share >= UNUSED_SHARE_MAX or unused_bytes > tolerated_bytes or bits & bad.get(pack, 0):
                unused[pack] = bits
            else:
                tolerated_bytes -= unused_bytes
        return {pack: bits for pack, bits in unused.items() if bits & ~planned.get(pack, 0)}

    def _delete(self, to_delete: Slots) -> int:
        sizes = self._index.sizes
        # Whole packs first: deleting them needs no free space.
        whole = [
            pack
            for pack in to_delete
            if to_delete[pack] == ALL_SLOTS and pack in sizes and pack not in self._used
        ]
        self._objects.delete(map(pack_key, whole))
        freed_bytes = sum(sizes.pop(pack) for pack in whole)

        def thin(pack: bytes) -> int:
            with suppress(Damaged):  # it stays as it is, for verify to name
                return self._packs.thin(pack, to_delete[pack] & ~self._used.get(pack, 0))
            return 0

        parts = [
            pack
            for pack in to_delete
            if pack in sizes and self._slots(pack) & to_delete[pack] & ~self._used.get(pack, 0)
        ]
        total_bytes, done_bytes = sum(sizes[pack] for pack in parts), 0
        with TransferThreads(REPACK_THREADS, thread_name_prefix="backup-prune") as threads:
            for at in range(0, len(parts), BATCH_PACKS):
                self._progress("freeing space", done_bytes, total_bytes)
                freed_bytes += sum(threads.map(thin, parts[at : at + BATCH_PACKS]))
                done_bytes += sum(sizes[pack] for pack in parts[at : at + BATCH_PACKS])
        return freed_bytes

    def _slots(self, pack: bytes) -> int:
        """The slots that a pack had when this prune started; all slots if its index is damaged."""
        index = self._index.of(pack)
        return ALL_SLOTS if index is None else slots_of(index)

    def _drop_notes(self) -> None:
        """Delete the notes of damage to backups and chunks that are gone."""
        notes, backups = self._notes(), {*backup_ids(self._objects)}

        def is_there(pack: bytes, bits: int) -> bool:
            return bool(self._used.get(pack, 0) & bits) or (
                bool(self._slots(pack) & bits)
                if pack in self._index.sizes
                else self._objects.has(pack_key(pack))
            )

        self._objects.delete(
            DAMAGE + name
            for name, note in notes.items()
            if backups.isdisjoint(note.backups)
            and not any(is_there(pack, 1 << slot) for (pack, slot), _ in note.replaced)
            and not any(is_there(*each) for each in slots_from_text(note.slots).items())
        )


def _unreadable(what: str, error: Damaged, cure: str) -> Refused:
    return Refused(
        f"nothing was pruned, as nobody can tell what {what} needs: {error.message}",
        hint=f"bring that object back from a copy of the target, or {cure}",
    )
