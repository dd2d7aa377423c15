"""Keeps names for their owners between the restore of a cluster and the restore of its VEs.

The accounts in a backup may be older than the last change of an owner. So a reserved name gives no access.
It returns to the account when a VE or a data disk of that name confirms the owner.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from lucos.access.owners.ledger import accounts_of, change_names
from lucos.access.owners.stock import read_live
from lucos.common.errors import LucError
from lucos.control.components import AgentComponents
from lucos.control.queries.trackers import documents_of
from lucos.environments.accounts import ACCOUNTS, RESERVATIONS, Account, Reservation
from lucos.model.vm.data_disk import OF_DISK
from lucos.registry.client import ask, in_batches


def with_reservations(records: Mapping[str, bytes], names: Iterable[str]) -> dict[str, bytes]:
    """The records of a backup, in which reservations replace the accounts' names. Reservations come first."""
    reserved, restored = {name: Reservation(name) for name in names}, dict(records)
    for key in (key for key in records if key.startswith(ACCOUNTS.prefix)):
        account = msgspec.json.decode(records[key], type=Account)
        restored[key] = msgspec.json.encode(replace(account, names={}))
        for name in (name for name in account.names if name in reserved or name.endswith(OF_DISK)):
            reserved[name] = Reservation(name, account.owner, account.since_s)
    return {RESERVATIONS.key(name): msgspec.json.encode(each) for name, each in reserved.items()} | restored


async def reserved_for_others(agent: AgentComponents, account: Account) -> set[str]:
    return {it.name for it in await documents_of(agent, RESERVATIONS) if not it.is_for(account)}


async def reservations_of(agent: AgentComponents, names: Collection[str]) -> list[Reservation]:
    requests = in_batches([*map(RESERVATIONS.key, sorted(names))], exact=True)
    return [RESERVATIONS.value(record) for each in requests for record in (await ask(agent, each)).records]


async def maybe_reserved(agent: AgentComponents, names: Collection[str]) -> Collection[str]:
    with suppress(LucError):
        return [each.name for each in await reservations_of(agent, names)]
    return names


async def end_reservations(agent: AgentComponents, names: Collection[str]) -> None:
    """Release the reservations of `names` that exist again. If the registry fails, `luc give` is needed."""
    with suppress(LucError):
        if not (reserved := await reservations_of(agent, names)):
            return
        owners, accounts = (await read_live(agent)).owners, await accounts_of(agent)
        for each in (each for each in reserved if each.name in owners):
            if (account := accounts.get(owners[each.name])) and each.is_for(account):
                await change_names(agent, account.owner, add=[each.name])
            await RESERVATIONS.delete(agent, each.name)
