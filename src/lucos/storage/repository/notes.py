"""Notes in a target: which chunks and backups are damaged, and which chunks replace the damaged ones."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec

from lucos.model.ready import ready
from lucos.storage.repository.manifests import ID
from lucos.storage.repository.packs import Slots, add_slots, slots_as_text, slots_from_text
from lucos.storage.repository.sessions import new_id
from lucos.storage.repository.target import Damaged, Objects

DAMAGE = "damage/"

Location = tuple[bytes, int]
"""A pack and a slot."""


@ready
class Note(msgspec.Struct):
    """A damage report. For each backup or chunk, the highest `number` wins; a cause of "" means intact."""

    number: int
    backups: dict[str, str]
    slots: dict[str, str]
    replaced: list[tuple[Location, Location]] = []


def read_notes(objects: Objects) -> dict[str, Note]:
    """All damage notes, by ascending number. A damaged note reads as empty, with number 0."""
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


def replacements(notes: dict[str, Note]) -> Iterator[tuple[Location, Location]]:
    return (each for note in notes.values() for each in note.replaced)


def add_note(
    objects: Objects, bad: Slots, causes: Mapping[str, str] = {}, replaced: Mapping[Location, Location] = {}
) -> None:
    """Write what the target's notes do not say yet. `causes` are by the ids of backups."""
    notes = read_notes(objects)
    known, before = damaged_slots(notes), damaged_backups(notes)
    slots = {pack: bits for pack, bits in bad.items() if bits & ~known.get(pack, 0)}
    backups = {name: cause for name, cause in causes.items() if bool(cause) != (name in before)}
    if slots or backups or replaced:
        number = max((note.number for note in notes.values()), default=0) + 1
        objects.write(DAMAGE + new_id(), Note(number, backups, slots_as_text(slots), [*replaced.items()]))
