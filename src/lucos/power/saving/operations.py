"""Operations on power saving."""

from __future__ import annotations

import asyncio

from msgspec.structs import asdict, replace

from lucos.api import requests
from lucos.api.power_saving import SavingRow, SavingSettings, SavingStatus
from lucos.common.clock import unix_s
from lucos.common.plain import lasted, listed
from lucos.control.context import Context, Permission
from lucos.control.power_states import SAVER, HostPower, PowerState
from lucos.control.table import operation
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import unknown
from lucos.power.safety import lasting_reasons, reasons_to_stay
from lucos.power.saving.kept_hosts import publishing_ves
from lucos.power.saving.settings import SAVING
from lucos.power.saving.view import policy_of
from lucos.power.workflow import gather_facts

CHECKED_MAX = 10
"""How many idle hosts the status checks in full. Each check analyses the loss of every host."""


@operation(requests.SetPowerSaving, needs=Permission.GOVERN)
async def set_power_saving(context: Context, request: requests.SetPowerSaving) -> None:
    hosts = await context.agent.roster.hosts()
    known = {*hosts, *context.agent.present()}
    if strangers := {*(request.keep or ())} - known:
        raise unknown("host", min(strangers), known)
    given = {field: value for field, value in asdict(request).items() if value is not None}
    await SAVING.update(context.agent, "", lambda old: replace(old or SavingSettings(), **given))


@operation(requests.PowerSaving, needs=Permission.LOOK)
async def power_saving(context: Context, _: requests.PowerSaving) -> SavingStatus:
    agent, now_s = context.whole_agent, unix_s()
    settings, facts = await SAVING.get(agent) or SavingSettings(), await gather_facts(agent)
    survey, idle = facts.survey, list[str]()
    policy = await policy_of(agent, settings, survey, facts.records)

    def why_on(host: str) -> str:
        if why := _phrased(lasting_reasons(facts, host)):
            return why
        if len(idle) >= CHECKED_MAX:
            return "other hosts sleep first"
        if why := policy.verdict(host, policy.loads, now_s).why:
            return why
        idle.append(host)
        soon = f"it may sleep once the load has been this low for {lasted(settings.idle_s)}"
        return _phrased(reasons_to_stay(facts, host)) or (soon if settings.on else "power saving is off")

    def row(host: str) -> SavingRow:
        if (record := facts.records.get(host)) and record.state is not PowerState.ON:
            return SavingRow(host, str(record.state), _why_not_on(record))
        if host not in survey.snapshots:
            return SavingRow(host, "unreachable", "luc doctor says more")
        return SavingRow(host, str(PowerState.ON), why_on(host))

    def rows() -> list[SavingRow]:
        policy.wakes()
        hosts = (*policy.candidates(policy.loads), *survey.snapshots, *facts.missing, *facts.records)
        return sorted(map(row, dict.fromkeys(hosts)), key=lambda each: each.host)

    return SavingStatus(settings, await asyncio.to_thread(rows), _warnings(settings, survey))


def _warnings(settings: SavingSettings, survey: Surveyed) -> list[str]:
    if not (settings.on and (ves := listed(publishing_ves(survey), 3))):
        return []
    if settings.keep:
        return [
            f"sleeping hosts do not forward the ports of {ves}: clients must use {listed(settings.keep, 3)}"
        ]
    return [
        f"no host sleeps, as clients may reach the ports of {ves} at any host: "
        "name the hosts that they use with --keep, or publish the ports at a floating IP"
    ]


def _phrased(reasons: list[str]) -> str:
    return "; ".join(f"it {reason}" for reason in reasons)


def _why_not_on(record: HostPower) -> str:
    if record.error or record.by == SAVER:
        return record.error or record.cause
    if record.state is PowerState.WAKING:
        return record.cause or f"{record.by} switched it on"
    return f"{record.by} switched it off: it stays off until luc host power on {record.node.name}"
