"""Wakes the hosts that a drain needs."""

from __future__ import annotations

import asyncio

from lucos.common.errors import LucError
from lucos.control.context import Context
from lucos.control.power_states import SAVER, power_records
from lucos.control.queries.trackers import survey_of
from lucos.environments.sleepers import ROUNDS_MAX
from lucos.power.saving.settings import SAVING
from lucos.power.saving.view import policy_of, sleepers_of
from lucos.power.workflow import power_on


async def wake_for_drain(context: Context, host: str) -> None:
    """Wait until the hosts are on that the VMs of `host` need. Replaces a host that fails to wake."""
    agent = context.whole_agent
    if (settings := await SAVING.get(agent)) is None:
        return

    async def wake(other: str) -> None:
        try:
            await power_on(agent, other, SAVER, f"{host} is being drained", context.emit)
        except LucError as error:
            await context.warn(other, error.message)

    for _ in range(ROUNDS_MAX):
        records = await power_records(agent)
        asleep = sleepers_of(records).hosts
        if not asleep or host in asleep or host not in (survey := await survey_of(agent)).snapshots:
            return
        policy = await policy_of(agent, settings, survey, records)
        if not (needed := asleep.keys() & await asyncio.to_thread(policy.drain, host)):
            return
        await asyncio.gather(*map(wake, sorted(needed)))
