"""Keeps a cell in sync with the shared settings."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf

import msgspec

from lucos.access.quotas.shares import held_by
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import LucError, Stale
from lucos.common.retries import Attempts
from lucos.control.components import AgentComponents
from lucos.control.context import Caller, Context, drop_event
from lucos.control.controller import Controller
from lucos.control.federation.directory import Cell
from lucos.environments.cluster_rules.record import CLUSTER_RULES
from lucos.model.rules.script import ClusterRules, RulesChange
from lucos.sites.shared import quotas, replication
from lucos.sites.shared.entries import RULES, accounts_in, of_accounts, script_in
from lucos.sites.shared.log import Log, Position, first_log
from lucos.sites.shared.projection import export_tables
from lucos.sites.shared.replica import Copy
from lucos.sites.shared.store import (
    SHARED_COPY,
    SHARED_LEASE,
    CopyCache,
    read_copy,
    require_copy,
    with_trouble,
)

HOOK = "shared"
REPEAT_S = 600.0
"""The interval at which an unchanged copy is applied again, and a rejected offer is fetched again."""
RULES_RETRY_S = 60.0
ARRIVAL_PAUSE_S, ARRIVAL_TRIES_MAX = 2.0, 1800


class SettingsSync(Controller):
    """Finishes what a crash interrupted, and applies the shared rules. The site exchange triggers pulls."""

    name = "shared-settings"
    period_s = 10.0
    lease = SHARED_LEASE.prefix

    def __init__(
        self,
        agent: AgentComponents,
        enforce_script: Callable[[Context, RulesChange], Awaitable[None]],
        exchange_verdicts: Callable[[str], Awaitable[Position]],
    ) -> None:
        super().__init__()
        self._enforce_script, self._exchange_verdicts = enforce_script, exchange_verdicts
        self._agent, self._cache = agent, agent.services[CopyCache]
        self._has_rules = False
        self._applied: object = None
        self._repeat_s = -inf
        self._fetched: dict[str, object] = {}
        self._enforcing: asyncio.Task[None] | None = None
        self._wanted_text: str | None = None
        self._enforce_s = inf

    def start(self) -> None:
        super().start()
        sites = self._agent.sites
        replication.serve(self._agent, self._cache)
        sites.on_admit[HOOK], sites.on_joined[HOOK] = self._admit, self._joined
        sites.answer(quotas.USAGE, quotas.AskUsage, partial(quotas.usage_here, self._agent))
        sites.on_contact.append(self._contact)

    @property
    def enabled(self) -> bool:
        return self._agent.sites.federated

    async def step(self) -> None:
        if (copy := await self._cache.read()) is None:
            return
        if (state := (copy.log.head, copy.revoked)) != self._applied or now_s() >= self._repeat_s:
            await replication.apply(self._agent)
            self._applied, self._repeat_s, self._has_rules = state, now_s() + REPEAT_S, False
        for cell in self._agent.sites.directory.removed.values():
            await replication.end_trouble(self._agent, copy, cell)
        if self._has_rules or (self._enforcing and not self._enforcing.done()):
            return
        text = script_in(copy.log.entries).text
        if text == (await CLUSTER_RULES.get(self._agent) or ClusterRules()).text:
            if RULES in copy.troubles:
                await self._note_rules("")
            self._wanted_text, self._has_rules = None, True
        elif text != self._wanted_text:  # wait one step: `luc rules apply` may be applying its own plan
            self._wanted_text, self._enforce_s = text, now_s()
        elif now_s() >= self._enforce_s:
            self._enforce_s, self._enforcing = now_s() + RULES_RETRY_S, self.spawn(self._enforce(copy))

    async def _enforce(self, copy: Copy) -> None:
        script = script_in(copy.log.entries)
        try:
            context = Context(self._agent, Caller(script.by), drop_event)
            await self._enforce_script(context, RulesChange(script.text, script.file))
        except Stale:
            self._enforce_s = now_s()
        except LucError as error:
            await self._note_rules(f"this site has not applied the shared rules: {error.message}")

    async def _note_rules(self, why: str) -> None:
        await replication.commit(self._agent, lambda copy: with_trouble(copy, RULES, why))

    async def _contact(self, cell: str) -> None:
        if (copy := await self._cache.read()) is None:
            return
        head = await self._exchange_verdicts(cell)
        state = (head, copy.log.head, copy.revoked, now_s() // REPEAT_S)
        if head != copy.log.head and self._fetched.get(cell) != state:
            await replication.reconcile(self._agent, cell, head)
            self._fetched[cell] = state
            await self._exchange_verdicts(cell)  # the new settings may have a verdict's signer

    async def _admit(self, new: Cell) -> bytes:
        agent = self._agent
        if await read_copy(agent) is None:
            entries, cell = await export_tables(agent), agent.sites.name
            entries |= of_accounts([held_by(cell, each) for each in accounts_in(entries).values()])
            log = first_log(entries, cell, unix_s())
            await SHARED_COPY.put(agent, "", Copy(log))
        log = (await require_copy(agent)).log
        if any(each.quota.is_limited for each in accounts_in(log.entries).values()):
            self.spawn(self._give_shares(new.name))
        return msgspec.json.encode(log)

    async def _give_shares(self, cell: str) -> None:
        """Divide the quotas once the admitted cell answers. Without root's login, doctor reports them."""
        async for _ in Attempts(ARRIVAL_PAUSE_S, tries=ARRIVAL_TRIES_MAX):
            with suppress(LucError):
                await replication.head_of(self._agent, cell)
                await quotas.divide_or_warn(Context(self._agent, Caller("root"), drop_event))
                return

    async def _joined(self, data: bytes) -> str:
        await SHARED_COPY.put(self._agent, "", Copy(msgspec.json.decode(data, type=Log)))
        await replication.apply(self._agent)
        return ""
