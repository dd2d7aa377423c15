"""The age of standby copies, for `luc info`, `luc doctor`, alerts and `luc site ls`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from lucos.api.answers import SiteRow, Verdict
from lucos.common.clock import unix_s
from lucos.common.plain import lasted, listed
from lucos.control.agent import AgentContext
from lucos.control.federation.directory import DIRECTORY
from lucos.environments.backups.contents import kept_volumes
from lucos.environments.records.standbys import Standby
from lucos.model import VirtualEnvironment
from lucos.model.vm.durability import standby_of
from lucos.sites.copies.messages import protect_command
from lucos.sites.copies.records import PROTECTED, Protected

GRACE_S = 60.0
"""A copy is overdue after two periods and this time."""


class Lag(NamedTuple):
    """`lag_s` is None without a copy. `fix` is empty while the copy is current."""

    ve: str
    site: str
    lag_s: float | None
    text: str
    fix: str = ""
    can_start: bool | None = True


async def lags_of(agent: AgentContext, ves: Iterable[VirtualEnvironment]) -> list[Lag]:
    """Raises `Unreachable`. Asks the registry only if a VE names another site."""
    if not (wanted := [ve for ve in ves if ve.reliability.standby]):
        return []
    records = {it.name: it for it in await PROTECTED.values(agent)}
    directory = await DIRECTORY.get(agent)
    return [_lag(ve, records, f"{directory.me}/" if directory else "") for ve in wanted]


async def standby_facts(agent: AgentContext, ve: VirtualEnvironment) -> dict[str, str]:
    for lag in await lags_of(agent, [ve]):
        return {"standby": f"{lag.text}; {lag.fix}" if lag.fix else lag.text}
    return {}


def _lag(ve: VirtualEnvironment, records: dict[str, Protected], site_prefix: str) -> Lag:
    name, (site, every_s) = ve.name, standby_of(ve.reliability.standby)
    if (record := records.get(f"{name}/{site}")) is None:
        return Lag(
            name, site, None, f"nobody has approved a copy in {site}", protect_command(site_prefix + name)
        )
    if record.superseded:
        text = f"recovered in {site}, and {'RUNS HERE TOO' if ve.on else 'stopped here with its disks'}"
        return Lag(name, site, None, text, f"save the data that {site} lacks, then: luc rm {name}")
    age_s = max(unix_s() - (record.copied_s or record.since_s), 0.0)
    lag_s = round(age_s, 1) if record.copied_s else None
    text = (
        f"the first copy has not reached {site}"
        if lag_s is None
        else f"the copy in {site} is {lasted(age_s)} old"
    )
    if record.error:
        return Lag(name, site, lag_s, f"{text}: {record.error}", "remove that cause; copying then resumes")
    if record.progress:
        text += f" ({record.progress})"
    overdue = age_s > 2 * every_s + GRACE_S
    fix = f"check the bandwidth to {site}, or choose a longer period" if overdue else ""
    if record.obstacle:
        return Lag(name, site, lag_s, f"{text}, but {site} could not start it: {record.obstacle}", fix, False)
    if record.obstacle is None and any(vm.lan_names or vm.pools or vm.devices for vm in ve.vms):
        return Lag(name, site, lag_s, f"{text}, but {site} has not said that it could start it", fix, None)
    return Lag(name, site, lag_s, text, fix)


def with_lags(
    rows: Sequence[SiteRow], ves: Iterable[VirtualEnvironment], lags: Sequence[Lag]
) -> list[SiteRow]:
    """A cell's own rows. The sites of a cell with several sites keep their verdicts on failover."""
    if not lags:
        return [*rows]
    exposed = {ve.name for ve in ves if kept_volumes(ve) or any(vm.leased for vm in ve.on)}
    exposed -= {lag.ve for lag in lags}
    faults = [
        f"{lag.ve}: {lag.text}" for lag in lags if lag.fix or lag.lag_s is None or lag.can_start is False
    ]
    faults += [f"no other site has a copy of {listed(sorted(exposed), 3)}"] if exposed else []
    by_hand = f"needs luc site recover in {listed(sorted({lag.site for lag in lags}), 3)}"
    verdict = Verdict(not faults, faults[0] if faults else by_hand)
    if not faults and (unchecked := [lag for lag in lags if lag.can_start is None]):
        verdict = Verdict(None, f"{unchecked[0].ve}: {unchecked[0].text}")
    lag_s = max((lag.lag_s for lag in lags if lag.lag_s is not None), default=None)
    return [replace(row, lag_s=lag_s, site_loss=verdict if len(rows) == 1 else row.site_loss) for row in rows]


def aged(row: SiteRow, held: Iterable[Standby]) -> SiteRow:
    """Another cell's row, with the lag as of now. For an unreachable cell, this cell's copies say more."""
    times_s = [it.arrived.time_s for it in held if it.arrived and not it.ended_s and it.site == row.registry]
    if row.error and times_s:
        return replace(row, lag_s=round(max(unix_s() - min(times_s), 0.0), 1))
    return row if row.lag_s is None else replace(row, lag_s=round(row.lag_s + (row.age_s or 0.0), 1))
