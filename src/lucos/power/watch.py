"""Follows another host through a change of its power state. Several hosts may do so at once."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from msgspec.structs import replace

from lucos.actors import address
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import LucError, Unreachable
from lucos.common.plain import lasted
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.power_states import POWER, SAVER, WAKE_S, HostPower, PowerState
from lucos.control.queries.trackers import member_of
from lucos.power.messages import POWER_SERVICE, FollowPower
from lucos.power.port import PowerControl
from lucos.power.workflow import ANSWER_S, advance, use_switch

POLL_S, BOOTING_POLL_S = 5.0, 30.0
SILENT_S = 60.0
"""How long a BMC may be silent before a wake fails, so that another host can be tried."""


async def watch(agent: AgentComponents, host: str) -> None:
    """Returns when the host's state is stable. Timeouts restart after an outage of the registry."""
    since_s: float | None = None
    began_s = now_s()
    while True:
        pause_s = POLL_S
        try:
            if not ((record := await POWER.get(agent, host)) and record.is_changing):
                return
            if record.since_s != since_s:
                since_s, began_s = record.since_s, now_s()
            if (after := await _next_record(agent, record, now_s() - began_s)) != record:
                await advance(agent, record, after)
            elif record.signalled or record.retry:
                pause_s = BOOTING_POLL_S
        except Unreachable:
            since_s = None
        await asyncio.sleep(pause_s)


async def _next_record(agent: AgentComponents, record: HostPower, waited_s: float) -> HostPower:
    host, waking = record.node.name, record.state is PowerState.WAKING
    failure = f"{host} did not wake" if waking else f"{host} is not known to be off"
    late = waited_s > WAKE_S
    if record.state is PowerState.FAILED:
        return await _retry(agent, record)
    if (member := await member_of(agent, host)) and member.present:
        why = "its agent does not answer"
        with suppress(Unreachable):
            why = (
                await call(agent, address(host, POWER_SERVICE), FollowPower, ANSWER_S)
            ).progress or "it has not reported back"
        return record.failed(unix_s(), f"{failure}: {why}") if late and record.boot else record
    if not record.boot:  # it has failed during its drain, like any other host
        lost = waking and waited_s > SILENT_S
        return (
            record.failed(unix_s(), f"{failure}: it stopped answering during its drain") if lost else record
        )
    fingerprint = (await agent.services[PowerControl].switches.fingerprints()).get(host, "")
    if isinstance(was_on := await _use_switch_patiently(agent, record), LucError):
        if record.signalled and not late:
            return record
        retry = record.by == SAVER and isinstance(was_on, Unreachable)
        return replace(record.failed(unix_s(), f"{failure}: {was_on.in_full}"), retry=retry)
    if not (was_on or waking):
        return await _after_shutdown(agent, replace(record, off=True, confirmed=was_on is False))
    if not (was_on or record.signalled):
        await POWER.update(agent, host, lambda now: now and now.switched_on(record.boot, fingerprint))
        return record
    if late:
        why = {True: "its BMC says on", False: "its BMC says off", None: "magic packets were sent"}[was_on]
        return record.failed(
            unix_s(), f"{failure}: {why}, and its agent has been silent for {lasted(WAKE_S)}"
        )
    return record


async def _retry(agent: AgentComponents, record: HostPower) -> HostPower:
    """The host stays failed until it is back, so that nothing counts on it."""
    try:
        await use_switch(agent, record.node.name, record.node.site, switch_on=True)
    except LucError as error:
        return replace(record, retry=isinstance(error, Unreachable))
    return replace(record, retry=False)


async def _use_switch_patiently(agent: AgentComponents, record: HostPower) -> bool | LucError | None:
    """Returns an error of the switch, but raises one of the registry, which must not fail the host."""
    node, until_s = record.node, now_s() + SILENT_S
    while True:
        try:
            return await use_switch(agent, node.name, node.site, switch_on=record.state is PowerState.WAKING)
        except LucError as error:
            changed = await POWER.get(agent, node.name) != record
            if changed or now_s() > until_s or not isinstance(error, Unreachable):
                return error
        await asyncio.sleep(POLL_S)


async def _after_shutdown(agent: AgentComponents, record: HostPower) -> HostPower:
    """A host can get a duty, or start a write that blocks garbage collection, after its last check."""
    host, machine = record.node.name, agent.services[PowerControl].machine
    why = next(iter((await machine.duties()).get(host, ())), "") or await machine.work(host)
    return record.waking(unix_s(), record.by, f"it {why}") if why else record
