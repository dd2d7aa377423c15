"""Lets the waiting jobs of owners take turns within their device quotas.

The queue starts such a job only with a grant, and the job's devices count from the grant until its end.
A grant passes the same admission control as a new VM, so the two cannot exceed the quota together.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from lucos.access.owners.admission import admitted
from lucos.access.owners.ledger import accounts_of
from lucos.access.owners.stock import Live, read_live
from lucos.access.quotas.amounts import device_counts, merged, of_devices
from lucos.common.errors import AlreadyExists, Refused
from lucos.control.components import AgentComponents
from lucos.control.queries.trackers import documents_of
from lucos.environments.accounts import Account
from lucos.resources.schedulers.queue.records import VJOBS
from lucos.resources.schedulers.queue.vjob import VjobRecord


async def grant_devices(agent: AgentComponents) -> bool:
    """Grant what fits, and revoke the unused grants that no longer fit. Returns whether a job got one."""
    waiting: dict[str, list[VjobRecord]] = {}
    for job in sorted(await documents_of(agent, VJOBS), key=lambda job: (-job.vjob.priority, job.rank)):
        if _is_unstarted(job):
            waiting.setdefault(job.vjob.user, []).append(job)
    if not waiting:
        return False
    live, accounts, granted = await read_live(agent), await accounts_of(agent), False
    for owner, jobs in waiting.items():
        due = _due(accounts[owner], live, jobs) if owner in accounts else {}
        for job in jobs:
            if job.granted and job.rank not in due:
                await _set_grant(agent, job, granted=False)
        granted |= await _grant(agent, owner, (job for job in due.values() if not job.granted))
    return granted


def _is_unstarted(job: VjobRecord) -> bool:
    """Whether the job needs a grant next, and no host can have one of its VMs."""
    return job.limited and job.is_ready and not (job.begun or job.places)


def _due(account: Account, live: Live, waiting: Sequence[VjobRecord]) -> dict[int, VjobRecord]:
    """The waiting jobs whose turn it is, by rank. This reads only records: admission has the last word."""
    names = live.names_of(account)
    started = (names & live.jobs.keys()) - live.awaiting_quota - {job.vjob.name for job in waiting}
    beside_vms = Counter(account.quota.devices)
    beside_vms -= device_counts(vm for name in names & live.ves.keys() for vm in live.ves[name].vms)
    free = beside_vms - device_counts(vm for name in started for vm in live.jobs[name].vms)
    due = {}
    for job in (job for job in waiting if job.vjob.name in names):
        needed = device_counts(job.vjob.vms)
        if needed <= free:
            due[job.rank] = job
        if needed <= beside_vms:  # also if it must wait for other jobs, so that later ones cannot starve it
            free -= needed
    return due


async def _grant(agent: AgentComponents, owner: str, jobs: Iterable[VjobRecord]) -> bool:
    granted, exhausted = False, set[str]()
    for job in jobs:
        if exhausted.isdisjoint(classes := device_counts(job.vjob.vms)):
            try:
                async with admitted(agent, owner, [job.vjob.name], merged(*map(of_devices, job.vjob.vms))):
                    await _set_grant(agent, job, granted=True)
                granted = True
            except (Refused, AlreadyExists):
                exhausted.update(classes)
    return granted


async def _set_grant(agent: AgentComponents, job: VjobRecord, *, granted: bool) -> None:
    """The queue records a start by compare-and-swap too, so either the start or a revocation fails."""

    def changed(now: VjobRecord | None) -> VjobRecord | None:
        return replace(now, granted=granted) if now and now.rank == job.rank and _is_unstarted(now) else now

    await VJOBS.update(agent, job.vjob.name, changed)
