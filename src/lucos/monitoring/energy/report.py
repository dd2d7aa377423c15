"""Joins the hosts' energy accounts with their power states."""

from __future__ import annotations

from collections.abc import Mapping

from lucos.api.answers import NodeRow
from lucos.api.energy import EnergyRow
from lucos.common.clock import unix_s
from lucos.control.power_states import HostPower, PowerState
from lucos.model.energy import PowerDraw, WattsSource
from lucos.monitoring.energy.accounts import ENERGY, JOULES_PER_KWH, EnergyAccount
from lucos.registry.client import Caller


async def read_accounts(caller: Caller, power: Mapping[str, HostPower]) -> dict[str, EnergyAccount]:
    """The accounts by host, with all sleep until now."""
    stored = {ENERGY.name(record.key): ENERGY.value(record) for record in await ENERGY.records(caller)}
    return {host: account.with_sleep(power.get(host), unix_s()) for host, account in stored.items()}


def energy_row(host: NodeRow, account: EnergyAccount | None) -> EnergyRow:
    if account is None:
        return EnergyRow(host.name, host.status, host.power or None)
    standby = PowerDraw(account.standby_watts, WattsSource.MODEL)
    return EnergyRow(
        host.name,
        host.status,
        host.power or (standby if host.status == PowerState.ASLEEP else None),
        {source: joules / JOULES_PER_KWH for source, joules in account.used_j.items()},
        account.saved_j / JOULES_PER_KWH,
        PowerDraw(round(account.curve[0], 1), account.source),
        account.slept_s,
        account.since_s,
    )
