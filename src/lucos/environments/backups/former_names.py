"""Shows the backups of a renamed VE under its new name. Manifests never change, so a log has the renames."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from lucos.actors import Calls
from lucos.actors.ports import RecordChange
from lucos.api.backups import BackupRow
from lucos.environments.backups.records import LUC_ID, TARGETS
from lucos.environments.backups.retention import boards_of, in_order, series_of
from lucos.model import VirtualEnvironment
from lucos.model.ve.rename import NameChange
from lucos.registry.encoding import encoded
from lucos.registry.table import OnSplit, Table

FORMER_NAMES_MAX = 2000


class FormerName(msgspec.Struct, frozen=True):
    """A rename of the VE with these `boards`. It applies to backups whose `last_rename` is below `number`.

    Numbers are at least the Unix time, so they also grow after the restore of an older cluster backup.
    """

    number: int
    names: NameChange
    boards: tuple[str, ...]
    owner: str = ""


FORMER_NAMES = Table("backup/renamed/", FormerName, on_split=OnSplit.COPY, backed_up=True)


async def note_rename(
    calls: Calls, ve: VirtualEnvironment, names: NameChange, time_s: float
) -> list[RecordChange]:
    """The changes that log a rename. A full log drops the oldest entry of the owner with the most entries."""
    if not (await LUC_ID.record(calls) or await TARGETS.records(calls)):
        return []
    log = {FORMER_NAMES.value(record): record for record in await FORMER_NAMES.records(calls)}
    entry = FormerName(max(last_rename(log) + 1, int(time_s)), names, boards_of(ve), ve.owner)
    changes = [RecordChange(FORMER_NAMES.key(f"{entry.number:012d}"), encoded(entry))]
    if len(log) >= FORMER_NAMES_MAX:
        counts = Counter(each.owner for each in log)
        oldest = log[max(log, key=lambda each: counts[each.owner])]
        changes.append(RecordChange(oldest.key, None, oldest.version))
    return changes


def last_rename(log: Iterable[FormerName]) -> int:
    return max((each.number for each in log), default=0)


def with_new_names(rows: Sequence[BackupRow], log: Iterable[FormerName]) -> list[BackupRow]:
    """Apply the log, oldest entry first. Other VEs that have or had an old name keep their backups."""
    by_name: dict[str, dict[str, BackupRow]] = {}
    for row in rows:
        by_name.setdefault(row.name, {})[row.id] = row
    for entry in log:
        names, boards = entry.names, {*(entry.boards or ("",))}
        old, new = (by_name.setdefault(name, {}) for name in (names.old_ve, names.new_ve))
        # The renamed VE must count as later than a deleted VE that had the new name.
        offset = max((row.number for row in new.values() if row.last_rename < entry.number), default=0)
        for series in series_of(row for row in old.values() if row.last_rename < entry.number):
            for row in series if any(boards & {*(each.boards or ("",))} for each in series) else ():
                new[row.id] = replace(
                    old.pop(row.id),
                    name=names.new_ve,
                    disks={names.vm(disk): size_bytes for disk, size_bytes in row.disks.items()},
                    number=row.number + offset if names.of_ve else row.number,
                    renames=(*row.renames, names),
                )
    return in_order(row for named in by_name.values() for row in named.values())
