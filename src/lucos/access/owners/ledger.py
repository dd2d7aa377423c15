"""Reads and writes the accounts of owners. Everything here raises `Unreachable` without the registry."""

from __future__ import annotations

import time
from collections.abc import Collection

from msgspec.structs import replace

from lucos.control.agent import AgentContext
from lucos.control.queries.trackers import documents_of
from lucos.environments.accounts import ACCOUNTS, Account
from lucos.model import VirtualEnvironment


async def accounts_of(agent: AgentContext, owner: str = "") -> dict[str, Account]:
    """All accounts, or that of one owner."""
    found = await documents_of(agent, ACCOUNTS, owner)
    return {account.owner: account for account in found if owner in ("", account.owner)}


async def accounts_named(agent: AgentContext, owners: Collection[str]) -> list[Account]:
    """The accounts of those owners who have one, in the same order."""
    return [account for owner in owners for account in (await accounts_of(agent, owner)).values()]


async def close_account(agent: AgentContext, owner: str) -> None:
    await ACCOUNTS.update(agent, owner, lambda _: None)


async def change_names(
    agent: AgentContext, owner: str, *, add: Collection[str] = (), drop: Collection[str] = ()
) -> None:
    def changed(account: Account | None) -> Account | None:
        if account is None:
            return None
        kept = {name: since_s for name, since_s in account.names.items() if name not in drop}
        return replace(account, names=dict.fromkeys(add, time.time()) | kept)

    await ACCOUNTS.update(agent, owner, changed)


async def take_names(agent: AgentContext, names: Collection[str], *, but_from: str = "") -> None:
    for owner, account in (await accounts_of(agent)).items():
        if owner != but_from and account.names.keys() & names:
            await change_names(agent, owner, drop=names)


def names_in(ve: VirtualEnvironment) -> set[str]:
    return {ve.name, *(disk.kept for vm in ve.vms for disk in vm.disks)}
