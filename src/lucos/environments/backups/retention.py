"""Backup selection and retention: which backup to restore, and which backups a prune keeps.

Periods are in the time zone of their schedule. Only periods with a backup count, so the passing of time alone
deletes no backup.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime, tzinfo
from hashlib import blake2b

from msgspec.structs import replace

from lucos.api.backups import OF_CLUSTER, BackupRow
from lucos.common.errors import InputError, Refused, UnknownObject
from lucos.common.plain import listed
from lucos.model import VirtualEnvironment
from lucos.model.ve.backup import Keep

_PERIODS = {"hourly": "%F %H %z", "daily": "%Y-%j", "weekly": "%G-%V", "monthly": "%Y-%m", "yearly": "%Y"}
ID_MIN = 4
BOARDS_MAX = 16


def display_name(name: str) -> str:
    return "the cluster" if name == OF_CLUSTER else name


def boards_of(ve: VirtualEnvironment) -> tuple[str, ...]:
    """Hashes of the VMs' SMBIOS UUIDs. They survive edits and restores, and tell same-named VEs apart."""
    uuids = sorted(vm.uuid for vm in ve.vms if vm.uuid)[:BOARDS_MAX]
    return tuple(blake2b(each.encode(), digest_size=4).hexdigest() for each in uuids)


def is_of(row: BackupRow, ve: VirtualEnvironment) -> bool:
    return row.name == ve.name and not {*(row.boards or ("",))}.isdisjoint(boards_of(ve) or ("",))


def in_order(rows: Iterable[BackupRow]) -> list[BackupRow]:
    """Sort backups by time, and within one name by number. Sets `earlier` for a former VE of that name."""
    rows, earlier = sorted(rows, key=lambda row: (row.time_s, row.id)), set[str]()
    newest: dict[tuple[str, str], BackupRow] = {}
    for series in sorted(series_of(rows), key=lambda each: _age(each[0])):
        if newest.setdefault((series[0].luc, series[0].name), series[0]) is not series[0]:
            earlier.update(row.id for row in series)
    of_names: dict[str, deque[BackupRow]] = {}
    for row in sorted(rows, key=_age, reverse=True):
        of_names.setdefault(row.name, deque()).append(replace(row, earlier=row.id in earlier))
    return [of_names[row.name].popleft() for row in rows]


def _age(row: BackupRow) -> tuple[int, float]:
    return -row.number, -row.time_s


def series_of(rows: Iterable[BackupRow]) -> list[list[BackupRow]]:
    """Group the backups by cluster and VE, the newest first."""
    found: list[list[BackupRow]] = []
    by_board: dict[tuple[str, str, str], list[BackupRow]] = {}
    for row in sorted(rows, key=_age):
        keys = [(row.luc, row.name, board) for board in row.boards or ("",)]
        if not (series := next((by_board[key] for key in keys if key in by_board), [])):
            found.append(series)
        series.append(row)
        by_board.update(dict.fromkeys(keys, series))
    return found


def of_name(rows: Sequence[BackupRow], name: str) -> list[BackupRow]:
    """The backups of a VE; all without a `name`. Raises `UnknownObject` if it has none."""
    if not name:
        return list(rows)
    exact = [row for row in rows if row.name == name]
    if found := exact or [row for row in rows if row.name.lower() == name.lower()]:
        return found
    names = sorted({row.name for row in rows} - {OF_CLUSTER, ""})
    hint = f"it has backups of {listed(names)}" if names else "luc backup create VE makes one"
    if any(row.id.startswith(name) for row in rows):
        hint += f"; to select a backup by its id, write --backup {name}"
    raise UnknownObject(f"the target has no backup of {display_name(name)}", hint=hint)


def without_namesakes(rows: Sequence[BackupRow], site: str) -> list[BackupRow]:
    """Omit the backups of other sites' VEs that only share their name with a VE of this `site`."""
    boards: dict[str, set[str]] = {}
    for row in (row for row in rows if not row.foreign or row.site == site):
        boards.setdefault(row.name, set()).update(row.boards)

    def is_namesake(row: BackupRow) -> bool:
        is_remote = row.foreign and row.site not in ("", site)
        return is_remote and row.name in boards and boards[row.name].isdisjoint(row.boards)

    return [row for row in rows if not is_namesake(row)]


def describe(row: BackupRow) -> str:
    """A backup's id, date and origin."""
    origin = f"cluster {row.luc or 'unknown'}" + (row.host and f", host {row.host}")
    origin += row.site and f", site {row.site}"
    return f"{row.id} of {datetime.fromtimestamp(row.time_s, UTC):%F %R} UTC ({origin})"


def check_one_origin(rows: Sequence[BackupRow], subject: str) -> None:
    """Raise `Refused` if these backups come from several clusters.

    Neither the asking cluster's backup nor the newest is a safe choice: a drill backs up its old data, too.
    """
    newest = {row.luc: row for row in sorted(rows, key=_age, reverse=True)}
    if len(newest) > 1:
        found = sorted(newest.values(), key=_age)
        choices = listed([describe(row) + ("" if row.foreign else " from this cluster") for row in found], 5)
        raise Refused(
            f"several clusters have made backups of {subject}; the newest of each: {choices}",
            hint="choose one with --backup ID; luc backup ls lists all",
        )


def choose(rows: Sequence[BackupRow], name: str, backup: str = "", *, salvage: bool = False) -> BackupRow:
    """The backup with the id prefix `backup`, or the newest of a VE that only one cluster has backed up."""
    if not (name or backup):
        raise InputError("no VE and no backup is named", hint="luc backup ls lists them")
    rows = of_name(rows, name)
    listing = "luc backup ls" if name in ("", OF_CLUSTER) else f"luc backup ls {name}"
    if backup:
        found = [row for row in rows if len(backup) >= ID_MIN and row.id.startswith(backup.lower())]
        if len(found) != 1:
            what = (
                "several backups begin with"
                if found
                else f"{display_name(name) or 'the target'} has no backup"
            )
            raise UnknownObject(f"{what} {backup}", hint=f"{listing} shows the ids")
        return found[0]
    check_one_origin(rows, display_name(name))
    newest = min(rows, key=_age)
    if newest.damaged and not salvage:
        hint = f"name it or an older one with --backup ID; {listing} shows them"
        raise Refused(f"the newest backup of {display_name(name)}, {newest.id}, is damaged", hint=hint)
    return newest


def doubts(rows: Sequence[BackupRow], newest: BackupRow) -> list[str]:
    """Why the `newest` backup of a VE may not be the one that its user means."""
    found = []
    if lost := [row.id for row in rows if not row.name]:
        found.append(f"the backup {listed(lost, 3)} cannot be read, and may be a newer one")
    if others := [row for row in rows if row.name == newest.name and row.earlier]:
        last = min(others, key=_age)
        when = f"{datetime.fromtimestamp(last.time_s, UTC):%F %R} UTC"
        found.append(
            f"another VE called {newest.name} has backups, too; --backup {last.id} is its last, of {when}"
        )
    return found


def plan_prune(rows: Sequence[BackupRow], rules: Callable[[BackupRow], Sequence[Keep]]) -> list[BackupRow]:
    """Apply retention: set `kept` to the reasons to keep each backup.

    `rules` returns the policies for a VE, given its newest backup. Without a policy, all backups are kept.
    """
    kept = {backup: why for each in series_of(rows) for backup, why in _kept(each, rules(each[0])).items()}
    return [replace(row, kept=tuple(dict.fromkeys(kept[row.id]))) for row in rows]


def _kept(newest_first: Sequence[BackupRow], rules: Sequence[Keep]) -> dict[str, list[str]]:
    if not rules or not all(rule.counts for rule in rules):
        return {row.id: ["no rule"] for row in newest_first}
    kept = {row.id: ["note"] if row.note else [] for row in newest_first}
    # A damaged backup must not displace an intact one.
    whole = [row for row in newest_first if not (row.damaged or row.note)]
    for keep in rules:
        for rule, count in keep.counts.items():
            for row in _newest_of_periods(whole, rule, keep.zone)[:count]:
                kept[row.id].append(rule)
    oldest = max((_age(row) for row in whole if kept[row.id]), default=None)
    for row in newest_first:
        if row.damaged and (oldest is None or _age(row) <= oldest):
            kept[row.id].append("damaged")
    return kept


def _newest_of_periods(newest_first: Iterable[BackupRow], rule: str, zone: tzinfo) -> list[BackupRow]:
    found: dict[str, BackupRow] = {}
    for row in newest_first:
        day = datetime.fromtimestamp(row.time_s, zone)
        found.setdefault(day.strftime(_PERIODS[rule]) if rule in _PERIODS else row.id, row)
    return list(found.values())
