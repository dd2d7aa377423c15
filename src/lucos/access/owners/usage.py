"""Operations that report usage in hours."""

from __future__ import annotations

import csv
import io

from msgspec.structs import astuple

from lucos.access.owners.ledger import accounts_of
from lucos.access.owners.rules import Owners
from lucos.access.quotas.hours import USAGE
from lucos.agent.operations.context import Context, Permission
from lucos.agent.operations.table import operation
from lucos.agent.queries.trackers import documents_of
from lucos.api import requests
from lucos.common.plain import one_line
from lucos.model.ve.owners import UsageRow


@operation(requests.Usage, needs=Permission.LOOK, owners=Owners.FILTERED)
async def usage(context: Context, request: requests.Usage) -> list[UsageRow]:
    months = await documents_of(context.agent, USAGE, request.month)
    lines = sorted((each.month, line) for each in months for line in each.lines)
    if owner := context.caller.confined_to:
        account = (await accounts_of(context.agent, owner)).get(owner)
        lines = [(month, it) for month, it in lines if account and account.has_made(it.owner, it.first_s + 1)]
    return [
        UsageRow(
            month, it.owner, it.ve, *(round(s / 3600, 4) for s in (it.vm_s, it.cpu_s, it.memory_mib_s / 1024))
        )
        for month, it in lines
        if request.owner.lower() in ("", it.owner.lower())
    ]


@operation(requests.UsageCsv, needs=Permission.LOOK, owners=Owners.FILTERED)
async def usage_csv(context: Context, request: requests.UsageCsv) -> str:
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_NONNUMERIC)
    writer.writerow(UsageRow.__struct_fields__)
    rows = await usage(context, requests.Usage(month=request.month, owner=request.owner))
    for month, owner, ve, *hours in map(astuple, rows):
        writer.writerow([month, _as_text(owner), _as_text(ve), *hours])
    return text.getvalue()


def _as_text(name: str) -> str:
    """A spreadsheet takes `=x` for a formula, and `1e5` for a number. Some split cells at `;`."""
    name = one_line(name).replace(";", ";'")
    return name if not name or name[0].isalpha() else f"'{name}"
