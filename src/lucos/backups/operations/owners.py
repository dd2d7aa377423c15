"""The rules of backup operations for owners. Other owners' backups appear not to exist."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Any

from msgspec.structs import replace

from lucos.access.owners.admission import admitted
from lucos.access.owners.ledger import names_in
from lucos.access.owners.scope import Scope
from lucos.access.owners.stock import images_in, read_live, sizes_of
from lucos.access.quotas.amounts import Amount, merged, of_vms
from lucos.access.quotas.backups import is_own, may_use
from lucos.access.quotas.fields import check_earlier
from lucos.api import requests
from lucos.api.backups import BackupRow, BackupsPruned, BackupVerification, ScheduleRow, TargetRow
from lucos.backups.operations.relay import at_target, quiet, rows_at
from lucos.common.errors import Forbidden, InputError, Refused
from lucos.common.plain import listed
from lucos.control import backup_targets as registry
from lucos.control.context import Context, Permission
from lucos.control.journal import Cancellation
from lucos.environments.accounts import Account
from lucos.environments.backups.contents import IMAGE, needed_images
from lucos.environments.backups.records import TargetRecord
from lucos.environments.backups.retention import choose, in_order, of_name
from lucos.environments.name_lookup import unknown
from lucos.model import VirtualEnvironment


def unconfined(context: Context) -> Context:
    """For the steps of a request whose rule has checked all that they touch."""
    caller = dataclasses.replace(context.caller, permissions=frozenset(Permission), acts_for="")
    return dataclasses.replace(context, agent=context.whole_agent, caller=caller)


async def granted_target(context: Context, accounts: Sequence[Account], name: str) -> TargetRecord:
    granted = {
        it.name: it
        for it, _ in await registry.targets(context.agent)
        if any(may_use(each.quota, it.name) for each in accounts)
    }
    if not granted:
        owner = context.caller.owner
        hint = f"an admin can grant one: luc quota set {owner} --backups 20"
        raise Forbidden(f"the quota of {owner} has no backup target", hint=hint)
    if not name and len(granted) > 1:
        raise InputError(f"you have the targets {listed(granted)}", hint="name one with --target")
    if name and name.lower() not in granted:
        raise unknown("target", name, granted)
    return granted[name.lower() or min(granted)]


async def own_rows(
    context: Context, accounts: Sequence[Account], name: str
) -> tuple[TargetRecord, list[BackupRow]]:
    """The target of this name, and the accounts' backups there."""
    target = await granted_target(context, accounts, name)
    listing = dataclasses.replace(quiet(unconfined(context)), cancellation=Cancellation())
    rows = await at_target(listing, requests.Backups("", target.name), target.name, rows_at)
    ves = (await read_live(context.whole_agent)).ves
    granted = [each for each in accounts if may_use(each.quota, target.name)]
    return target, in_order(row for row in rows if any(is_own(each, row, ves) for each in granted))


async def holders(context: Context, request: Any, accounts: Sequence[Account]) -> list[Account]:
    """The accounts that have the backups which a request names."""
    _, rows = await own_rows(context, accounts, request.target)
    if isinstance(request, requests.PruneBackups):
        rows = [choose(rows, "", each) for each in request.remove]
    else:
        rows = [choose(rows, getattr(request, "ve", ""), request.backup, salvage=True)]
    return [each for each in accounts if any(row.owner == each.owner for row in rows)]


async def targets(scope: Scope, request: requests.Targets) -> list[TargetRow]:
    return [
        TargetRow(row.name, "", row.append_only, row.runner)
        for row in await scope.handle(request)
        if any(may_use(each.quota, row.name) for each in scope.view.accounts)
    ]


async def schedules(scope: Scope, request: requests.Schedules) -> list[ScheduleRow]:
    return [row for row in await scope.handle(request) if row.ve in scope.view.names]


async def backups(scope: Scope, request: requests.Backups) -> list[BackupRow]:
    return of_name((await own_rows(scope.context, scope.view.accounts, request.target))[1], request.ve)


async def run(scope: Scope, request: requests.RunBackup) -> Any:
    target = await granted_target(scope.context, scope.view.accounts, request.target)
    return await scope.handle(replace(request, target=target.name))


async def verify(scope: Scope, request: requests.VerifyBackups) -> BackupVerification:
    """Verify one backup. Other owners' backups may share its damaged data."""
    target, rows = await own_rows(scope.context, scope.view.accounts, request.target)
    row = choose(rows, request.ve, request.backup, salvage=True)
    found: BackupVerification = await scope.handle(requests.VerifyBackups("", target.name, row.id))
    return replace(found, damaged={each: why for each, why in found.damaged.items() if each == row.id})


async def read(scope: Scope, request: requests.ReadBackup) -> None:
    target, rows = await own_rows(scope.context, scope.view.accounts, request.target)
    row = choose(rows, "", request.backup)
    if request.disk.startswith(IMAGE):
        raise Forbidden("an owner cannot read the images in a backup", hint="name a VM or a data disk")
    await scope.handle(replace(request, target=target.name, backup=row.id))


async def remove(scope: Scope, request: requests.PruneBackups) -> BackupsPruned:
    target, rows = await own_rows(scope.context, scope.view.accounts, request.target)
    if not (going := [choose(rows, "", each) for each in request.remove]):
        raise InputError("no backup is named", hint="luc backup ls lists yours")
    if target.append_only:
        raise Refused(f"the target {target.name} is append-only", hint="ask an admin")
    if kept := [row.id for row in going if not row.charge]:
        why = f"an admin has ordered the backup {listed(kept, 3)}"
        raise Forbidden(why, hint="it takes none of your quota; ask an admin to delete it")
    pruned = await scope.handle(requests.PruneBackups(target.name, (*{row.id: None for row in going},)))
    return BackupsPruned(pruned.removed, pruned.freed_bytes)


async def without_images(scope: Scope, row: BackupRow, ve: VirtualEnvironment) -> BackupRow:
    """An owner's restore uses the cluster's images. Another owner may have reused the name of one."""
    stock, cds = await scope.stock(), {cd for vm in ve.vms for cd in vm.cdroms}
    usable, needed = stock.bases_of(scope.view.account), {*needed_images(ve, row.disks)} - cds
    for reference in sorted(images_in(ve.vms)):
        image = stock.images.get(name := reference.partition("@")[0])
        if name not in usable and (image.created_s > row.time_s if image else reference in needed):
            why = f"the image {name} of {ve.name} was removed after this backup"
            raise Forbidden(why, hint="an admin can restore the VE with its images")
    return replace(row, disks={name: size for name, size in row.disks.items() if not name.startswith(IMAGE)})


async def admit(
    scope: Scope, held: AsyncExitStack, ve: VirtualEnvironment, sizes_bytes: dict[str, int]
) -> VirtualEnvironment:
    """Reserve the names and the quota of a restored VE, until `held` closes."""
    agent, owner = scope.context.whole_agent, scope.view.account.owner
    try:
        check_earlier(
            await scope.reach(), ve, scope.view.live.ves.get(ve.name) if ve.name in scope.view.names else None
        )
    except Forbidden as error:
        raise Forbidden(
            error.message, hint=f"--no-network restores the VE without it; or {error.hint}"
        ) from None
    amounts = merged(
        of_vms(ve.vms, (await sizes_of(agent, images_in(ve.vms))).__getitem__),
        {name: Amount(disk_bytes=size_bytes) for name, size_bytes in sizes_bytes.items()},
    )
    await held.enter_async_context(admitted(agent, owner, names_in(ve), amounts))
    scope.view.names.update(names_in(ve))
    return replace(ve, owner=owner)
