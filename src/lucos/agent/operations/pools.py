"""The operations of `luc pool`."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.api import requests
from lucos.common.errors import InputError, LucError, OperationFailed, Refused
from lucos.common.plain import counted, listed
from lucos.control.agent import AgentContext
from lucos.control.context import Context, Permission
from lucos.control.power_states import sleeping_hosts
from lucos.control.queries.trackers import documents_of, lineages_of, reports_of
from lucos.control.table import operation
from lucos.disks.pools.table import PoolChange
from lucos.environments.name_lookup import unknown
from lucos.environments.records.ves import VES
from lucos.hosts.fan_out import ask_hosts, checked, selected_hosts
from lucos.hosts.pools import POOLS, SERVICE_S, AskPools, HostPools
from lucos.model.vm.pools import DEFAULT_POOL, PoolDisk, PoolRow
from lucos.power.workflow import woken_hosts

_LIST_S, _POLL_S = 5.0, 1.0
_CAUSE = "a pool changes"
_COPIES = (
    "{} cannot clone files. Migrations copy no disk, but a failover first copies the VM's data: it needs "
    "that much free space, and 17 minutes for 100 GiB at 100 MiB/s. NFS 4.2 on XFS needs neither"
)
Answers = Mapping[str, HostPools]


@operation(requests.Pools, needs=Permission.LOOK)
async def pools(context: Context, request: requests.Pools) -> list[PoolRow]:
    hosts, asleep = await selected_hosts(context.agent, ()), await sleeping_hosts(context.agent)
    answers = await _ask(context.agent, [host for host in hosts if host not in asleep])
    if silent := [host for host, answer in answers.items() if answer.error]:
        await context.warn("", f"the pools of {listed(silent, 5)} are unknown: {answers[silent[0]].error}")
    rows = _rows(answers, request.name)
    return await _with_details(context.agent, rows) if request.name else rows


@operation(requests.AddPool, needs=Permission.GOVERN)
async def add_pool(context: Context, request: requests.AddPool) -> list[PoolRow]:
    agent = context.agent
    hosts = await woken_hosts(context, request.hosts, _CAUSE)
    rows = _rows(await _change(agent, hosts, PoolChange("add", request.name, request.path)), request.name)
    if any(row.shared and not row.clones for row in rows):
        await context.warn(request.name, _COPIES.format(request.path))
    return rows


@operation(requests.DrainPool, needs=Permission.GOVERN)
async def drain_pool(context: Context, request: requests.DrainPool) -> list[PoolRow]:
    agent, name = context.agent, request.name
    hosts = await _holders(context, name, request.hosts)
    answers, told = await _change(agent, hosts, PoolChange("drain", name, to=request.to)), ""
    hint = f"the drain continues: luc pool show {name} follows it, and luc pool undrain ends it"
    while left := [(row, disk) for row in _rows(answers, name) for disk in row.disks]:
        row, disk = min(left, key=lambda each: (bool(each[1].error), not each[1].progress))
        if not row.drain_to:
            raise OperationFailed(f"the drain of {name} on {row.host} was cancelled")
        if disk.error:
            raise OperationFailed(f"{disk.volume} is still in {name} on {row.host}: {disk.error}", hint=hint)
        text = f"{counted(len(left), 'disk')} left; {disk.volume}: {disk.progress or 'waiting'}"
        if text != told:
            told = text
            await context.progress(name, text)
        await asyncio.sleep(_POLL_S)
        answers = checked(await _ask(agent, hosts), hint)
    return _rows(answers, name)


@operation(requests.UndrainPool, needs=Permission.GOVERN)
async def undrain_pool(context: Context, request: requests.UndrainPool) -> list[PoolRow]:
    hosts = await _holders(context, request.name, request.hosts)
    return _rows(await _change(context.agent, hosts, PoolChange("undrain", request.name)), request.name)


@operation(requests.RemovePool, needs=Permission.GOVERN, always_audited=True)
async def remove_pool(context: Context, request: requests.RemovePool) -> None:
    agent, name = context.agent, request.name
    hosts = await _holders(context, name, request.hosts)
    if not request.hosts:
        if request.force:
            raise InputError("--force gives up the data of a failed drive", hint="name its host with --host")
        if users := [vm.id for ve in await documents_of(agent, VES) for vm in ve.vms if name in vm.pools]:
            hint = f"luc set {users[0]} --pool {DEFAULT_POOL} moves a VM; --host removes one host's drive"
            raise Refused(f"the pool {name} is used by {listed(users, 3)}", hint=hint)
    await _change(agent, hosts, PoolChange("remove", name, force=request.force))


async def _with_details(agent: AgentContext, rows: list[PoolRow]) -> list[PoolRow]:
    """Add the size and state of each disk."""
    reports = await reports_of(agent, (row.host for row in rows if row.disks))
    local = {(host, disk.disk): disk for host, report in reports.items() for disk in report.disks}
    trash: set[tuple[str, str]] = set()
    with suppress(LucError, TimeoutError):  # pools work without a quorum
        lineages = await asyncio.wait_for(lineages_of(agent), _LIST_S)
        volumes = (it for lineage in lineages.values() for it in lineage.volumes if it.why)
        trash = {(host, it.disk) for it in volumes for host in it.hosts}

    def detailed(host: str, disk: PoolDisk) -> PoolDisk:
        if disk.replica or not (found := local.get((host, disk.disk))):
            return disk
        state = "in the trash" if (host, disk.disk) in trash else "stopped" if found.ended else "in use"
        return replace(disk, size_bytes=found.size_bytes, state=state)

    return [replace(row, disks=tuple(detailed(row.host, disk) for disk in row.disks)) for row in rows]


async def _holders(context: Context, name: str, named: Collection[str]) -> list[str]:
    answers = checked(
        await _ask(context.agent, await woken_hosts(context, named, _CAUSE)), "--host selects other hosts"
    )
    return [row.host for row in _rows(answers, name)]


async def _change(agent: AgentContext, hosts: Collection[str], change: PoolChange) -> Answers:
    hint = "no host was changed, and --host selects hosts" if len(hosts) > 1 else ""
    checked(await _ask(agent, hosts, replace(change, dry_run=True)), hint)
    return checked(await _ask(agent, hosts, change), "repeat the command to finish the change")


async def _ask(agent: AgentContext, hosts: Collection[str], change: PoolChange | None = None) -> Answers:
    question, timeout_s = partial(AskPools, change=change), _LIST_S + SERVICE_S * bool(change)
    return await ask_hosts(agent, hosts, POOLS, question, timeout_s)


def _rows(answers: Answers, name: str) -> list[PoolRow]:
    rows = [replace(row, host=host) for host, answer in answers.items() for row in answer.pools]
    if name and name not in (names := {row.name for row in rows}):
        raise unknown("pool", name, sorted(names))
    return sorted((row for row in rows if name in ("", row.name)), key=lambda row: (row.name, row.host))
