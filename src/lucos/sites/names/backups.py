"""The earlier backups of a VE that has migrated may be on a target that only its former site has."""

from __future__ import annotations

from collections.abc import Sequence

from lucos.access import dispatch
from lucos.api import requests as r
from lucos.api.backups import BackupRow
from lucos.common.errors import AlreadyExists, InputError, LucError
from lucos.control.context import Context
from lucos.control.federation.summary import last_known
from lucos.model import VirtualEnvironment
from lucos.sites.names.memory import recall
from lucos.sites.spans.coordinator import ask, try_each


async def left_behind(context: Context, ve: str, target: str) -> list[BackupRow]:
    """The backups that this site has made of a VE that is elsewhere."""
    try:
        return [row for row in await dispatch.answer(context, r.Backups(ve, target)) if not row.foreign]
    except LucError:
        return []


async def with_remote(
    context: Context, request: r.Backups, site: str, own: Sequence[BackupRow]
) -> list[BackupRow]:
    rows = {row.id: row for row in (*own, *await _rows_in(context, site, request))}
    return sorted(rows.values(), key=lambda row: row.time_s)


async def is_only_here(
    context: Context, request: r.RestoreBackup | r.VerifyBackups, site: str, own: Sequence[BackupRow]
) -> bool:
    wanted, there = (
        request.backup.lower(),
        await _rows_in(context, site, r.Backups(request.ve, request.target)),
    )
    return any(row.id.startswith(wanted) for row in own) and not any(
        row.id.startswith(wanted) for row in there
    )


async def check_not_migrated(context: Context, backup: VirtualEnvironment) -> None:
    """Refuse to restore a VE that has left this site, and still exists. A silent site may be lost."""
    agent, name = context.whole_agent, backup.name
    place = await recall(agent, (name, name.lower())) if agent.sites.federated else None
    if not (place and (sites := {*place.sites} & {*agent.sites.others})):
        return
    known = (await last_known(agent)).items()
    sites |= {site for site, it in known if it.summary and any(row.name == name for row in it.summary.ves)}
    uuids = {vm.uuid for vm in backup.vms} - {""}
    for site, part in (await try_each(context, dict.fromkeys(sorted(sites), r.GetPart(name)))).items():
        if isinstance(part, LucError):
            await context.warn(name, f"{site} may still run {name}: {part.message}")
        elif any(vm.uuid in uuids for vm in part.vms.values()):
            hint = f"--as NAME restores a copy in {agent.sites.name}; or luc rm {site}/{name} first"
            raise AlreadyExists(f"{name} exists already in {site}", hint=hint)


async def _rows_in(context: Context, site: str, request: r.Backups) -> list[BackupRow]:
    try:
        return await ask(context, site, request)
    except InputError as error:
        await context.warn(request.ve, f"in {site}, {error.in_full}")
        return []
