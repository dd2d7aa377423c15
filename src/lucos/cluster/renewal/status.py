"""The status of certificates and key rotation, for `luc keys show` and `luc doctor`."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from cryptography.hazmat.primitives.serialization import Encoding

from lucos.api.answers import Finding, Holdup, KeyState, Status
from lucos.api.web import authority_mark
from lucos.cluster import pki
from lucos.cluster.authorities import parse_authorities
from lucos.cluster.renewal import plan
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.cluster.renewal.record import read_renewal, with_due
from lucos.common.clock import unix_s
from lucos.common.errors import LucError, Unreachable
from lucos.control.agent import AgentContext
from lucos.control.power_states import HostPower, PowerState, power_records
from lucos.control.queries.trackers import member_of
from lucos.control.roster import Progress
from lucos.control.web_settings import SETTINGS

NAMED_MAX = 20


async def key_state(agent: AgentContext) -> KeyState:
    """Expiry dates and the progress of any key rotation. Raises `Unreachable`."""
    read = await read_renewal(agent)
    renewal, files = await with_due(agent, read), KeyFiles(agent.config.security)
    progress = await agent.roster.progress() if renewal.change else {}
    waiting = plan.awaited(renewal, {host: answer.step if answer else 0 for host, answer in progress.items()})
    named, power = waiting[:NAMED_MAX], await power_records(agent) if waiting else {}
    holdups = await asyncio.gather(*(_holdup(agent, host, progress[host], power.get(host)) for host in named))
    changing = f"the {renewal.asked[0].label} is about to change" if renewal.asked else ""
    if change := renewal.change:
        changing = f"the {change.kind.label} changes: {change.step}"
    authorities = files.authorities()
    newest = authorities.certificates[authorities.used]
    if change and change.kind is plan.Kind.AUTHORITY:
        newest = parse_authorities(change.certificates.encode()).certificates[change.wanted]
    web = await SETTINGS.get(agent)
    return KeyState(
        files.certificate().not_valid_after_utc.timestamp(),
        authorities.certificates[authorities.used].not_valid_after_utc.timestamp(),
        renewal.membership_s if read.record else 0.0,
        changing,
        len(waiting),
        tuple(filter(None, holdups)),
        authority_mark(newest.public_bytes(Encoding.DER)),
        agent.config.registry.managed and web is not None and not web.certificate,
        tuple(host for host in named if host in power and power[host].state is PowerState.WAKING),
    )


async def _holdup(
    agent: AgentContext, host: str, progress: Progress | None, power: HostPower | None
) -> Holdup | None:
    """Why a host blocks the rotation step; None if it is working normally."""
    if power and power.sleeps:  # the rotation wakes it
        return None
    if power and power.state is PowerState.FAILED:
        return Holdup(host, "it failed to wake", power.fix)
    with suppress(Unreachable):
        member = await member_of(agent, host)
        if member is None or not member.present:
            fix = f"start {host} and its agent; if it is permanently lost: luc host rm {host}"
            return Holdup(host, "it does not answer", fix)
    return Holdup(host, progress.trouble, f"luc doctor on {host}") if progress and progress.trouble else None


async def examine_keys(agent: AgentContext) -> list[Finding]:
    """Warn about each host that blocks a rotation. Another check reports an unreachable registry."""
    try:
        state = await key_state(agent)
    except (LucError, OSError, ValueError):
        return []
    days = (state.authority_until_s - plan.AUTHORITY_LEFT_S - unix_s()) / plan.DAY_S
    if state.affects_clients and not state.changing and days < pki.LOW_DAYS:
        text = f"the CA rotates in {days:.0f} days, and HTTPS clients must then trust the new CA"
        fix = "luc keys renew --authority rotates it at a time of your choice"
        return [Finding(agent.node, "keys", Status.WARNING, text, fix)]
    findings = []
    for holdup in state.holdups:
        text = f"{state.changing}; {holdup.node} holds that up: {holdup.why}"
        findings.append(Finding(agent.node, "keys", Status.WARNING, text, holdup.fix))
    if state.changing and not findings:
        return [Finding(agent.node, "keys", Status.OK, state.changing)]
    return findings
