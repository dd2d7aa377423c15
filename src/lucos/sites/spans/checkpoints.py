"""A checkpoint of a spanning VE is one checkpoint in each part, all with the same `group`.

Each site numbers its own checkpoints. The whole has the number of the first part, which is this site's if
this site has VMs.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from lucos.api import requests as r
from lucos.api.answers import CheckpointRow
from lucos.common.errors import UnknownObject
from lucos.control.context import Context
from lucos.model import Outcome
from lucos.sites.spans.coordinator import ask, ask_each
from lucos.sites.spans.spread import (
    Spread,
    across,
    collect,
    in_each,
    outcomes_of,
    read_each,
    settled,
    with_group,
)

Rows = Mapping[str, list[CheckpointRow]]
"""By site."""


@across(r.Checkpoint)
async def create(context: Context, request: r.Checkpoint, spread: Spread) -> list[Outcome]:
    return await in_each(context, with_group(request), spread)


@across(r.Checkpoints)
async def listing(context: Context, request: r.Checkpoints, spread: Spread) -> list[CheckpointRow]:
    """A checkpoint that lacks a part appears as SITE/VE."""
    found, rows = await read_each(context, request, spread), []
    left_behind = await _rows_left_behind(context, spread)
    wholes = _wholes(found, spread).values()
    for whole in wholes:
        images = {disk: image for row in whole.values() for disk, image in row.images.items()}
        rows.append(replace(whole[spread.holders[0]], images=images))
    for site, own in found.items():
        rows += [replace(it, ve=f"{site}/{it.ve}") for it in own if all(it != each[site] for each in wholes)]
    rows += [replace(it, ve=f"{site}/{it.ve}") for site, own in left_behind.items() for it in own]
    return sorted(rows, key=lambda row: row.time_s)


@across(r.Restore)
async def restore(context: Context, request: r.Restore, spread: Spread) -> list[Outcome]:
    spread = await settled(context, spread)
    if len(spread.sites) == len(spread.holders) == 1:
        return await in_each(context, request, spread)
    numbers = await numbers_of(context, spread, request.checkpoint)
    requests = {site: replace(request, checkpoint=number) for site, number in numbers.items()}
    await ask_each(context, {site: replace(each, dry_run=True) for site, each in requests.items()})
    context.begin_step()
    return outcomes_of(spread.ve, *await collect(context, requests, {}))


@across(r.Forget)
async def forget(context: Context, request: r.Forget, spread: Spread) -> None:
    number, found = request.checkpoint, await _all_rows(context, spread)
    found = {**found, **await _rows_left_behind(context, spread)}
    if not (spread.holders and (group := _groups(found).get(number))):
        # Falling back on another site's number would let a repeated command delete a second checkpoint.
        for site in (site for site, rows in found.items() if any(it.number == number for it in rows)):
            hint = f"luc checkpoint rm {site}/{spread.ve} {number} deletes the one in {site}"
            raise UnknownObject(_unknown(spread, number).message, hint=hint)
        raise _unknown(spread, number)
    for site in reversed(group):  # the number stays valid until the end, for a repeated command
        await ask(context, site, r.Forget(spread.ve, group[site].number))


async def numbers_of(context: Context, spread: Spread, number: int) -> dict[str, int]:
    """Each site's number for a checkpoint of the whole. 0 means the newest."""
    wholes = _wholes(await _all_rows(context, spread), spread)
    if not (whole := wholes.get(number or max(wholes, default=0))):
        raise _unknown(spread, number)
    return {site: row.number for site, row in whole.items()}


async def _all_rows(context: Context, spread: Spread) -> Rows:
    spread.require(spread.missing)
    return await ask_each(context, dict.fromkeys(spread.holders, r.Checkpoints(spread.ve)))


async def _rows_left_behind(context: Context, spread: Spread) -> Rows:
    return await ask_each(context, dict.fromkeys(spread.vacated, r.Checkpoints(spread.ve)))


def _groups(found: Rows) -> dict[int, dict[str, CheckpointRow]]:
    """Each checkpoint of the first site, with the other sites' checkpoints of its group."""
    return {
        first.number: {
            site: row
            for site, rows in found.items()
            for row in rows
            if row is first or (row.group and row.group == first.group)
        }
        for first in next(iter(found.values()), [])
    }


def _wholes(found: Rows, spread: Spread) -> dict[int, dict[str, CheckpointRow]]:
    return {number: group for number, group in _groups(found).items() if [*group] == spread.sites}


def _unknown(spread: Spread, number: int) -> UnknownObject:
    which = f"checkpoint {number}" if number else "checkpoint"
    hint = f"luc checkpoint ls {spread.ve} also lists those of one part, which you name as SITE/{spread.ve}"
    return UnknownObject(f"{spread.ve} has no {which} of all its sites", hint=hint)
