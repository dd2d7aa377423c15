"""Signs, verifies and stores the results of sites and an admin's pause."""

from __future__ import annotations

from pathlib import Path

import msgspec
from msgspec.structs import replace

from lucos.access.records import ACCESS, Access
from lucos.access.signatures import verify
from lucos.api.auth.signing import Signer
from lucos.api.web import Role
from lucos.cluster import pki
from lucos.common.clock import unix_s
from lucos.common.errors import Unauthenticated
from lucos.control.components import AgentComponents
from lucos.control.federation.directory import has_stated, sign_statement
from lucos.sites.rollouts.records import EVIDENCE, Evidence, Pause, Result, Rollout
from lucos.sites.rollouts.waves import queue_of
from lucos.sites.shared.tags import site_tags

FAILURES_MAX = 8
CLOCKS_S = 300.0
_PAUSE = "rollout pause"


def halt_of(evidence: Evidence) -> str:
    """Why no site may start; empty if nothing stops the rollout."""
    if failures := evidence.failures:
        return f"stopped, as {min(failures)} has failed"
    return "paused" if evidence.pause else ""


def in_force(rollout: Rollout, evidence: Evidence | None) -> Evidence:
    if not evidence or evidence.attempt != rollout.attempt:
        return Evidence(rollout.attempt)
    results = {site: it for site, it in evidence.results.items() if site not in rollout.skipped}
    is_paused = evidence.pause and evidence.pause.version == rollout.version
    return Evidence(rollout.attempt, results, evidence.pause if is_paused else None)


def is_needed(rollout: Rollout, known: Evidence, site: str, failure: str) -> bool:
    """Only results that decide something spread. Nothing but a pause stops an undo."""
    if rollout.undone or site in known.results or site in rollout.skipped:
        return False
    if failure:
        return len(known.failures) < FAILURES_MAX
    return len(known.successes) < max(rollout.waves.gates, default=0)


async def evidence_of(agent: AgentComponents, rollout: Rollout) -> Evidence:
    return in_force(rollout, await EVIDENCE.get(agent, rollout.attempt))


async def learn(agent: AgentComponents, rollout: Rollout, offered: Evidence | None) -> Evidence:
    """Store what is new and genuine. Returns all that this site knows."""
    known, offered = await evidence_of(agent, rollout), in_force(rollout, offered)
    results = {
        site: it for site, it in offered.results.items() if is_needed(rollout, known, site, it.failure)
    }
    members = queue_of(rollout, await site_tags(agent)) if results else []
    results = {
        site: it
        for site, it in results.items()
        if site in members
        and has_stated(agent.sites.entries[site], _statement(rollout, it.failure), it.signature)
    }
    pause = None if known.pause else offered.pause
    if pause and not _is_by_admin(await ACCESS.get(agent) or Access(), rollout, pause):
        pause = None
    if not (results or pause):
        return known

    def add(stored: Evidence | None) -> Evidence:
        stored = stored or Evidence(rollout.attempt)
        return replace(stored, results=results | stored.results, pause=pause or stored.pause)

    return in_force(rollout, await EVIDENCE.update(agent, rollout.attempt, add))


def own_result(agent: AgentComponents, rollout: Rollout, failure: str) -> Evidence:
    key = pki.read_authority(Path(agent.config.security.ca).parent).key
    signature = sign_statement(key, _statement(rollout, failure))
    return Evidence(rollout.attempt, {agent.sites.name: Result(failure, signature)})


def signed_pause(signer: Signer, rollout: Rollout) -> Evidence:
    proof = signer.sign(_PAUSE, msgspec.json.encode((rollout.version, time_s := unix_s())))
    return Evidence(rollout.attempt, pause=Pause(rollout.version, time_s, proof))


def _is_by_admin(access: Access, rollout: Rollout, pause: Pause) -> bool:
    """A pause outlasts the session that signed it."""
    payload = msgspec.json.encode((pause.version, pause.time_s))
    try:
        signatory = verify(access, pause.proof, _PAUSE, payload, max(pause.time_s, rollout.time_s - CLOCKS_S))
    except Unauthenticated:
        return False
    return signatory.role == Role.GOVERN


def _statement(rollout: Rollout, failure: str) -> bytes:
    return msgspec.json.encode(("rollout result", rollout.attempt, failure))
