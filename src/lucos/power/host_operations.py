"""`luc host power`."""

from __future__ import annotations

import asyncio

from lucos.api import requests
from lucos.api.answers import PowerRow
from lucos.common.errors import Refused
from lucos.control.components import AgentComponents
from lucos.control.context import Context, Permission
from lucos.control.orders import until_abort, with_progress
from lucos.control.power_states import POWER, PowerState
from lucos.control.queries.trackers import member_of, survey_of
from lucos.control.table import operation
from lucos.environments.name_lookup import unknown
from lucos.hosts.drain import undo_drain
from lucos.power import workflow
from lucos.power.safety import Facts, lasting_reasons, reasons_to_stay

CHECKED_MAX = 16
"""A list of more hosts gives only the lasting reasons, as the cost of the others is quadratic."""


async def _check_name(agent: AgentComponents, host: str) -> None:
    if host not in (hosts := {*await agent.roster.hosts(), *agent.present()}):
        raise unknown("host", host, hosts)


@operation(requests.HostPowerOff, needs=Permission.GOVERN)
async def host_power_off(context: Context, request: requests.HostPowerOff) -> str:
    agent, host, by = context.agent, request.node, context.caller.name
    await _check_name(agent, host)
    before = (await survey_of(agent)).snapshots.get(host)
    vms = {each.spec.id for each in before.instances} if before else set()
    context.begin_step()
    stopping = workflow.power_off(agent, host, by, "", context.emit)
    work = asyncio.create_task(with_progress(context, stopping, vms))
    try:
        if not await until_abort(context, work):
            record = await work
            state = "is off" if record.confirmed else "is shutting down"
            return f"{host} {state}; luc host power on {host} wakes it, as do upgrades and key renewals"
    finally:
        work.cancel()
        await asyncio.gather(work, return_exceptions=True)
    await workflow.begin_on(agent, host, by, "the command was cancelled")
    context.cancellation.outcome = f"{host} stays on, or is woken again"
    if before and not ((latest := await POWER.get(agent, host)) and latest.boot):
        context.cancellation.outcome = f"{host} stays on; {await undo_drain(context, before)}"
    raise asyncio.CancelledError


@operation(requests.HostPowerOn, needs=Permission.GOVERN)
async def host_power_on(context: Context, request: requests.HostPowerOn) -> str:
    agent, host = context.agent, request.node
    await _check_name(agent, host)
    context.begin_step()
    record, member = await POWER.get(agent, host), await member_of(agent, host)
    if (record and record.boot) or (member and member.present):
        await workflow.power_on(agent, host, context.caller.name, "", context.emit)
        return f"{host} is on"
    # It has failed. Its record must not excuse its silence.
    await workflow.begin_on(agent, host, context.caller.name)
    site = member.site if member else record.node.site if record else agent.config.agent.site
    if await workflow.use_switch(agent, host, site, switch_on=True):
        raise Refused(f"{host} has power, but its agent does not answer", hint="look at its console")
    return f"{host} was not asleep, and was told to switch on; luc host ls shows when it is back"


@operation(requests.HostPowerStatus, needs=Permission.LOOK)
async def host_power_status(context: Context, request: requests.HostPowerStatus) -> list[PowerRow]:
    facts = await workflow.gather_facts(context.agent)
    hosts = sorted({*facts.roster, *facts.survey.snapshots, *facts.records})
    if request.node not in ("", *hosts):
        raise unknown("host", request.node, hosts)
    hosts = [request.node] if request.node else hosts
    return await asyncio.to_thread(lambda: [_row(facts, host, len(hosts) <= CHECKED_MAX) for host in hosts])


def _row(facts: Facts, host: str, thorough: bool) -> PowerRow:
    record = facts.records.get(host)
    state = "unknown" if host in facts.missing else (record.state if record else PowerState.ON).value
    check = reasons_to_stay if thorough else lasting_reasons
    reasons = tuple(check(facts, host, False)) if state == PowerState.ON else ()
    if record is None:
        return PowerRow(host, state, reasons)
    proved = record.is_proved(facts.fingerprints.get(host, ""))
    return PowerRow(
        host, state, reasons, proved, record.wake_s, record.since_s, record.by, record.cause, record.error
    )
