"""The state of rollouts, for commands and alerts. Only a site in which somebody looks asks all others."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from lucos.api.alerts import AlertKind
from lucos.api.rollouts import RolloutRow, RolloutSiteRow, RolloutState, SiteState
from lucos.common.clock import unix_s
from lucos.common.errors import LucError
from lucos.common.plain import listed, one_line
from lucos.common.tasks import try_all
from lucos.control.components import AgentComponents
from lucos.control.federation.link import reason_of
from lucos.control.federation.summary import FAULT_CHARS_MAX, Fault
from lucos.registry.client import Caller
from lucos.sites.rollouts import peers
from lucos.sites.rollouts.controller import RolloutController
from lucos.sites.rollouts.decision import kept
from lucos.sites.rollouts.evidence import evidence_of
from lucos.sites.rollouts.records import (
    REASON_CHARS_MAX,
    ROLLOUTS,
    SIGHTINGS,
    Evidence,
    Report,
    Rollout,
    Sighting,
    Sightings,
)
from lucos.sites.rollouts.waves import queue_of, wave_at
from lucos.sites.shared.replica import Copy
from lucos.sites.shared.tags import site_tags

STORE_S = 0.5
PAUSE_PER_SITE_S = 0.1
"""A watching user makes at most ten calls a second."""
STUCK_S = 600.0
_HOLDS_S = {
    SiteState.FAILED: 0.0,
    SiteState.BLOCKED: STUCK_S,
    SiteState.APPLYING: 2 * 3600.0,
    SiteState.FETCHING: 24 * 3600.0,
}
_SETTLED = (SiteState.DONE, SiteState.FAILED, SiteState.LEFT, SiteState.UNREACHABLE)


async def known_rows(agent: AgentComponents) -> list[RolloutRow]:
    """Needs no other site."""
    return [await known_row(agent, it) for _, it in sorted((await ROLLOUTS.read(agent)).items())]


async def known_row(agent: AgentComponents, rollout: Rollout) -> RolloutRow:
    queue, evidence = queue_of(rollout, await site_tags(agent)), await evidence_of(agent, rollout)
    seen = await _sightings(agent, rollout) | {
        agent.sites.name: Sighting(await peers.report_of(agent, rollout))
    }
    rows = [
        _site_row(rollout, site, wave_at(rollout.waves, position), seen.get(site, Sighting()), evidence)
        for position, site in enumerate(queue)
    ]
    rows += [
        RolloutSiteRow(site, 0, SiteState.LEFT, it.report.revision, kept(rollout.name, site))
        for site, it in sorted(seen.items())
        if site not in queue and _keeps_ve(it.report)
    ]
    state, reason = _state(rollout, rows, evidence)
    open_waves = [row.wave for row in rows if row.state not in _SETTLED or _halts(rollout, row)]
    return RolloutRow(
        rollout.name,
        rollout.current.selector,
        state,
        rollout.current.number,
        rollout.undone,
        rollout.waves.terms,
        min(open_waves, default=wave_at(rollout.waves, len(queue) - 1)),
        dict(Counter(row.state for row in rows)),
        reason,
        rollout.by,
        _age_s(rollout.time_s),
        (*rows,),
    )


def _keeps_ve(report: Report) -> bool:
    return bool(report.reason if report.state is SiteState.LEFT else report.revision)


def _halts(rollout: Rollout, row: RolloutSiteRow) -> bool:
    return row.state is SiteState.FAILED and row.site not in rollout.skipped


def _age_s(time_s: float) -> float:
    return round(max(unix_s() - time_s, 0.0), 1)


def _site_row(rollout: Rollout, site: str, wave: int, seen: Sighting, evidence: Evidence) -> RolloutSiteRow:
    report, row = seen.report, partial(RolloutSiteRow, site, wave)
    is_current, result = report.attempt == rollout.attempt, evidence.results.get(site)
    has_ended = report.state in _SETTLED or report.revision_id == rollout.current.id
    if is_current and (has_ended or not (seen.error or result)):
        return row(report.state, report.revision, one_line(report.reason), _age_s(report.since_s))
    if result and result.failure:
        return row(SiteState.FAILED, report.revision, one_line(result.failure))
    if result:
        return row(SiteState.DONE, rollout.current.number)
    if seen.error:
        last = f"; it was {report.state}" if is_current else ""
        return row(SiteState.UNREACHABLE, report.revision, seen.error + last)
    return row(SiteState.WAITING, report.revision, "has not reported yet")


def _state(rollout: Rollout, rows: Sequence[RolloutSiteRow], evidence: Evidence) -> tuple[RolloutState, str]:
    if failures := evidence.failures | {row.site: row.reason for row in rows if _halts(rollout, row)}:
        return RolloutState.FAILED, one_line(f"{listed(sorted(failures), 3)}: {failures[min(failures)]}")
    if evidence.pause:
        return RolloutState.PAUSED, f"luc rollout resume {rollout.name} continues it"
    if blocked := [row for row in rows if row.state is SiteState.BLOCKED]:
        return RolloutState.RUNNING, f"{listed([row.site for row in blocked], 3)}: {blocked[0].reason}"
    states = {row.state for row in rows}
    if states <= {*_SETTLED} and (SiteState.DONE in states or SiteState.UNREACHABLE not in states):
        return RolloutState.DONE, ""
    return RolloutState.RUNNING, ""


async def _sightings(agent: AgentComponents, rollout: Rollout) -> dict[str, Sighting]:
    stored = await SIGHTINGS.get(agent, rollout.id) or Sightings()
    return {site: it for site, it in stored.sites.items() if site in agent.sites.cells}


async def survey(
    agent: AgentComponents, rollout: Rollout, sites: Sequence[str], evidence: Evidence | None = None
) -> list[str]:
    """Ask `sites`, and store their reports as they arrive. Returns those that did not answer."""
    reports: dict[str, Report] = {}
    errors: dict[str, str] = {}

    async def ask(site: str) -> None:
        try:
            reports[site] = (await peers.ask(agent, rollout, site, evidence)).report
        except LucError as error:
            errors[site] = one_line(reason_of(error))[:REASON_CHARS_MAX]

    def merged(stored: Sightings | None) -> Sightings:
        known = stored.sites if stored else {}
        silent = {site: replace(known.get(site, Sighting()), error=why) for site, why in errors.items()}
        return Sightings(known | silent | {site: Sighting(it) for site, it in reports.items()})

    asking = asyncio.ensure_future(try_all(sites, ask, peers.AT_ONCE))
    try:
        is_done, stored_count = False, 0
        while not is_done:
            await asyncio.wait([asking], timeout=STORE_S)
            is_done = asking.done()
            if (count := len(reports) + len(errors)) > stored_count:
                await SIGHTINGS.update(agent, rollout.id, merged)
                stored_count = count
    finally:
        asking.cancel()
    return sorted(errors)


def survey_all(agent: AgentComponents, rollout: Rollout) -> asyncio.Task[None]:
    async def work() -> None:
        await survey(agent, rollout, agent.sites.others)

    return agent.services[RolloutController].once(f"survey {rollout.version}", work)


def survey_unfinished(agent: AgentComponents, rollout: Rollout, row: RolloutRow) -> None:
    """In the background, for a client that asks again."""
    sites = [it.site for it in row.sites if it.state is not SiteState.DONE and it.site != agent.sites.name]

    async def work() -> None:
        await survey(agent, rollout, sites)
        await asyncio.sleep(PAUSE_PER_SITE_S * len(sites))

    if sites:
        agent.services[RolloutController].once(f"follow {rollout.version}", work)


async def rollout_faults(agent: Caller, settings: Copy | None) -> list[Fault]:
    """Of this site's copies. Raises `Unreachable`."""
    faults = []
    for name, rollout in ROLLOUTS.all_in(settings.log.entries if settings else {}).items():
        report = await peers.report_of(agent, rollout)
        hold_s = STUCK_S if report.is_stuck else _HOLDS_S.get(report.state)
        if report.attempt == rollout.attempt and hold_s is not None and _age_s(report.since_s) >= hold_s:
            what = "has failed" if report.state is SiteState.FAILED else "is stuck"
            text = f"revision {rollout.current.number} of {name} {what}: {report.reason}"[:FAULT_CHARS_MAX]
            faults.append(Fault(AlertKind.ROLLOUT.value, name, text, f"luc rollout show {name}", 0.0))
    return faults
