"""Operations on hosts: list, invite, drain, remove."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import AsyncExitStack, suppress
from functools import partial
from math import inf
from typing import Any

from msgspec.structs import replace

import lucos
from lucos.access.orders import managed
from lucos.access.owners.rules import own_events, rule
from lucos.actors.ports import HYPERVISOR, AbortMigration
from lucos.agent.direct_calls import invite_here, invite_host
from lucos.api import requests
from lucos.api.answers import DrainReport, Exposure, Finding, Invitation, KeyState, NodeRow, Outcome
from lucos.backups.control.targets import hosts_without
from lucos.cluster.disk_service import DiskService, shares_images
from lucos.cluster.etcd.state_file import known_voters
from lucos.cluster.etcd.supervisor import RegistrySupervisor
from lucos.cluster.join.revocation import Exclusion
from lucos.cluster.renewal.renewer import Renewer
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import InputError, LucError, Refused, Unreachable
from lucos.common.plain import counted
from lucos.control.backup_targets import targets
from lucos.control.calls import call
from lucos.control.context import Context, Permission
from lucos.control.orders import set_draining, until_abort, with_progress
from lucos.control.power_states import HostPower, check_awake, power_records
from lucos.control.queries.event_history import report_events
from lucos.control.queries.listings import node_rows
from lucos.control.queries.trackers import (
    best_effort_survey,
    lineages_of,
    member_of,
    reachable_survey,
    survey_of,
    warn_of_overloads,
    without_witness,
)
from lucos.control.table import OwnerAccess, operation
from lucos.environments.messages import ENVIRONMENTS, EmptyHost, Evacuate, ForgetHost
from lucos.environments.name_lookup import locations, unknown
from lucos.hosts.address_book import read_addresses
from lucos.hosts.drain import IDLE_S, undo_drain, work_ahead, work_on
from lucos.hosts.pinned_vms import settle_pinned
from lucos.hosts.replica_handover import FORCE, check_primaries, hand_replicas_over, warn_of_replicas
from lucos.model import Event, VmState
from lucos.model.actions import BY
from lucos.model.conditions import ConditionKind
from lucos.model.events import EventKind
from lucos.model.migration_cost import move_cost
from lucos.monitoring.doctor.connectivity import Doctor
from lucos.networks.encryption import RELAY_TAG
from lucos.networks.messages import NETWORKS, PORTS, TakePorts
from lucos.overlay import Member, Status
from lucos.overlay.messages import MEMBERSHIP, Remove
from lucos.power.saving.drains import wake_for_drain
from lucos.resources.messages import HOST, Snapshot, TakeSnapshot, VmView
from lucos.sites.admission import check_may_tag
from lucos.sites.split.record import SPLIT, Phase
from lucos.volumes.messages import TendVolumes

REMOVAL_TIMEOUT_S = 10.0
EVACUATIONS_MAX = 3
DRAIN_POLL_S = 1.0
FINAL_CHECK_S = 2.0


@operation(requests.Ping, needs=Permission.LOOK, owners=OwnerAccess.PUBLIC)
async def ping(context: Context, _: requests.Ping) -> dict[str, Any]:
    cpus = context.agent.config.host.cpus or os.cpu_count()
    return {"node": context.agent.node, "version": lucos.__version__, "pid": os.getpid(), "cpus": cpus}


@operation(requests.Doctor, needs=Permission.GOVERN, recorded=False)
async def doctor(context: Context, request: requests.Doctor) -> list[Finding]:
    return await context.agent.services[Doctor].examine(request.everyone)


@operation(requests.Exposure, needs=Permission.LOOK)
async def exposure(context: Context, request: requests.Exposure) -> Exposure:
    from lucos.environments.exposure import exposure_of

    agent = context.agent
    survey = await survey_of(agent)
    restarts = any(vm.leased for ve in survey.ves for vm in ve.on)
    if request.restarting and not (restarts and len(survey.snapshots) > 1):
        return Exposure("")
    voters = known_voters(agent.config)
    return await asyncio.to_thread(exposure_of, survey, await lineages_of(agent), voters)


@operation(requests.Nodes, needs=Permission.LOOK)
async def nodes(context: Context, request: requests.Nodes) -> list[NodeRow]:
    agent = context.agent
    survey, recorded = await best_effort_survey(agent, context.emit, quick=request.quick), None
    power: dict[str, HostPower] = {}
    if not survey.error:
        with suppress(Unreachable):
            hosts = await agent.roster.hosts()
            recorded = {node: host.address for node, host in hosts.items() if not host.is_joining}
            power = await power_records(agent)
    if recorded is None:
        recorded = read_addresses(agent.config)
    met = {member.node for member in (*survey.members, *agent.members())}
    # Gossip drops a dead host after an hour, or at a restart. In a gap of the survey, hosts may be alive.
    status = Status.DEAD if met.issuperset(survey.silent) else Status.SUSPECT
    unmet = [Member(node, recorded[node], 0, 0, status=status) for node in recorded.keys() - met]
    return node_rows(survey, [*agent.members(), *unmet], power)


@operation(requests.Events, needs=Permission.LOOK, owners=rule("since_s limit follow near", own_events))
async def events(context: Context, request: requests.Events) -> None:
    await report_events(context.agent, request, context.emit)


@operation(requests.Invite, needs=Permission.GOVERN, recorded=False)
async def invite(context: Context, request: requests.Invite) -> Invitation:
    agent = context.agent
    if not request.tags:
        return await invite_host(agent)
    if not agent.sites.federated:  # the first join logs root in
        return await invite_here(agent, request.tags)
    await check_may_tag(context)
    return await invite_here(agent, request.tags, context.caller)


@operation(requests.Keys, needs=Permission.LOOK)
async def keys(context: Context, _: requests.Keys) -> KeyState:
    return await context.agent.services[Renewer].state()


@operation(requests.RenewKeys, needs=Permission.GOVERN)
async def renew_keys(context: Context, request: requests.RenewKeys) -> None:
    await context.agent.services[Renewer].ask(authority=request.authority)


@operation(requests.Leave, needs=Permission.GOVERN, recorded=False, local=True)
async def leave(context: Context, _: requests.Leave) -> None:
    await _check_empty(context)
    context.agent.stop_soon()


@operation(requests.Depart, needs=Permission.GOVERN, interruptible=True, local=True)
async def depart(context: Context, request: requests.Depart) -> None:
    await _check_empty(context)
    agent, me = context.agent, context.agent.node
    others = [node for node in agent.present() if node != me]
    if others and not (request.force or without_witness(agent, others)):
        raise Refused(
            f"only the witness {others[0]} answers, and it cannot take over from {me}",
            hint=f"start the other hosts; if there are none: luc cluster leave on {others[0]} first",
        )
    others = without_witness(agent, others)
    images = agent.services[DiskService]
    behind = [m.node for m in agent.members() if m.present and m.tags.get(RELAY_TAG) == me]
    if behind and not request.force:
        raise Refused(
            f"{me} is the relay of {', '.join(behind)}, which would be cut off from the cluster",
            hint="name another under [network.relay] in their agent.toml, and restart their agents",
        )
    if others and agent.config.images.offer and not (request.force or shares_images(agent.config)):
        raise Refused(
            f"{me} keeps the images of this cluster: {', '.join(others)} could start no VM",
            hint="luc image export saves them; luc cluster leave --force leaves anyway",
        )
    try:
        async with AsyncExitStack() as undo:
            if not (request.force or agent.config.agent.witness):
                await _warn_of_targets(context, others)
                await _hand_disks_over(context)
                if shares_images(agent.config):
                    undo.push_async_callback(asyncio.to_thread, images.stay)
                    await _hand_images_over(context, alone=not others)
                await _check_empty(context)
            await agent.services[RegistrySupervisor].leave()
            undo.pop_all()
    except LucError:
        agent.mark_leaving(False)
        raise
    if others:
        with suppress(LucError):  # luc host rm does the same
            await managed(context, partial(ForgetHost, node=me), {me})
            await asyncio.to_thread(images.forget_host, me)
    # Drop the published ports now: their rules would otherwise outlive the agent.
    agent.runtime.deliver(NETWORKS, TakePorts((), {}), PORTS)
    agent.services[Exclusion].cancel()
    await agent.roster.remove(me, me, unix_s())


async def _warn_of_targets(context: Context, others: list[str]) -> None:
    """Warn about backup targets that none of the `others` can open."""
    for target, _ in await targets(context.agent) if others else ():
        if (await hosts_without(context.agent, target.name)).keys() >= {*others}:
            text = f"no other host can open {target.access.address}, so backups to it will fail"
            await context.warn(target.name, f"{text}; mount it on another host")


async def _hand_images_over(context: Context, *, alone: bool) -> None:
    """Wait until other hosts have verified copies of all that this host stores. Raises `Refused`."""
    me, images = context.agent.node, context.agent.services[DiskService]
    await asyncio.to_thread(images.stay)  # an earlier attempt's verification may be stale
    try:
        while (done_pct := await asyncio.to_thread(images.hand_over, alone=alone)) < 100:
            text = f"copying images to other hosts and verifying them: {done_pct}%"
            await context.progress(me, text)
    except Refused as error:
        error.hint = f"{error.hint}. {me} keeps its data, and stays drained until luc host undrain {me}"
        raise


async def _hand_disks_over(context: Context) -> None:
    """Wait until this host has no disk and no replica. Raises `Refused` if it cannot go safely."""
    me = context.agent.node
    check_primaries(me, await survey_of(context.agent), await lineages_of(context.agent))
    await set_draining(context.agent, me, True, context.caller.name)
    try:
        await hand_replicas_over(context.agent, context.emit)
        for stuck in await managed(context, partial(EmptyHost, node=me, evacuate=True), {me}):
            raise Refused(stuck.error, hint=f"repeat this later, or: {FORCE}")
        await hand_replicas_over(context.agent, context.emit)  # a disk that moves leaves a replica
    except Refused as error:
        error.hint = f"{me} stays drained; {error.hint}"
        raise


@operation(requests.Remove, needs=Permission.GOVERN)
async def remove(context: Context, request: requests.Remove) -> None:
    agent, node = context.agent, request.node
    if (split := await SPLIT.get(agent)) and split.phase is Phase.COMMITTED and node in split.moving:
        hint = f"run the command in {split.site}; if the whole site is lost: luc site rm {split.site}"
        raise Refused(f"{node} belongs to the autonomous site {split.site}", hint=hint)
    named = await agent.roster.knows(node)
    member = await member_of(agent, node)
    if not member and not named:
        # An earlier release may have removed the host, or it left while the cluster was unreachable.
        lineages = (await lineages_of(agent)).values()
        if not any(node in volume.hosts for lineage in lineages for volume in lineage.volumes):
            raise unknown("host", node, {member.node for member in agent.members()})
    if node == agent.node:
        raise Refused(f"{node} cannot remove itself", hint=f"run luc cluster leave on {node}")
    if member:
        answer = await call(agent, MEMBERSHIP, lambda c: Remove(c, node), REMOVAL_TIMEOUT_S)
        if not answer.ok:
            raise Refused(
                answer.error, hint=f"for a live host: luc host drain {node}, then luc cluster leave on it"
            )
    await agent.services[RegistrySupervisor].remove(node)
    await managed(context, partial(ForgetHost, node=node), {node})
    now_s = unix_s()
    await agent.roster.remove(node, agent.node, now_s, agent.services[Renewer].notice(node, now_s))
    agent.services[Renewer].hurry()  # the removal record triggers a key rotation
    text, by = "was removed from the cluster", context.caller.name
    agent.events.record(Event(time.time(), agent.node, EventKind.NODE_REMOVED, node, text, {BY: by}))
    await asyncio.to_thread(agent.services[DiskService].forget_host, node)
    agent.runtime.deliver(ENVIRONMENTS, TendVolumes(), HOST)  # frees unneeded data


async def _check_empty(context: Context) -> None:
    mine = (await survey_of(context.agent)).snapshots.get(context.agent.node)
    if mine is not None and (vms := _vms_here(mine)):
        raise Refused(
            f"{context.agent.node} still runs {counted(len(vms), 'VM')}",
            hint=f"luc host drain {context.agent.node} moves them first",
        )


async def _snapshot_of(context: Context, node: str) -> Snapshot:
    snapshots = (await survey_of(context.agent)).snapshots
    if node not in snapshots:
        await check_awake(context.agent, node)
        raise unknown("live host", node, snapshots)
    return snapshots[node]


@operation(requests.Drain, needs=Permission.GOVERN, interruptible=True)
async def drain(context: Context, request: requests.Drain) -> DrainReport:
    if request.restart_vms and not request.wait:
        raise InputError("--restart-vms needs a drain that waits", hint="leave --no-wait out")
    before = await _snapshot_of(context, request.node)
    if any(each.kind == ConditionKind.READ_ONLY and each.closes for each in before.node.conditions or ()):
        await context.warn(request.node, f"{request.node} cannot write, so a reboot will end this drain")
    draining = asyncio.create_task(_drain(context, request, before))
    try:
        if not await until_abort(context, draining):
            return await draining
    finally:
        draining.cancel()
        await asyncio.gather(draining, return_exceptions=True)
    context.cancellation.outcome = await undo_drain(context, before)
    raise asyncio.CancelledError


async def _drain(context: Context, request: requests.Drain, snapshot: Snapshot) -> DrainReport:
    if request.wait:
        await wake_for_drain(context, request.node)
    before = {instance.spec.id: instance for instance in snapshot.instances}
    began_s = asyncio.get_running_loop().time()
    work = _drained(context, request.node, set(before), request.wait, request.timeout_s)
    report: DrainReport = await with_progress(context, work, {request.node, *before})
    report = await settle_pinned(context, request, report)
    if request.wait:
        spent_s = asyncio.get_running_loop().time() - began_s
        left_s = None if request.timeout_s is None else max(request.timeout_s - spent_s, FINAL_CHECK_S)
        stuck = await _disks_gone(context, request.node, left_s)
        report = DrainReport(
            report.node, tuple(vm for vm in report.moved if vm not in stuck), stuck | report.stuck
        )
    survey = await survey_of(context.agent)
    await warn_of_replicas(context.agent, survey, request.node, context.emit)
    if report.moved:
        where = locations(survey)
        await warn_of_overloads(
            context.agent, (where[vm] for vm in report.moved if vm in where), context.emit
        )
        copied = {
            vm: move_cost(before[vm], where.get(vm, "")).disk_mib for vm in report.moved if vm in before
        }
        report = replace(report, disk_mib={vm: mib for vm, mib in copied.items() if mib})
    return report


async def _disks_gone(context: Context, node: str, limit_s: float | None) -> dict[str, str]:
    """Wait until a drained host has only the disks of its VMs. Returns why others are still there."""
    try:
        stuck = await managed(
            context, partial(EmptyHost, node=node, evacuate=True, stays=True), {node}, limit_s
        )
    except Unreachable as error:
        return {"disks": error.message}
    return {outcome.vm: outcome.error for outcome in stuck}


async def _drained(
    context: Context, node: str, before: set[str], wait: bool, timeout_s: float | None
) -> DrainReport:
    queue = context.agent.events.follow()
    try:
        await set_draining(context.agent, node, True, context.caller.name)
        if not wait:
            return DrainReport(node, (), {})
        stuck = await _await_vms(context, node, before, queue, timeout_s)
    finally:
        context.agent.events.unfollow(queue)
    return DrainReport(node, tuple(sorted(before - stuck.keys())), stuck)


async def _await_vms(
    context: Context, node: str, vms: set[str], events: asyncio.Queue[Event], timeout_s: float | None
) -> dict[str, str]:
    """Wait while the VMs of a drained host can still leave. Returns why the rest stay."""
    left, why, told, nowhere = dict.fromkeys(vms, ""), "", "", False
    deadline_s = now_s() + (IDLE_S if timeout_s is None else timeout_s)
    while True:
        snapshots = (await reachable_survey(context.agent)).snapshots
        if host := snapshots.get(node):
            left = _vms_here(host)
            pinned = {it.instance.spec.id for it in host.vms if it.instance.spec.devices or _why_asleep(it)}
            if left and not host.node.draining:
                raise Refused(f"{node} was undrained meanwhile", hint="luc events shows by whom")
            if left.keys() <= pinned or (nowhere and not work_on(host)):
                break
        if (work := work_ahead(snapshots, node)) and timeout_s is None:
            deadline_s = now_s() + IDLE_S
        if now_s() >= deadline_s:
            break
        next_attempt = f"the scheduler's next attempt: {why}" if why else ""
        awaited = (work or next_attempt) if host else f"{node} to answer"
        if awaited and awaited != told:
            await context.progress(node, f"waiting for {awaited}")
        told, verdict = awaited, await _next_verdict(events, node)
        why, nowhere = (verdict.text, bool(verdict.data.get("nowhere"))) if verdict else (why, False)
    return {vm: left[vm] or why or "has not moved yet" for vm in sorted(left)}


async def _next_verdict(events: asyncio.Queue[Event], node: str) -> Event | None:
    """The scheduler's next failure to drain the host. None after `DRAIN_POLL_S`, or a migration's end."""
    with suppress(TimeoutError):
        async with asyncio.timeout(DRAIN_POLL_S):
            while (event := await events.get()).kind != EventKind.MIGRATION_END:
                unresolved = event.kind == EventKind.VIOLATION_UNRESOLVED and event.subject == node
                if unresolved and not event.data.get("no_drain"):  # that search began before the drain
                    return event
    return None


@operation(requests.Undrain, needs=Permission.GOVERN)
async def undrain(context: Context, request: requests.Undrain) -> None:
    await _snapshot_of(context, request.node)
    await set_draining(context.agent, request.node, False, context.caller.name)


@operation(requests.Evacuate, needs=Permission.GOVERN, interruptible=True, local=True)
async def evacuate(context: Context, request: requests.Evacuate) -> list[Outcome]:
    move_s = inf if request.move_s is None else request.move_s
    snapshot = await call(context.agent, HOST, TakeSnapshot, 5.0)
    about = {instance.spec.id for instance in snapshot.instances}
    limit = asyncio.create_task(_end_migrations(context, move_s))
    found: dict[str, Outcome] = {}
    try:
        for number in range(EVACUATIONS_MAX):
            question = partial(Evacuate, move_s=0.0 if number else move_s)
            outcomes = await managed(context, question, about)
            found |= {outcome.vm: outcome for outcome in outcomes}
            if all(outcome.ok for outcome in outcomes):
                break
            await asyncio.sleep(1.0)  # a VM was busy with another action
    finally:
        limit.cancel()
    me = context.agent.node
    try:
        stuck = await managed(context, partial(EmptyHost, node=me), {me})
    except LucError as error:
        why = f"it may have parts of disks that no other host has: {error.message}"
        stuck = [Outcome(me, False, error=why)]
    for outcome in stuck:
        await context.warn(outcome.vm, outcome.error)
    moved = (outcome.node for outcome in found.values() if outcome.state == VmState.RUNNING)
    await warn_of_overloads(context.agent, moved, context.emit)
    with suppress(LucError):  # all hosts may be shutting down
        await warn_of_replicas(context.agent, await survey_of(context.agent), me, context.emit)
    return list(found.values())


async def _end_migrations(context: Context, after_s: float) -> None:
    """Abort the migrations that are still running after `after_s`."""
    await asyncio.sleep(after_s)
    for view in (await call(context.agent, HOST, TakeSnapshot, 5.0)).vms:
        if view.migrating_to:
            context.agent.runtime.deliver(HYPERVISOR, AbortMigration(view.instance.spec.id), HOST)


def _vms_here(snapshot: Snapshot) -> dict[str, str]:
    """The VMs that keep a host from being empty, each with the reason if it is known."""
    coming = dict.fromkeys((*snapshot.starting, *snapshot.incoming), "it is about to run there")
    return coming | {view.instance.spec.id: _why_here(view) for view in snapshot.vms}


def _why_here(view: VmView) -> str:
    """Why a VM is still on a draining host, if the VM itself is the reason."""
    adopted = view.instance.spec.adopted
    moving = view.migrating_to and f"on its way to {view.migrating_to}"
    return (adopted and adopted.stays) or moving or _why_asleep(view)


def _why_asleep(view: VmView) -> str:
    """Schedulers migrate no VM that a user has paused or suspended."""
    if view.doing or view.migrating_to or view.parked or view.frozen or view.trouble:
        return ""
    spec = view.instance.spec
    return {
        VmState.PAUSED: f"it is paused; it migrates after luc resume {spec.id}",
        VmState.SLEEPING: f"it is suspended; it leaves after luc resume {spec.ve}",
    }.get(view.instance.state, "")
