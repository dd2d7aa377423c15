"""What sites ask each other about a rollout: their state and evidence, and the file."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

import msgspec

from lucos.common.clock import rng, unix_s
from lucos.common.errors import LucError, Refused, Unreachable
from lucos.common.tasks import try_all
from lucos.control.components import AgentComponents
from lucos.model.names import VeName
from lucos.registry.client import Caller
from lucos.sites.rollouts.evidence import learn
from lucos.sites.rollouts.records import (
    ROLLOUT_FILES,
    ROLLOUT_REPORTS,
    ROLLOUTS,
    Evidence,
    Report,
    Revision,
    Rollout,
    StoredFile,
    digest_of,
)
from lucos.sites.shared import replication
from lucos.sites.shared.tags import is_selected

STATE, FILE, FETCH = "rollout.state", "rollout.file", "rollout.fetch"
ANSWER_S, FILE_S = 5.0, 60.0
SOURCES_MAX = 4
AT_ONCE = 64


class Query(msgspec.Struct, frozen=True):
    name: VeName
    evidence: Evidence | None = None


class Answer(msgspec.Struct, frozen=True):
    """`version` is that of the site's record of the rollout."""

    version: str = ""
    report: Report = Report()
    evidence: Evidence | None = None


def serve(agent: AgentComponents, wake: Callable[[], None]) -> None:
    async def on_query(_peer: str, query: Query) -> Answer:
        if (rollout := await ROLLOUTS.get(agent, query.name)) is None:
            return Answer()
        evidence, report = await learn(agent, rollout, query.evidence), await report_of(agent, rollout)
        if query.evidence or report.attempt != rollout.attempt:
            wake()
        return Answer(rollout.version, report, None if evidence == query.evidence else evidence)

    async def on_file(peer: str, digest: str) -> str:
        for rollout in (await ROLLOUTS.read(agent)).values():
            is_named = any(it.digest == digest for it in rollout.revisions)
            if is_named and await may_read(agent, rollout, peer):
                stored = await ROLLOUT_FILES.get(agent, digest)
                return stored.content if stored else ""
        raise Refused(f"no rollout with this file selects {peer}")

    async def on_fetch(peer: str, name: str) -> bool:
        rollout = await ROLLOUTS.get(agent, name)
        return bool(rollout and await fetch_file(agent, rollout.current, [peer]))

    agent.sites.answer(FETCH, str, on_fetch)
    agent.sites.answer(STATE, Query, on_query)
    agent.sites.answer(FILE, str, on_file)


async def may_read(agent: AgentComponents, rollout: Rollout, site: str) -> bool:
    return site == agent.sites.primary or await is_selected(agent, rollout.current.selector, site)


async def report_of(agent: Caller, rollout: Rollout) -> Report:
    return await ROLLOUT_REPORTS.get(agent, rollout.id) or Report()


async def ask(
    agent: AgentComponents, rollout: Rollout, site: str, evidence: Evidence | None = None
) -> Answer:
    """Raises unless the site has the same record."""
    query = Query(rollout.name, evidence)
    answer = await agent.sites.call(site, STATE, query, Answer, ANSWER_S)
    if answer.version != rollout.version:
        await replication.reconcile(agent, site, await replication.head_of(agent, site))
        answer = await agent.sites.call(site, STATE, query, Answer, ANSWER_S)
    if answer.version != rollout.version:
        raise Refused(f"{site} has other shared settings", hint="luc site settings there says why")
    await learn(agent, rollout, answer.evidence)
    return answer


async def ask_all(
    agent: AgentComponents, rollout: Rollout, sites: Iterable[str], evidence: Evidence | None = None
) -> dict[str, Answer | LucError]:
    return await try_all(sites, lambda site: ask(agent, rollout, site, evidence), AT_ONCE)


def some_of(sites: list[str], count: int) -> list[str]:
    return rng().sample(sites, min(len(sites), count))


async def store_file(agent: AgentComponents, content: str) -> None:
    await ROLLOUT_FILES.update(agent, digest_of(content), lambda _: StoredFile(content, unix_s()))


async def replicate_file(agent: AgentComponents, rollout: Rollout) -> None:
    """Wait until the first sites have the file, so that the rollout survives this site."""
    first = [site for site in rollout.waves.order if site != agent.sites.name][:SOURCES_MAX]
    await try_all(first, lambda site: agent.sites.call(site, FETCH, rollout.name, bool), AT_ONCE)


async def fetch_file(agent: AgentComponents, revision: Revision, holders: list[str]) -> str:
    """The content, from this site or another one. Raises `Unreachable`."""
    if stored := await ROLLOUT_FILES.get(agent, revision.digest):
        return stored.content
    sample = some_of(holders, SOURCES_MAX)
    for site in dict.fromkeys((*sample[:1], revision.origin, *sample)):
        if site != agent.sites.name:
            with suppress(LucError):
                content = await agent.sites.call(site, FILE, revision.digest, str, FILE_S)
                if digest_of(content) == revision.digest:
                    await store_file(agent, content)
                    return content
    hint = f"bring {revision.origin} back, or apply the file again in the primary site"
    raise Unreachable(f"no site has sent the file of revision {revision.number}", hint=hint)
