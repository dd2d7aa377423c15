"""An admin may reuse a name that an owner has deleted. The new data must not belong to that owner."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

from msgspec.structs import replace

from lucos.access.owners.ledger import accounts_of, change_names, names_in, take_names
from lucos.access.owners.reservations import end_reservations, maybe_reserved
from lucos.access.owners.stock import read_live
from lucos.actors import Message
from lucos.common.errors import InputError, LucError, OperationFailed, Refused
from lucos.control.components import AgentComponents
from lucos.control.context import Context
from lucos.control.queries.trackers import lineages_of
from lucos.environments.accounts import ACCOUNTS, Account, stem_of
from lucos.environments.backups.restore import CreateVe
from lucos.environments.messages import (
    AdoptVm,
    ApplyVe,
    DeployFleet,
    ManageAside,
    ManageDisk,
    ManageVms,
    RunVe,
)
from lucos.environments.workflows.adopt import ve_name
from lucos.model.vm.data_disk import OF_DISK
from lucos.resources.schedulers.queue import SubmitVjob
from lucos.volumes.lineage import Lineage


@asynccontextmanager
async def reusing_names(context: Context, order: Message) -> AsyncIterator[None]:
    """Updates the accounts for an order that creates VEs, jobs or data disks."""
    agent, names = context.whole_agent, _names_of(order)
    reserved = asyncio.create_task(maybe_reserved(agent, names))
    try:
        async with _taking_names(context, order):
            yield
    except OperationFailed:  # a restored VE that fails to start exists all the same
        await end_reservations(agent, await reserved)
        raise
    else:
        await end_reservations(agent, await reserved)
    finally:
        reserved.cancel()


@asynccontextmanager
async def _taking_names(context: Context, order: Message) -> AsyncIterator[None]:
    """Remove the names from other accounts first, in case this host dies.

    The names are returned if the order is refused without leaving data.
    """
    agent, is_admin = context.agent, not context.caller.confined_to
    if is_admin and isinstance(order, ManageVms | ManageDisk) and order.verb in ("remove", "rm"):
        await _drop_transferred(agent)
    names = _names_of(order)
    accounts = await accounts_of(agent) if is_admin and names else {}
    if names := names & _held_in(accounts):
        names -= (await read_live(agent)).owners.keys()
    if not names:
        yield
        return
    kept = await _kept_under(agent, names)
    await take_names(agent, names, but_from=order.ve.owner if isinstance(order, CreateVe) else "")
    try:
        yield
    except (Refused, InputError):
        with suppress(LucError):
            live, free = await read_live(agent), names - _held_in(await accounts_of(agent))
            if await _kept_under(agent, names) == kept:
                for owner, account in accounts.items():
                    if back := free & live.names_of(account):
                        await ACCOUNTS.update(agent, owner, partial(_with, back, account))
        raise


def _names_of(order: Message) -> set[str]:
    names: set[str] = set()
    match order:
        case CreateVe(ve=ve) | RunVe(ve=ve) | ApplyVe(ve=ve):
            names = names_in(ve)
        case DeployFleet(fleet=fleet):
            names = names_in(fleet.ve)
        case SubmitVjob():
            names = {job.name for job in (order.vjob, *order.more)}
        case AdoptVm():
            names = {ve_name(order.vm, order.ve)}
        case ManageDisk(verb="create"):
            names = {order.disk.kept}
        case ManageAside(verb="recover") if order.disk:
            names = {order.disk + OF_DISK}
        case _:
            pass
    return names


async def _drop_transferred(agent: AgentComponents) -> None:
    """Drop names from accounts if their objects have another owner.

    That happens after a recovery or an interrupted `luc give`.
    """
    if accounts := await accounts_of(agent):
        owners = (await read_live(agent)).owners
        for owner, account in accounts.items():
            if lost := [name for name in account.names if owners.get(name, owner) != owner]:
                await change_names(agent, owner, drop=lost)


def _held_in(accounts: dict[str, Account]) -> set[str]:
    return {name for account in accounts.values() for name in account.names}


async def _kept_under(agent: AgentComponents, names: set[str]) -> dict[str, Lineage]:
    return {name: each for name, each in (await lineages_of(agent)).items() if stem_of(name) in names}


def _with(names: set[str], before: Account, now: Account | None) -> Account | None:
    if now is None or now.since_s != before.since_s:
        return now
    return replace(now, names=now.names | {name: before.names[name] for name in names})
