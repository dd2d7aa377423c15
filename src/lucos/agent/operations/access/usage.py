"""Operations that report usage in hours."""

from __future__ import annotations

import asyncio
import csv
import io
import re

from msgspec import UNSET
from msgspec.structs import astuple, replace

from lucos.access.forwarding.calls import call_site
from lucos.access.owners.ledger import accounts_named
from lucos.access.quotas.hours import USAGE
from lucos.api import requests
from lucos.common.errors import LucError
from lucos.common.plain import listed, one_line
from lucos.control.context import Context, Permission
from lucos.control.queries.trackers import documents_of
from lucos.control.table import OwnerAccess, operation
from lucos.model.ve.owners import UsageRow
from lucos.sites.exchange import CALLS_MAX

ANSWER_S = 20.0
_MONTH = re.compile(r"\d{4}-\d\d")


@operation(requests.Usage, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def usage(context: Context, request: requests.Usage) -> list[UsageRow]:
    rows, errors = await _of_all_sites(context, request)
    for why in sorted({error.in_full for error in errors.values()}):
        sites = listed(sorted(site for site in errors if errors[site].in_full == why), 10)
        await context.warn("sites", f"the hours of {sites} are missing: {why}")
    return rows


async def _of_all_sites(
    context: Context, request: requests.Usage
) -> tuple[list[UsageRow], dict[str, LucError]]:
    rows, errors = await _of_this_site(context, request), dict[str, LucError]()
    calls = asyncio.Semaphore(CALLS_MAX)

    async def ask(site: str) -> None:
        try:
            async with calls:
                found = await call_site(context, site, request, ANSWER_S)
            rows.extend(replace(row, ve=f"{site}/{row.ve}") for row in found if _MONTH.fullmatch(row.month))
        except LucError as error:
            errors[site] = error

    if not (request.local or context.caller.from_site):
        await asyncio.gather(*map(ask, context.agent.sites.others))
    return sorted(rows, key=lambda row: (row.month, row.owner, row.ve)), errors


async def _of_this_site(context: Context, request: requests.Usage) -> list[UsageRow]:
    months = await documents_of(context.agent, USAGE, request.month)
    lines = sorted((each.month, line) for each in months for line in each.lines)
    if context.caller.confined_to:
        own = await accounts_named(context.agent, context.own_names)
        lines = [
            (month, it) for month, it in lines if any(each.has_made(it.owner, it.first_s + 1) for each in own)
        ]
    devices: dict[tuple[str, str, str], dict[str, float]] = {}
    for hours in months:
        for owner, ve, name, held_s in hours.device_s:
            devices.setdefault((hours.month, owner, ve), {})[name] = _hours(held_s)
    return [
        UsageRow(
            *(month, it.owner, it.ve, _hours(it.vm_s), _hours(it.cpu_s), _hours(it.memory_mib_s / 1024)),
            devices.get((month, it.owner, it.ve), UNSET),
        )
        for month, it in lines
        if request.owner.lower() in ("", it.owner.lower())
    ]


def _hours(time_s: float) -> float:
    return round(time_s / 3600, 4)


@operation(requests.UsageCsv, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def usage_csv(context: Context, request: requests.UsageCsv) -> str:
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_NONNUMERIC)
    rows, errors = await _of_all_sites(context, requests.Usage(request.month, request.owner, request.local))
    if errors:
        error = errors[min(errors)]
        error.message = f"the hours of {listed(sorted(errors), 10)} are missing: {error.message}"
        error.hint = f"{error.hint}; --local leaves out other sites".removeprefix("; ")
        raise error
    classes = sorted({name for row in rows for name in row.device_hours or ()})
    writer.writerow([*UsageRow.__struct_fields__[:-1], *(_as_text(f"device_hours.{it}") for it in classes)])
    for month, owner, ve, *hours, devices in map(astuple, rows):
        hours += [(devices or {}).get(name, 0.0) for name in classes]
        writer.writerow([month, _as_text(owner), _as_text(ve), *hours])
    return text.getvalue()


def _as_text(name: str) -> str:
    """A spreadsheet takes `=x` for a formula, and `1e5` for a number. Some split cells at `;`."""
    name = one_line(name).replace(";", ";'")
    return name if not name or name[0].isalpha() else f"'{name}"
