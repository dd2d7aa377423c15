"""Counts the hours that VMs run. One host at a time takes the samples, for the whole cluster."""

from __future__ import annotations

import time

from lucos.access.quotas.hours import MONTHS_KEPT, USAGE, Hours, with_sample
from lucos.control.agent import AgentContext
from lucos.control.queries.trackers import documents_of, survey_of
from lucos.environments.name_lookup import instances_of
from lucos.model import VmState
from lucos.registry.client import delete
from lucos.resources.schedulers.queue.records import VJOBS


async def sample(agent: AgentContext, now_s: int, period_s: int = 60) -> None:
    survey = await survey_of(agent)
    jobs = (record.vjob for record in await documents_of(agent, VJOBS))
    payers = {job.name: (job.user, job.array or job.name) for job in jobs}
    payers |= {ve.name: (ve.owner, ve.name) for ve in survey.ves}
    running = [
        (*payers[vm.spec.ve], vm.spec)
        for vm in instances_of(survey).values()
        if vm.state in (VmState.RUNNING, VmState.PAUSED) and vm.spec.ve in payers
    ]
    new = Hours(time.strftime("%Y-%m", time.gmtime(now_s)), now_s - period_s)
    if not await USAGE.records(agent, new.month):
        for old in sorted(record.key for record in await USAGE.records(agent))[: 1 - MONTHS_KEPT]:
            await delete(agent, old)
    await USAGE.update(agent, new.month, lambda hours: with_sample(hours or new, now_s, running))
