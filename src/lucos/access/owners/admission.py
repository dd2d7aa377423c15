"""Admission control for an owner's request: new names must be free, and resources within the quota.

A request first adds a reservation (`Hold`) to one registry record, and only then reads the cluster's state.
So it sees every earlier request from any host: as an earlier hold, or by the objects that it created.
"""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress

import msgspec
from msgspec.structs import replace

from lucos.access.owners.ledger import accounts_of, change_names, take_names
from lucos.access.owners.reservations import reserved_for_others
from lucos.access.owners.stock import amounts_of, read_stock
from lucos.access.quotas.amounts import Amount, Amounts, check_quota, merged
from lucos.common.errors import AlreadyExists, Busy, Forbidden, LucError, Refused, Unreachable
from lucos.common.retries import Attempts
from lucos.control.components import AgentComponents
from lucos.environments.accounts import NAMES_MAX
from lucos.model.vm.data_disk import OF_DISK
from lucos.registry.table import Table

HOLD_S = 600.0
"""How long a hold outlives a request whose outcome is unknown."""
HOLDS_MAX = 32
"""Maximum number of holds per owner."""
HOLD_BYTES_MAX, HOLDS_BYTES_MAX = 2**17, 2**20
ROUNDS_MAX = 8


class Hold(msgspec.Struct, frozen=True):
    id: str
    owner: str
    names: tuple[str, ...]
    amounts: dict[str, Amount]
    until_s: float


class Holds(msgspec.Struct, frozen=True):
    holds: list[Hold] = []


HOLDS = Table("owner-holds", Holds)


def no_quota(owner: str) -> Forbidden:
    return Forbidden(f"{owner} has no quota", hint=f"an admin can set one: luc quota set {owner}")


def taken(name: str) -> AlreadyExists:
    hint = "choose another: all owners share the names, and a name is taken as long as data is kept under it"
    return AlreadyExists(f"the name {name.removesuffix(OF_DISK)} is taken", hint=hint)


@asynccontextmanager
async def admitted(
    agent: AgentComponents, owner: str, names: Collection[str], amounts: Amounts, *, dry_run: bool = False
) -> AsyncIterator[None]:
    hold = Hold(secrets.token_hex(8), owner, tuple(names), dict(amounts), time.time() + HOLD_S)
    await _check_admission(agent, hold, [])  # fail early, so that a hopeless request does not block others
    if dry_run:
        yield
        return
    earlier = await _enter(agent, hold)
    renewing, unsure = asyncio.create_task(_renew(agent, hold)), False
    try:
        unused = await _check_admission(agent, hold, earlier)
        await take_names(agent, names, but_from=owner)
        await change_names(agent, owner, add=names, drop=unused)
        try:
            yield
        except (Unreachable, asyncio.CancelledError):
            unsure = bool(names)  # the tracker may continue; work on an image stops with its request
            raise
    finally:
        renewing.cancel()
        if not unsure:
            with suppress(LucError):
                await _amend(agent, lambda holds: [each for each in holds if each.id != hold.id])


async def _check_admission(agent: AgentComponents, hold: Hold, earlier: Sequence[Hold]) -> dict[str, float]:
    """Raise if the request is not admitted. Returns the owner's names that no longer have any data."""
    stock, account = await read_stock(agent), (await accounts_of(agent, hold.owner)).get(hold.owner)
    if account is None:
        raise no_quota(hold.owner)
    own, in_use = stock.live.names_of(account), stock.names
    pending = [each for each in earlier if each.owner == hold.owner]
    others = (in_use | stock.trusted_names(but_by=own)) - own
    others |= {name for each in earlier if each.owner != hold.owner for name in each.names}
    others |= await reserved_for_others(agent, account)
    lowered = {name.lower() for name in others}
    for name in sorted({*hold.names} - (own & in_use)):
        if name.lower() in lowered:
            raise taken(name)
    # A VM would use an existing image of the same name as its disk.
    foreign = hold.amounts.keys() & stock.images.keys() - stock.images_of(account) - stock.live.disks.keys()
    if foreign:
        raise taken(min(foreign))
    needed = {*hold.names, *(own & in_use), *(name for each in pending for name in each.names)}
    young_s = time.time() - HOLD_S  # a newer name may belong to a later request
    unused = {name: at_s for name, at_s in account.names.items() if name not in needed and at_s < young_s}
    recorded, held = await amounts_of(agent, stock, account), merged(*(each.amounts for each in pending))
    had = merged(recorded, held)
    if hold.amounts.keys() - had.keys() and len(needed | account.names.keys() - unused.keys()) > NAMES_MAX:
        raise Refused(f"an owner has at most {NAMES_MAX} VEs, jobs and data disks", hint="delete some")
    if account.division and not agent.sites.federated:  # the agent may have just started
        await agent.sites.refresh()
    check_quota(account, had, hold.amounts, agent.sites.name)
    if held.keys() & hold.amounts.keys():  # an earlier request for the same objects may yet be refused
        for_others = {name: amount for name, amount in held.items() if name not in hold.amounts}
        check_quota(account, merged(recorded, for_others), hold.amounts, agent.sites.name)
    return unused


async def _enter(agent: AgentComponents, hold: Hold) -> list[Hold]:
    """Add the hold to the registry. Returns the earlier holds."""
    if len(msgspec.json.encode(hold)) > HOLD_BYTES_MAX:
        raise Refused("these are too many VMs for one request of an owner", hint="split the request")
    earlier: list[Hold] = []

    def entered(holds: list[Hold]) -> list[Hold]:
        earlier[:] = holds
        own = [each for each in holds if each.owner == hold.owner]
        own_bytes, all_bytes = (len(msgspec.json.encode(each)) for each in (own, holds))
        if len(own) >= HOLDS_MAX or own_bytes > HOLD_BYTES_MAX or all_bytes > HOLDS_BYTES_MAX:
            raise Busy("too many requests that need quota are under way", hint="luc operation ls lists yours")
        return [*holds, hold]

    await _amend(agent, entered)
    return earlier


async def _renew(agent: AgentComponents, hold: Hold) -> None:
    def renewed(holds: list[Hold]) -> list[Hold]:
        return [*(each for each in holds if each.id != hold.id), replace(hold, until_s=time.time() + HOLD_S)]

    while True:
        await asyncio.sleep(HOLD_S / 10)
        with suppress(LucError):
            await _amend(agent, renewed)


async def _amend(agent: AgentComponents, change: Callable[[list[Hold]], list[Hold]]) -> None:
    def changed(record: Holds | None) -> Holds:
        return Holds(change([each for each in (record or Holds()).holds if each.until_s > time.time()]))

    async for _ in Attempts(lambda _: random.uniform(0.0, 0.2), tries=ROUNDS_MAX):
        try:
            await HOLDS.update(agent, "", changed)
            return
        except Busy:
            raise
        except Refused:  # others wrote first
            continue
    raise Busy("too many requests that need quota came at once", hint="try again")
