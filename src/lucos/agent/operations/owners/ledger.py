"""Reads and writes the accounts of owners. Everything here raises `Unreachable` without the registry."""

from __future__ import annotations

import time
from collections.abc import Collection

from msgspec.structs import replace

from lucos.actors import Message
from lucos.agent.backups import registry
from lucos.agent.context import AgentContext
from lucos.agent.queries.trackers import documents_of
from lucos.environments.backups.restore import CreateVe
from lucos.environments.messages import AdoptVm, ApplyVe, DeployFleet, ManageAside, ManageDisk, RunVe
from lucos.environments.owners.accounts import ACCOUNTS, Account
from lucos.environments.records.disk_claims import DISKS, DiskRecord
from lucos.environments.records.ves import PREFIX
from lucos.environments.workflows.adopt import ve_name
from lucos.model import VirtualEnvironment
from lucos.model.vm.data_disk import OF_DISK


async def accounts_of(agent: AgentContext, owner: str = "") -> dict[str, Account]:
    """All accounts, or that of one owner."""
    found = await documents_of(agent, ACCOUNTS + owner, Account)
    return {account.owner: account for account in found if owner in ("", account.owner)}


async def close_account(agent: AgentContext, owner: str) -> None:
    await registry.amend(agent, ACCOUNTS + owner, Account, lambda _: None)


async def change_names(
    agent: AgentContext, owner: str, *, add: Collection[str] = (), drop: Collection[str] = ()
) -> None:
    def changed(account: Account | None) -> Account | None:
        if account is None:
            return None
        kept = {name: since_s for name, since_s in account.names.items() if name not in drop}
        return replace(account, names=dict.fromkeys(add, time.time()) | kept)

    await registry.amend(agent, ACCOUNTS + owner, Account, changed)


async def take_names(agent: AgentContext, names: Collection[str], *, but_from: str = "") -> None:
    for owner, account in (await accounts_of(agent)).items():
        if owner != but_from and account.names.keys() & names:
            await change_names(agent, owner, drop=names)


async def reuse_names(agent: AgentContext, order: Message) -> None:
    """A governor may use a name that an owner has deleted. What it leaves must not be that owner's."""
    owner = ""
    match order:
        case CreateVe(ve=ve):
            names, owner = names_in(ve), ve.owner
        case RunVe(ve=ve) | ApplyVe(ve=ve):
            names = names_in(ve)
        case DeployFleet(fleet=fleet):
            names = names_in(fleet.ve)
        case AdoptVm():
            names = {ve_name(order.vm, order.ve)}
        case ManageDisk(verb="create"):
            names = {order.disk.kept}
        case ManageAside(verb="recover") if order.disk:
            names = {order.disk + OF_DISK}
        case _:
            return
    if any(account.names.keys() & names for account in (await accounts_of(agent)).values()):
        names -= {each.name for each in await documents_of(agent, PREFIX, VirtualEnvironment)}
        names -= {each.disk.kept for each in await documents_of(agent, DISKS, DiskRecord)}
        await take_names(agent, names, but_from=owner)


def names_in(ve: VirtualEnvironment) -> set[str]:
    return {ve.name, *(disk.kept for vm in ve.vms for disk in vm.disks)}
