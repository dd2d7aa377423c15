"""Collects what owners use in each cell, and publishes the shares of a quota."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Annotated

import msgspec
from msgspec.structs import replace

from lucos.access.owners.admission import HOLDS, Holds
from lucos.access.owners.ledger import accounts_of
from lucos.access.owners.stock import amounts_of, read_stock
from lucos.access.quotas.amounts import GIB, Amount, merged, total
from lucos.access.quotas.shares import divided, is_frozen
from lucos.common.clock import rng, unix_s
from lucos.common.errors import Busy, Forbidden, LucError, Refused, Stale
from lucos.common.plain import listed
from lucos.common.tasks import successes
from lucos.control.components import AgentComponents
from lucos.control.context import Context
from lucos.environments.accounts import Account, Division, Limits
from lucos.sites.shared import replication
from lucos.sites.shared.changes import publish
from lucos.sites.shared.entries import accounts_in, of_accounts, removed_cells_in
from lucos.sites.shared.health import outdated_owners
from lucos.sites.shared.log import Entries, Position
from lucos.sites.shared.store import require_copy

USAGE = "settings.usage"
CONFIRM_S, LIST_S = 30.0, 8.0
SETTLING_STEPS_MAX = 5

_Count = Annotated[int, msgspec.Meta(ge=0, le=2**60)]
Change = Callable[[Mapping[str, Account]], Account]
"""Gets all accounts, and returns the changed account."""


class AskUsage(msgspec.Struct, frozen=True):
    """Of one owner, of those `among`, or of all.

    With `head`, the cell first applies that change, and counts holds.
    """

    owner: str = ""
    head: Position | None = None
    among: tuple[str, ...] = ()


async def usage_here(agent: AgentComponents, peer: str, request: AskUsage) -> dict[str, Amount]:
    holds = []
    if request.head:
        await replication.catch_up(agent, peer, request.head)
        if not (await replication.apply(agent)).log.includes(request.head):
            raise Refused(f"{agent.sites.name} has other shared settings", hint="luc site settings says why")
        # A request that has read the earlier share has a hold by now, or has created its objects.
        holds = [each for each in (await HOLDS.get(agent) or Holds()).holds if each.until_s > unix_s()]
    if not (accounts := await accounts_of(agent, request.owner)):
        return {}
    stock, used = await read_stock(agent), {}
    for owner, account in accounts.items():
        if request.among and owner not in request.among:
            continue
        pending = [each.amounts for each in holds if each.owner == owner]
        used[owner] = total(merged(await amounts_of(agent, stock, account), *pending))
    return used


async def usage_of(
    agent: AgentComponents, cells: Collection[str], request: AskUsage
) -> dict[str, dict[str, Amount]]:
    """By cell and owner, for this cell and those of `cells` that answer."""
    sites, kind = agent.sites, dict[str, tuple[_Count, _Count, _Count]]
    used = {sites.name: await usage_here(agent, sites.name, request)}

    async def ask(cell: str) -> dict[str, Amount]:
        answer = await sites.call(cell, USAGE, request, kind, CONFIRM_S if request.head else LIST_S)
        return {owner: Amount(*amount) for owner, amount in answer.items()}

    return used | await successes((cell for cell in sites.others if cell in cells), ask, replication.AT_ONCE)


class Divider:
    """Changes one owner's quota for the caller. Each step is a signed change, and is safe by itself."""

    def __init__(self, context: Context, owner: str, silent: Collection[str] = ()) -> None:
        self._context, self._owner = context, owner
        self.silent = {*silent}
        self._frozen = False

    async def change(self, change: Change) -> None:
        await self._context.agent.sites.refresh()
        await self._step(change, f"quota set {self._owner}", always=True)

    async def settle(self) -> None:
        """Hand out what the sites have released."""
        owner = self._owner

        def same(accounts: Mapping[str, Account]) -> Account:
            if owner not in accounts:
                raise Refused(f"the quota of {owner} was removed meanwhile")
            return accounts[owner]

        try:
            for _ in range(SETTLING_STEPS_MAX):
                if not await self._step(same, f"quota shares of {owner}"):
                    break
        except LucError as error:
            if not isinstance(error, Forbidden):
                error.hint = (
                    f"the quota is set, but a part may be in no share; luc quota set {owner} finishes"
                )
            raise
        if self.silent:
            effect = (
                "so no share can grow after the promotion" if self._frozen else "whose share cannot shrink"
            )
            text = f"no answer from {listed(sorted(self.silent), 10)}, {effect}"
            await self._context.warn(owner, f"{text}; later, luc quota set {owner} divides the quota again")

    async def _step(self, change: Change, text: str, *, always: bool = False) -> bool:
        agent, owner = self._context.agent, self._owner
        for tries in range(replication.TRIES_MAX):
            log, cells = (await require_copy(agent)).log, {*agent.sites.cells}
            accounts, generation = accounts_in(log.entries), agent.sites.directory.generation
            old, new, used = accounts.get(owner), change(accounts), {}
            division = new.division or Division()
            # This cell's directory may lack a new cell, whose share must stay reserved.
            cells |= {*division.shares, *division.weights} - {*removed_cells_in(log.entries).values()}
            if old and new.quota.is_limited:
                for cell, of in (
                    await usage_of(agent, cells - self.silent, AskUsage(owner, log.head))
                ).items():
                    cpus, memory_mib, disk_bytes = of.get(owner, Amount())
                    used[cell] = Limits(cpus, memory_mib, -(-disk_bytes // GIB))
                self.silent = cells - used.keys()
            new = divided(new, old.quota if old else None, cells, used)
            if old is None or (new == old and not self.silent):
                confirmed = replace(
                    new.division or division, generation=generation, promotion=log.head.promotion
                )
                new = replace(new, division=confirmed)
            self._frozen = is_frozen(new, log.head.promotion)
            if new == old and not always:
                return False
            try:
                await publish(self._context, text, partial(_with_account, change, old, new))
            except Stale:
                await asyncio.sleep(rng().uniform(0.0, 0.2 * tries))
            else:
                return True
        raise Busy(f"others keep changing the quota of {owner}", hint="repeat the command")


async def divide_outdated(context: Context) -> None:
    """Divide the quotas from before the last join, removal or promotion."""
    agent, silent = context.agent, set[str]()
    await agent.sites.refresh()
    for owner in outdated_owners((await require_copy(agent)).log, agent.sites.directory):
        await (divider := Divider(context, owner, silent)).settle()
        silent = divider.silent


async def divide_or_warn(context: Context) -> None:
    try:
        await divide_outdated(context)
    except LucError as error:
        await context.warn("quotas", f"the shares are outdated: {error.message}; run luc quota divide")


async def follow_usage(context: Context, owner: str) -> None:
    """Give each site at least the share that the owner uses there now."""
    try:
        if (account := (await accounts_of(context.agent, owner)).get(owner)) and account.quota.is_limited:
            await Divider(context, owner).settle()
    except LucError as error:
        await context.warn(owner, f"its shares are outdated: {error.message}; run luc quota set {owner}")


def _with_account(check: Change, old: Account | None, new: Account, entries: Entries) -> Entries:
    check(accounts := accounts_in(entries))
    if accounts.get(new.owner) != old:
        raise Stale(f"the quota of {new.owner} has changed meanwhile")
    division = new.division or Division()
    return entries | of_accounts([replace(new, division=replace(division, revision=division.revision + 1))])
