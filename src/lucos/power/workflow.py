"""Requests to switch a host off or on. They change its record; `PowerService` does the rest."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.actors import address
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import OperationFailed, Refused, Unreachable
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.control.context import Context
from lucos.control.maintenance import Work, blocker_of
from lucos.control.power_states import POWER, SAVER, HostPower, PowerState, check_awake, power_records
from lucos.control.queries.trackers import Emit, lineages_of, survey_of
from lucos.hosts.fan_out import selected_hosts
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.power.messages import POWER_SERVICE, CheckShutdown, FollowPower, UseSwitch
from lucos.power.neighbours import neighbours
from lucos.power.port import PowerControl
from lucos.power.safety import Facts, reasons_to_stay

POLL_S = 2.0
WAKES_MAX, INRUSH_S = 8, 15.0
"""How many hosts are switched on within that time. Limits the inrush current."""
ANSWER_S, SWITCH_S = 5.0, 60.0
REPEAT_S = 30.0
"""Progress is repeated at this interval, since clients time out on silence."""
OUTAGE_S = 120.0
"""How long a command waits for the registry or for a stopping host."""


async def gather_facts(agent: AgentComponents) -> Facts:
    # Records first: a host that is `on` here and stops later will itself see the caller's record.
    records, hosts = await power_records(agent), await agent.roster.hosts()
    return Facts(
        await survey_of(agent),
        await lineages_of(agent),
        records,
        await agent.services[PowerControl].switches.fingerprints(),
        await agent.services[PowerControl].machine.duties(),
        blocker.text if (blocker := await blocker_of(agent, Work.POWER_OFF)) else "",
        hosts.keys(),
    )


def stays_on(host: str, *reasons: str) -> Refused:
    return Refused(
        f"{host} stays on: it {'; it '.join(reasons)}", hint="luc host power status shows all hosts"
    )


async def check_safety(facts: Facts, host: str, by: str) -> None:
    if reasons := await asyncio.to_thread(reasons_to_stay, facts, host, by == SAVER):
        raise stays_on(host, *reasons)


async def use_switch(agent: AgentComponents, host: str, site: str, *, switch_on: bool = False) -> bool | None:
    """Have neighbours use the host's switch. Returns whether the host was on; None if that is unknown."""
    question, errors = partial(UseSwitch, host=host, switch_on=switch_on), []
    for neighbour in (asked := await neighbours(agent, host, site)):
        try:
            if (
                was_on := (await call(agent, address(neighbour, POWER_SERVICE), question, SWITCH_S)).was_on
            ) is not None:
                return was_on
        except Unreachable as error:
            errors.append(error)
    if len(errors) < len(asked):
        return None
    raise errors[0] if errors else Unreachable(f"no neighbour of {host} answers", hint="luc host ls")


async def advance(agent: AgentComponents, before: HostPower, after: HostPower) -> bool:
    """Replace a record, unless it has changed. Returns whether it is now `after`."""
    done = after == await POWER.update(agent, before.node.name, lambda now: after if now == before else now)
    if done and after.state is not before.state:
        _announce(agent, after)
    return done


def _announce(agent: AgentComponents, record: HostPower) -> None:
    text = ": ".join(filter(None, (record.state, record.error or record.cause)))
    event = Event(unix_s(), agent.node, EventKind.NODE_POWER, record.node.name, text, {"by": record.by})
    agent.events.record(event)


async def begin_off(agent: AgentComponents, host: str, by: str, cause: str = "") -> None:
    """Raises `Refused` if the host must stay on, and the error of its BMC if that does not work."""
    facts = await gather_facts(agent)
    before = facts.records.get(host)
    changed = Refused(f"the power state of {host} has just changed", hint="try again")
    if before and before.state in (PowerState.STOPPING, PowerState.ASLEEP):
        # The saver wakes only its own hosts, so an administrator takes this one over.
        if by != SAVER and not await advance(agent, before, replace(before, by=by, cause=cause)):
            raise changed
        return
    if before and before.state is not PowerState.ON:
        raise Refused(f"{host} is not back yet", hint=f"luc host power on {host} waits for that")
    await check_safety(facts, host, by)
    await call(agent, address(host, POWER_SERVICE), CheckShutdown, SWITCH_S)
    node = facts.survey.snapshots[host].node
    if await use_switch(agent, host, node.site) is False:
        why = f"the BMC of {host} says that the power is off, so it belongs to another machine"
        raise Refused(why, hint="luc host bmc changes the settings")
    undrain = not node.draining or bool(before and before.undrain)
    after = replace(before or HostPower(node), node=node, undrain=undrain, error="")
    after = replace(after, state=PowerState.STOPPING, since_s=unix_s(), by=by, cause=cause)
    if await POWER.update(agent, host, lambda now: after if now == before else now) != after:
        raise changed
    _announce(agent, after)
    agent.services[PowerControl].watch(host)


async def begin_on(agent: AgentComponents, host: str, by: str, cause: str = "") -> None:
    """Wake the host, or abort its stop. Does nothing to a host that was not switched off."""
    asked_s = unix_s()

    def wanted(now: HostPower | None) -> HostPower | None:
        if now and by != SAVER and not cause:  # an administrator returns a borrowed host to service
            if now.state is PowerState.ON and now.undrain:
                return replace(now, state=PowerState.WAKING, since_s=asked_s, by=by, cause="", error="")
            if now.is_borrowed:
                now = replace(now, by=by, cause="")
        return now and now.waking(asked_s, by, cause)

    record = await POWER.update(agent, host, wanted)
    if record and record.state is PowerState.WAKING:
        if record.since_s == asked_s:
            _announce(agent, record)
        agent.services[PowerControl].watch(host)


async def power_off(agent: AgentComponents, host: str, by: str, cause: str, emit: Emit) -> HostPower:
    """Returns when the host is off. The host itself returns just before its shutdown."""

    def ended(record: HostPower) -> bool:
        if record.state is PowerState.ASLEEP:
            return record.off or host == agent.node
        return record.state in (PowerState.ON, PowerState.FAILED)

    await begin_off(agent, host, by, cause)
    record = await _follow(agent, host, ended, emit)
    if record.state is PowerState.ON:
        why = record.error or f"{host} is on again: {record.cause or 'it was switched on meanwhile'}"
        raise Refused(why, hint="luc host power status shows all hosts")
    return record


async def power_on(agent: AgentComponents, host: str, by: str, cause: str, emit: Emit) -> None:
    """Returns when the host is back."""
    await begin_on(agent, host, by, cause)
    if await POWER.get(agent, host):
        await _follow(agent, host, lambda record: record.state is not PowerState.WAKING, emit)


async def require_awake(agent: AgentComponents, hosts: Collection[str], cause: str, emit: Emit) -> None:
    """Wake the saver's hosts among these. Raises `Refused` for one that an administrator has switched off."""
    asleep = {host: it for host, it in (await power_records(agent)).items() if host in hosts and it.sleeps}
    for host, record in asleep.items():
        if record.state is PowerState.ASLEEP and record.by != SAVER:
            await check_awake(agent, host)
    for number, host in enumerate(asleep):
        if number and not number % WAKES_MAX:
            text = f"{len(asleep) - number} more hosts will be switched on"
            await emit(Event(unix_s(), agent.node, EventKind.VM_PROGRESS, host, text))
            await asyncio.sleep(INRUSH_S)
        await begin_on(agent, host, SAVER, cause)
    for host in asleep:
        await _follow(agent, host, lambda record: record.state is not PowerState.WAKING, emit)


async def _follow(
    agent: AgentComponents, host: str, ended: Callable[[HostPower], bool], emit: Emit
) -> HostPower:
    told, told_s, heard_s = "", now_s(), now_s()
    while True:
        text = f"waiting for {host} or the registry to answer"
        with suppress(Unreachable):
            if (record := await POWER.get(agent, host)) is None:
                raise Refused(f"{host} was removed from the cluster")
            if record.state is PowerState.FAILED:
                raise OperationFailed(record.error, hint=record.fix)
            if ended(record):
                return record
            text, heard_s = await _progress(agent, record), now_s()
        if now_s() > heard_s + OUTAGE_S:
            raise Unreachable(f"gave up {text}", hint=f"the request stands: luc host power status {host}")
        if text != told or now_s() > told_s + REPEAT_S:
            told, told_s = text, now_s()
            await emit(Event(unix_s(), agent.node, EventKind.VM_PROGRESS, host, text))
        await asyncio.sleep(POLL_S)


async def _progress(agent: AgentComponents, record: HostPower) -> str:
    if not record.boot:
        return (
            await call(agent, address(record.node.name, POWER_SERVICE), FollowPower, ANSWER_S)
        ).progress or "draining"
    if record.state is PowerState.ASLEEP:
        return "shutting down"
    last_time = f" (last time: {record.wake_s:.0f} s)" if record.wake_s else ""
    return f"booting{last_time}" if record.signalled else "switching on"


async def woken_hosts(context: Context, named: Collection[str], cause: str) -> list[str]:
    hosts = await selected_hosts(context.agent, named)
    await require_awake(context.agent, hosts, cause, context.emit)
    return hosts
