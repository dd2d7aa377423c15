"""Operations on energy."""

from __future__ import annotations

from msgspec.structs import replace

from lucos.api import requests
from lucos.api.energy import EnergyRow, PowerHistory
from lucos.api.power_saving import SavingSettings
from lucos.control.context import Context, Permission
from lucos.control.power_states import power_records
from lucos.control.table import operation
from lucos.monitoring.energy.history import collect_history
from lucos.monitoring.energy.report import energy_row, read_accounts
from lucos.monitoring.overview.service import OverviewService
from lucos.power.saving.settings import SAVING


@operation(requests.Energy, needs=Permission.LOOK)
async def energy(context: Context, _: requests.Energy) -> list[EnergyRow]:
    agent = context.agent
    accounts = await read_accounts(agent, await power_records(agent))
    hosts = await agent.services[OverviewService].answers("", {}).all_hosts()
    return [energy_row(host, accounts.get(host.name)) for host in hosts]


@operation(requests.EnergyHistory, needs=Permission.LOOK)
async def energy_history(context: Context, request: requests.EnergyHistory) -> PowerHistory:
    settings = await SAVING.get(context.agent) or SavingSettings()
    return await collect_history(context.agent, replace(settings, **request.args))
