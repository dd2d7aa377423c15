"""The backups and schedules of a VE that came from another site. No target's key comes with it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from lucos.api.backups import BackupRow
from lucos.environments.backups.former_names import FORMER_NAMES, FormerName, with_new_names
from lucos.environments.backups.records import LUC_ID, SCHEDULES, TARGETS, TagSchedule, TargetRecord
from lucos.environments.backups.retention import boards_of, series_of
from lucos.environments.backups.schedules import tag_schedules_of
from lucos.environments.records.ves import VES
from lucos.model import VirtualEnvironment
from lucos.registry.client import Caller, delete, put
from lucos.registry.table import OnSplit, Table

ANCESTORS_MAX, HERITAGES_MAX = 64, 2000


class Ancestry(msgspec.Struct, frozen=True):
    """`left_s` has the Unix time at which the VE left a site, by the id that labels that site's backups."""

    left_s: Annotated[dict[Annotated[str, Meta(max_length=32)], float], Meta(max_length=ANCESTORS_MAX)]
    renames: Annotated[tuple[FormerName, ...], Meta(max_length=ANCESTORS_MAX)]


class Heritage(msgspec.Struct, frozen=True):
    """The VE's `name` and `boards` at its arrival."""

    name: str
    boards: tuple[str, ...]
    ancestry: Ancestry


HERITAGES = Table("backup/inherited/", Heritage, on_split=OnSplit.COPY, backed_up=True)


def fingerprint(target: TargetRecord) -> str:
    """Equal in the sites that share a repository, whatever its name and address there."""
    return blake2b(target.access.key.encode(), digest_size=8, person=b"luc-target").hexdigest()


async def ancestry_of(caller: Caller, ve: VirtualEnvironment, now_s: float) -> Ancestry:
    """For the site that gets the VE."""
    boards, luc = {*boards_of(ve)}, await LUC_ID.get(caller)
    renames = (it for it in await FORMER_NAMES.values(caller) if boards.intersection(it.boards))
    earlier = (it.ancestry for it in await HERITAGES.values(caller) if boards.intersection(it.boards))
    return _merged(*earlier, Ancestry({luc: now_s} if luc else {}, tuple(renames)))


def _merged(*parts: Ancestry) -> Ancestry:
    departures = sorted((item for it in parts for item in it.left_s.items()), key=lambda item: item[1])
    renames = {(each.number, each.names.old_ve): each for it in parts for each in it.renames}
    newest = sorted(renames)[-ANCESTORS_MAX:]
    return Ancestry(dict(departures[-ANCESTORS_MAX:]), tuple(renames[key] for key in newest))


async def inherit_backups(caller: Caller, ve: VirtualEnvironment, ancestry: Ancestry) -> None:
    """A full table drops its oldest entry. Those backups then count as another site's, and stay."""
    if not (boards := boards_of(ve)):
        return

    def inherited(before: Heritage | None) -> Heritage:
        return Heritage(ve.name, boards, _merged(before.ancestry, ancestry) if before else ancestry)

    await HERITAGES.update(caller, boards[0], inherited)
    if len(records := await HERITAGES.records(caller)) > HERITAGES_MAX:
        await delete(caller, min(records, key=lambda record: record.version).key)


def with_inherited(rows: Sequence[BackupRow], heritages: Iterable[Heritage], luc: str) -> list[BackupRow]:
    """Count the backups that arrived VEs got in their former sites as those of this site, `luc`."""
    found = {row.id: row for row in rows}
    for heritage in heritages:
        left_s, renames = heritage.ancestry.left_s, heritage.ancestry.renames
        names = {heritage.name, *(it.names.old_ve for it in renames)}
        earlier = (row for row in rows if row.name in names and row.time_s <= left_s.get(row.luc, 0.0))
        own = [replace(row, luc=luc, foreign=False) for row in earlier]
        for series in series_of(row for row in with_new_names(own, renames) if row.name == heritage.name):
            if any({*row.boards} & {*heritage.boards} for row in series):
                last = max((it.number for it in renames), default=0)  # no rename applies twice
                found |= {row.id: replace(row, last_rename=max(row.last_rename, last)) for row in series}
    return [*found.values()]


async def inherit_schedules(
    caller: Caller, ve: VirtualEnvironment, peer: str, sent: Iterable[TagSchedule], targets: Mapping[str, str]
) -> tuple[str, ...]:
    """Continue the schedules of the VE's tags. Returns what the user must know about its backups."""
    own, part = await TARGETS.values(caller), await VES.get(caller, ve.name)
    by_print, boards = {fingerprint(it): it.name for it in own}, boards_of(ve)
    tagged = await SCHEDULES.values(caller)
    is_new = len(tagged) < HERITAGES_MAX and not tag_schedules_of(ve, tagged)
    for each in (it for it in sent if is_new and boards and it.tag in (ve.tags or ())):
        each.schedule.check()
        schedule = replace(each.schedule, target=by_print.get(targets.get(each.schedule.target or "", "")))
        if part and part.vms:  # another site must not prune the backups of this site's VMs
            schedule = replace(schedule, **{f"keep_{rule}": 0 for rule in schedule.counts})
        record = TagSchedule(each.tag, schedule, boards)
        await put(caller, record.key, record)
    return tuple(
        f"its new site cannot read the target {name}; luc --site {peer} backup ls {ve.name} lists its backups"
        for name in targets
        if targets[name] not in by_print
    )


async def drop_schedules(caller: Caller, ve: VirtualEnvironment) -> None:
    for each in await SCHEDULES.values(caller):
        if {*each.boards} & {*boards_of(ve)}:
            await delete(caller, each.key)
