"""Chooses among the backups of a target: the one that a user means, and those that stay at a prune.

Days, weeks, months and years are those of UTC. Only those that have a backup count, so no backup goes
because time has passed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime

from msgspec.structs import replace

from lucos.api.backups import OF_LUC, BackupRow
from lucos.errors import InputError, Refused, UnknownObject
from lucos.model.ve.backup import Keep
from lucos.plain import listed

_PERIODS = {"daily": "%Y-%j", "weekly": "%G-%V", "monthly": "%Y-%m", "yearly": "%Y"}
ID_MIN = 4


def said(name: str) -> str:
    return "the LUC" if name == OF_LUC else name


def of_name(rows: Sequence[BackupRow], name: str) -> list[BackupRow]:
    """The backups of a VE; all without a `name`. Raises `UnknownObject` if it has none."""
    if not name:
        return list(rows)
    exact = [row for row in rows if row.name == name]
    if found := exact or [row for row in rows if row.name.lower() == name.lower()]:
        return found
    names = sorted({row.name for row in rows} - {OF_LUC})
    hint = f"it has backups of {listed(names)}" if names else "luc backup run VE makes one"
    raise UnknownObject(f"the target has no backup of {said(name)}", hint=hint)


def choose(rows: Sequence[BackupRow], name: str, backup: str = "") -> BackupRow:
    """The `backup` whose id begins so, or the newest of a VE."""
    if not (name or backup):
        raise InputError("no VE and no backup is named", hint="luc backup ls lists them")
    rows, listing = of_name(rows, name), "luc backup ls" + f" {name}" * (name not in ("", OF_LUC))
    if backup:
        found = [row for row in rows if len(backup) >= ID_MIN and row.id.startswith(backup.lower())]
        if len(found) != 1:
            what = "several backups begin with" if found else f"{said(name) or 'the target'} has no backup"
            raise UnknownObject(f"{what} {backup}", hint=f"{listing} shows the ids")
        return found[0]
    rows = [row for row in rows if not row.foreign] or rows
    if len({row.luc for row in rows}) > 1:
        hint = f"name one with --backup ID; {listing} shows them"
        raise Refused(f"several LUCs have made backups of {said(name)}", hint=hint)
    newest = max(rows, key=lambda row: row.time_s)
    if newest.damaged:
        hint = f"name it or an older one with --backup ID; {listing} shows them"
        raise Refused(f"the newest backup of {said(name)}, {newest.id}, is damaged", hint=hint)
    return newest


def plan_prune(rows: Sequence[BackupRow], rules: Callable[[BackupRow], Sequence[Keep]]) -> list[BackupRow]:
    """The rows with why each is `kept`. `rules` gives those of a backup's VE; without any, all stay."""
    series: dict[tuple[str, str], list[BackupRow]] = {}
    for row in sorted(rows, key=lambda row: -row.time_s):
        series.setdefault((row.luc, row.name), []).append(row)
    kept = {backup: why for each in series.values() for backup, why in _kept(each, rules(each[0])).items()}
    return [replace(row, kept=tuple(dict.fromkeys(kept[row.id]))) for row in rows]


def _kept(newest_first: Sequence[BackupRow], rules: Sequence[Keep]) -> dict[str, list[str]]:
    if not rules or not all(rule.counts for rule in rules):
        return {row.id: ["no rule"] for row in newest_first}
    kept = {row.id: ["note"] if row.note else [] for row in newest_first}
    # A damaged backup takes the place of no whole one.
    whole = [row for row in newest_first if not (row.damaged or row.note)]
    for rule, count in (each for keep in rules for each in keep.counts.items()):
        for row in _newest_of_periods(whole, rule)[:count]:
            kept[row.id].append(rule)
    oldest_s = min((row.time_s for row in whole if kept[row.id]), default=0.0)
    for row in newest_first:
        if row.damaged and row.time_s >= oldest_s:
            kept[row.id].append("damaged")
    return kept


def _newest_of_periods(newest_first: Iterable[BackupRow], rule: str) -> list[BackupRow]:
    found: dict[str, BackupRow] = {}
    for row in newest_first:
        day = datetime.fromtimestamp(row.time_s, UTC)
        found.setdefault(day.strftime(_PERIODS[rule]) if rule in _PERIODS else row.id, row)
    return list(found.values())
