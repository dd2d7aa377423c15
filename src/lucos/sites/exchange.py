"""Exchanges directory entries and summaries with other cells.

One host of a cell asks a fixed number of cells in each period. More cells thus make summaries older, and do
not raise the load. A summary always comes from its own cell. Entries are signed, so any cell may relay them.
A cell whose faults change does not wait for its turn: it sends its summary to the primary.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf
from typing import Annotated, TypeVar

import msgspec
from msgspec.structs import replace

from lucos.cluster.etcd.health import voters_answering
from lucos.cluster.etcd.member import authority_key
from lucos.cluster.etcd.state_file import known_voters
from lucos.cluster.site_entry import publish
from lucos.common.clock import now_s, rng, unix_s
from lucos.common.errors import LucError, Refused, UnknownObject, Unreachable
from lucos.common.plain import one_line
from lucos.control.agent import AgentContext
from lucos.control.backup_targets import last_backups_s
from lucos.control.calls import HEALTH_S
from lucos.control.controller import Controller
from lucos.control.federation.directory import DIRECTORY, Entry, record_name
from lucos.control.federation.link import reason_of
from lucos.control.federation.routes import is_visit_due, prober
from lucos.control.federation.service import CALL_S, Sites
from lucos.control.federation.summary import (
    CONFIRMED,
    EXCHANGER,
    OUTAGES,
    SUMMARIES,
    Confirmed,
    Fault,
    Outage,
    Packed,
    Received,
    Summary,
    digest_of,
    pack,
    unpack,
)
from lucos.control.power_states import power_records
from lucos.control.queries.data_at_risk import stopped_redundancy
from lucos.control.queries.listings import node_rows, ve_rows, vm_rows
from lucos.control.queries.trackers import lineages_of, survey_of
from lucos.environments.accounts import ACCOUNTS
from lucos.model.vm.exposure import Exposure
from lucos.networks.settings import OTHER_SITES
from lucos.registry.releases import all_upgraded
from lucos.sites.copies.lag import lags_of, with_lags
from lucos.sites.networks.ranges import ranges_of
from lucos.sites.reachability import PROBE, answer_probe, probe
from lucos.sites.survival import site_rows

PERIOD_S = 10.0
CELLS_PER_PERIOD = 3
SUMMARY_AGE_S = 30.0
"""How long a host reuses its cell's summary, unless a user waits for the summary."""
FRESH_AGE_S = 1.0
LOADS_AGE_S = 300.0
"""How long a summary stays valid while only loads change."""
ENTRIES_MAX = 8
CALLS_MAX = 32
EXCHANGE, INTRODUCE, NEWS = "exchange", "introduce", "exchange.news"

Heard = TypeVar("Heard", Received, Confirmed)
Troubles = Callable[[AgentContext], Awaitable[dict[str, str]]]

log = logging.getLogger("lucos.sites")


class Query(msgspec.Struct, frozen=True):
    """`known` is a bitmap of cell numbers. `lost` has the entry versions of some unreachable cells.

    `rows_only` asks for current hosts and VMs, without the costly verdicts in `Summary.sites`.
    """

    known: Annotated[bytes, msgspec.Meta(max_length=32)]
    lost: dict[str, int] = {}
    fresh: bool = False
    digest: bytes = b""
    rows_only: bool = False


class Report(msgspec.Struct, frozen=True):
    """`summary` is empty if it has the query's digest. `upgraded`: no host of the cell runs 0.4.0."""

    summary: Packed
    age_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] = 0.0
    entries: Annotated[tuple[Entry, ...], msgspec.Meta(max_length=ENTRIES_MAX)] = ()
    upgraded: bool = False


async def summarise(
    agent: AgentContext, previous: Summary | None = None, *, rows_only: bool = False
) -> Summary:
    """Returns `previous` if only loads have changed. Raises `Unreachable` without a quorum."""
    from lucos.environments.exposure import exposure_of

    survey, voters, voting = await survey_of(agent), known_voters(agent.config), set[str]()
    hosts = node_rows(survey, agent.members(), await power_records(agent))
    if (voters or agent.config.registry.etcd) and not rows_only:
        names = {host.address: host.name for host in hosts}
        answering = await asyncio.to_thread(voters_answering, agent.config, names, HEALTH_S)
        voters, voting = (*sorted(answering),), {host for host in answering if answering[host]}
    if any(host.status != "alive" for host in hosts) and (copy := await DIRECTORY.get(agent)):
        # Gossip remembers the hosts of a site that was split off.
        others = copy.numbers.keys() - {copy.me}
        hosts = [host for host in hosts if host.status == "alive" or host.site.lower() not in others]
    ves = ve_rows(survey, backups_s=await last_backups_s(agent) if survey.ves else {})
    vms = vm_rows(survey, stopped=await stopped_redundancy(agent, survey))
    summary = Summary((), (*hosts,), (*ves,), (*vms,), voters, (*sorted(voting),), silent=len(survey.silent))
    if any(vm.owner for vm in vms):
        held = {name: account.since_s for account in await ACCOUNTS.values(agent) for name in account.names}
        summary = replace(summary, accounts={vm.ve: held[vm.ve] for vm in vms if vm.ve in held})
    if rows_only:
        return summary
    if previous and previous.without_loads() == summary.without_loads():
        return previous
    exposure = Exposure("", keepers=voters, absent=tuple(survey.silent))
    if any(vm.leased for ve in survey.ves for vm in ve.on):
        exposure = await asyncio.to_thread(exposure_of, survey, await lineages_of(agent), voters)
    external = any(not store.startswith("luc:") for store in agent.config.images.stores)
    if any(host.status != "alive" for host in hosts):  # gossip remembers a removed host for an hour
        removed = (await agent.roster.removals()).keys() - (await agent.roster.hosts()).keys()
        hosts = [host for host in hosts if host.status == "alive" or host.name not in removed]
    sites = await asyncio.to_thread(site_rows, hosts, exposure, voting, external_store=external)
    sites = with_lags(sites, survey.ves, await lags_of(agent, survey.ves))
    return replace(summary, sites=(*sites,))


async def learn(sites: Sites, peer: str, entry: Entry) -> None:
    """Store a relayed entry. Only the primary introduces cells, except that any cell names a new primary."""
    name = entry.cell.name
    if name != sites.name and (name in sites.cells or sites.primary in (peer, name)):
        await sites.add(entry)


def takes_turns(sites: Sites) -> bool:
    return len(sites.cells) - 1 > CELLS_PER_PERIOD


def _fault_keys(faults: Iterable[Fault]) -> set[tuple[str, str, float]]:
    """A fault's text may have an age, so a new text alone is no news."""
    return {(fault.kind, fault.subject, fault.hold_s) for fault in faults}


async def _store(
    agent: AgentContext, name: str, report: Report, faults: tuple[Fault, ...], digest: bytes = b""
) -> None:
    """Ignores a report that a newer one has overtaken. An upgrade is final, even for a stolen site."""
    heard_s = unix_s() - report.age_s
    new = Confirmed(digest_of(report.summary) if report.summary else digest, heard_s, faults)

    def confirmed(old: Confirmed | None) -> Confirmed:
        return replace(_newer(new, old), upgraded=report.upgraded or bool(old and old.upgraded))

    if report.summary:
        await SUMMARIES.update(agent, name, partial(_newer, Received(report.summary, heard_s)))
    await CONFIRMED.update(agent, name, confirmed)


def _newer(new: Heard, old: Heard | None) -> Heard:
    return old if old and new.heard_s < old.heard_s <= unix_s() else new


async def contact(agent: AgentContext, sites: Sites, cell: str, query: Query) -> bool:
    """Ask a cell, and record its summary or the outage. Returns whether the cell answered."""
    if cell not in sites.cells:
        return False
    name = record_name(sites.cells[cell].number)
    if confirmed := await CONFIRMED.get(agent, name):
        query = replace(query, digest=confirmed.digest)
    try:
        report = await sites.call(cell, EXCHANGE, query, Report, CALL_S * (1 if query.fresh else 2))
        faults = confirmed.faults if confirmed and not report.summary else unpack(report.summary).faults
    except LucError as error:
        why = one_line(reason_of(error))[:300]
        new = Outage(cell, unix_s(), why)
        await OUTAGES.update(agent, name, lambda old: replace(old or new, error=why, tried_s=new.failed_s))
        return False
    await _store(agent, name, report, faults, query.digest)
    await OUTAGES.delete(agent, name)
    for entry in report.entries:
        try:
            await learn(sites, cell, entry)
        except LucError as error:
            log.warning("ignored a directory entry from %s: %s", cell, error)
    return True


def query_of(sites: Sites, lost: Iterable[str] = (), *, fresh: bool = False) -> Query:
    known = sum(1 << number for number in {*sites.directory.numbers.values(), *sites.directory.removed})
    return Query(known.to_bytes(32), {name: sites.cells[name].version for name in lost}, fresh)


async def contact_all(agent: AgentContext, sites: Sites) -> None:
    """For a waiting user. Cells whose turn does not come in time keep their stored state."""
    waiting, query, until_s = sites.others, query_of(sites, fresh=True), now_s() + CALL_S

    async def work() -> None:
        while waiting and now_s() < until_s:
            await contact(agent, sites, waiting.pop(), query)

    await asyncio.gather(*(work() for _ in range(CALLS_MAX)))


class SiteExchange(Controller):
    """Every host answers other cells. Of the hosts with the CA key, the lease holder asks."""

    name = "site-exchange"
    period_s = PERIOD_S
    lease = EXCHANGER.prefix

    def __init__(
        self,
        agent: AgentContext,
        sites: Sites,
        faults: Callable[[], Awaitable[tuple[Fault, ...]]],
        backup_troubles: Troubles,
    ) -> None:
        super().__init__()
        self._agent, self._sites, self._faults = agent, sites, faults
        self._backup_troubles = backup_troubles
        self._last = ""
        self._ranges_revision = -1
        self._lost: set[str] = set()
        self._summary, self._packed = Summary(), b""
        self._upgraded = False
        self._summarised_s = self._changed_s = -inf
        self._summarising = asyncio.Lock()
        self._rows, self._listed_s, self._listing = b"", -inf, asyncio.Lock()
        self._visits: dict[str, asyncio.Task[None]] = {}
        self._hooks: dict[str, asyncio.Task[None]] = {}
        self._turns, self._rounds = count(), 0
        self._told: object = None
        self._news_s: dict[str, float] = {}
        sites.answer(NEWS, Report, self._take_news)
        sites.serve(PROBE, partial(answer_probe, sites))
        sites.answer(EXCHANGE, Query, self._report)
        sites.answer(INTRODUCE, Entry, self._introduced)

    @property
    def enabled(self) -> bool:
        return self._sites.federated and authority_key(self._agent.config).exists()

    async def step(self) -> None:
        sites = self._sites
        try:
            await publish(self._agent, sites.cells[sites.name])
            await sites.refresh()
            await self.record_ranges()
            if sites.cells[sites.name].hidden:  # also the outages that a command has found
                self._lost = {outage.cell for outage in await OUTAGES.values(self._agent)}
        except Exception:  # not after a cancellation, which these tasks would outlive
            self._start_visits()
            raise
        self._start_visits()

    def _start_visits(self) -> None:
        sites = self._sites
        # Each cell starts after its own name, which spreads the requests evenly.
        last = self._last or sites.name
        self._visits = {cell: task for cell, task in self._visits.items() if not task.done()}
        for cell in sorted(sites.others, key=lambda name: name <= last)[:CELLS_PER_PERIOD]:
            if cell <= self._last:
                self._rounds += 1
            self._last = cell
            is_due = cell in self._lost or is_visit_due(sites.cells, sites.name, cell, self._rounds)
            if is_due and cell not in self._visits:
                self._visits[cell] = self.spawn(self._visit(cell))
        if sites.name not in self._visits:
            self._visits[sites.name] = self.spawn(self._probe())
        if NEWS not in self._visits and sites.name != sites.primary and takes_turns(sites):
            self._visits[NEWS] = self.spawn(self._send_news())

    @property
    def _news(self) -> object:
        return self._sites.primary, _fault_keys(self._summary.faults)

    async def _send_news(self) -> None:
        with suppress(LucError):
            await self._refresh()
            if (news := self._news) == self._told:
                return
            self._told = None
            report = Report(self._packed, now_s() - self._summarised_s, upgraded=self._upgraded)
            with suppress(Refused):  # by release 0.4.0, which only asks
                if not await self._sites.call(self._sites.primary, NEWS, report, bool):
                    return
            self._told = news

    async def _take_news(self, peer: str, report: Report) -> bool:
        if now_s() < self._news_s.get(peer, -inf) + PERIOD_S:  # no peer sets the write rate
            return False
        self._news_s[peer] = now_s()
        name = record_name(self._sites.number_of(peer))
        await _store(self._agent, name, report, unpack(report.summary).faults)
        return True

    async def _probe(self) -> None:
        sites = self._sites
        answering = [cell for cell in sites.others if cell not in self._lost]
        if peer := prober(sites.cells[sites.name], answering, sites.primary, next(self._turns)):
            with suppress(LucError):
                await probe(self._agent, sites, peer)

    async def record_ranges(self) -> None:
        """Once for each change of the directory."""
        if self._ranges_revision != (revision := self._sites.directory.revision):
            await OTHER_SITES.update(self._agent, "", lambda _: ranges_of(self._sites))
            self._ranges_revision = revision

    async def settle(self) -> None:
        """Wait for the exchanges under way. A step does not wait, so that a cut does not cost the lease."""
        await asyncio.gather(*self._visits.values())
        await asyncio.gather(*self._hooks.values())

    async def _visit(self, cell: str) -> None:
        lost = sorted(self._lost & self._sites.cells.keys())
        query = query_of(self._sites, rng().sample(lost, min(len(lost), ENTRIES_MAX)))
        with suppress(Unreachable, UnknownObject):  # the cell may be removed meanwhile
            if not await contact(self._agent, self._sites, cell, query):
                self._lost.add(cell)
                return
            self._lost.discard(cell)
            if cell not in self._hooks:  # a transfer that a cut has stalled must not delay the next exchange
                self._hooks[cell] = self.spawn(self._run_hooks(cell))
                self._hooks[cell].add_done_callback(lambda _: self._hooks.pop(cell))

    async def _run_hooks(self, cell: str) -> None:
        with suppress(Unreachable, UnknownObject):
            for hook in self._sites.on_contact:
                await hook(cell)

    async def _introduced(self, peer: str, entry: Entry) -> None:
        if entry.cell.name not in self._sites.cells:
            await learn(self._sites, peer, entry)

    async def _current_rows(self) -> Report:
        async with self._listing:
            if now_s() >= self._listed_s + FRESH_AGE_S:
                summary = await summarise(self._agent, rows_only=True)
                self._rows, self._listed_s = pack(await self._with_backup_troubles(summary)), now_s()
        return Report(self._rows)

    async def _with_backup_troubles(self, summary: Summary) -> Summary:
        late = await self._backup_troubles(self._agent) if summary.vms else {}
        return replace(summary, vms=tuple(replace(vm, backup=late.get(vm.ve, "")) for vm in summary.vms))

    async def _refresh(self, *, fresh: bool = False) -> None:
        async with self._summarising:
            if now_s() < self._summarised_s + (FRESH_AGE_S if fresh else SUMMARY_AGE_S):
                return
            previous = None if fresh or now_s() >= self._changed_s + LOADS_AGE_S else self._summary
            summary, faults = await asyncio.gather(summarise(self._agent, previous), self._faults())
            if summary is not previous or _fault_keys(summary.faults) != _fault_keys(faults):
                summary = await self._with_backup_troubles(replace(summary, faults=faults))
                self._summary, self._packed, self._changed_s = summary, pack(summary), now_s()
            self._upgraded = await all_upgraded(self._agent)
            self._summarised_s = now_s()

    async def _report(self, peer: str, query: Query) -> Report:
        if query.rows_only:
            return await self._current_rows()
        sites, known = self._sites, int.from_bytes(query.known)
        await self._refresh(fresh=query.fresh)
        if peer == sites.primary and self._news != self._told:
            self._told = None  # the primary may now have either
        news = [
            sites.entries[name]
            for name, cell in sites.cells.items()
            if cell.version > query.lost.get(name, inf)
            or (not known >> cell.number & 1 and sites.primary in (sites.name, name))
        ]
        packed = b"" if query.digest == digest_of(self._packed) else self._packed
        return Report(packed, now_s() - self._summarised_s, tuple(news[:ENTRIES_MAX]), self._upgraded)
