"""Derives the tables of `Scope.CLUSTER` from a cell's copy of the shared settings.

A projection is idempotent, so any host can finish it after a crash. It reads a table before the copy and
writes conditionally, so a slow host cannot overwrite later settings.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

from lucos.access.records import ACCESS
from lucos.common.errors import Busy
from lucos.environments.accounts import ACCOUNTS
from lucos.environments.cluster_rules.record import CLUSTER_RULES
from lucos.registry.client import Caller, retry_conflicts
from lucos.registry.table import Table
from lucos.sites.shared import entries
from lucos.sites.shared.log import Entries
from lucos.sites.shared.store import require_copy


class Projection(NamedTuple):
    """`export` turns a table's values into entries. `apply` returns False on a conflict."""

    export: Callable[[list[Any]], Entries]
    apply: Callable[[Caller], Awaitable[bool]] | None


async def export_tables(agent: Caller) -> Entries:
    found: Entries = {}
    for table, projection in PROJECTIONS.items():
        if values := await table.values(agent):
            found |= projection.export(values)
    return found


async def project(agent: Caller) -> None:
    for table, projection in PROJECTIONS.items():
        if projection.apply and not await retry_conflicts(partial(projection.apply, agent)):
            raise Busy(f"others keep changing the records {table.prefix}")


async def _apply_access(agent: Caller) -> bool:
    """Writes even an unchanged value: the new version invalidates a delayed write of a revoked token."""
    record = await ACCESS.record(agent)
    copy = await require_copy(agent)
    access = entries.access_in(copy.log.entries, copy.revoked, ACCESS.value(record) if record else None)
    return await ACCESS.put(agent, "", access, record.version if record else 0)


async def _apply_accounts(agent: Caller) -> bool:
    records = {ACCOUNTS.name(record.key): record for record in await ACCOUNTS.records(agent)}
    log, done = (await require_copy(agent)).log, True
    shared = entries.accounts_in(log.entries)
    for owner in sorted({*records, *shared}):
        local = ACCOUNTS.value(record) if (record := records.get(owner)) else None
        if (wanted := entries.local_account(shared.get(owner), local, log.head.promotion)) != local:
            done &= await ACCOUNTS.put(agent, owner, wanted, record.version if record else 0)
    return done and (await require_copy(agent)).log.head == log.head


PROJECTIONS: dict[Table[Any], Projection] = {
    # Rules may migrate VMs, so `SettingsSync` applies them in the background.
    CLUSTER_RULES: Projection(
        lambda values: entries.of_script(entries.Script(values[0].text, values[0].file, values[0].by)), None
    ),
    ACCESS: Projection(lambda values: entries.of_access(values[0]), _apply_access),
    ACCOUNTS: Projection(entries.of_accounts, _apply_accounts),
}
