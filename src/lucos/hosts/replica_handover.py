"""Handles the disk replicas on a host that is drained, shuts down or leaves."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Mapping
from functools import partial

from lucos.actors import address
from lucos.actors.disks import LocalDisk, RepairDisk
from lucos.cluster.disk_service import LEAVES_TAG, shares_images
from lucos.common.errors import Refused
from lucos.common.plain import amount, listed
from lucos.control.calls import call, try_call
from lucos.control.components import AgentComponents
from lucos.control.queries.description import AGENT
from lucos.control.queries.trackers import NAMED_MAX, Emit, lineages_of, reports_of, survey_of
from lucos.environments.messages import Surveyed
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.pools import DEFAULT_POOL
from lucos.registry.releases import all_upgraded, count_hosts
from lucos.resources.messages import HOST, VOLUME_MANAGER, TakeSnapshot
from lucos.volumes.lineage import Lineage, display_name
from lucos.volumes.messages import CheckVolumes
from lucos.volumes.moves import INTERRUPTED_S
from lucos.volumes.records import STORE_S
from lucos.volumes.safety import store_hint
from lucos.volumes.transfers import commit_order

POLL_S = 5.0
UNANSWERED_MAX = 6
IDLE_ROUNDS_MAX = round(INTERRUPTED_S / POLL_S)
"""After so many rounds in which no host takes its replica, a disk keeps this host in the cluster."""
FORCE = "luc cluster leave --force leaves anyway"


async def warn_of_replicas(agent: AgentComponents, survey: Surveyed, node: str, emit: Emit) -> None:
    """Warn about VMs whose replicas stay on a host that is about to shut down."""
    views = (view for snapshot in survey.snapshots.values() for view in snapshot.vms)
    if vms := sorted(view.instance.spec.id for view in views if node in view.replicas):
        text = f"{node} has replicas of {listed(vms, NAMED_MAX)}: degraded for a while when it is off"
        await emit(Event(time.time(), agent.node, EventKind.WARNING, node, text))


async def stay_if_undrained(agent: AgentComponents) -> None:
    """Clear the tag of an interrupted `luc cluster leave` once this host is undrained.

    Raises `Unreachable`.
    """
    if any(member.node == agent.node and LEAVES_TAG in member.tags for member in agent.members()):
        snapshot = await call(agent, HOST, TakeSnapshot, POLL_S)
        if not snapshot.node.draining:
            agent.mark_leaving(False)


async def hand_replicas_over(agent: AgentComponents, emit: Emit) -> None:
    """Wait until this drained host holds no needed replica for another host. Raises `Refused`."""
    agent.mark_leaving(True)
    me, seen, unanswered, thorough = agent.node, set[str](), 0, True
    idle_rounds = Counter[str]()
    while True:
        survey, lineages = await survey_of(agent), await lineages_of(agent)
        check_primaries(me, survey, lineages)
        volumes = [v for each in lineages.values() if (v := each.current) and v.hosts]
        trashed = {v.disk for each in lineages.values() for v in each.trash} - {v.disk for v in volumes}
        stale = {v.disk for v in volumes if v.stale_replica == me}
        volumes = [v for v in volumes if v.replicated or v.disk in stale]
        # A record may be a minute old. So the first and the last round ask every host that may have one here.
        asked = {v.hosts[-1] for v in volumes if thorough or me in (v.replica, v.stale_replica)}
        asked &= survey.snapshots.keys() - {me}
        reports = await reports_of(agent, asked)
        for host, report in reports.items():
            for disk in report.disks:
                _check_readable(me, host, disk, lineages.get(disk.volume))
        kept = [
            (host, disk)
            for host, report in reports.items()
            for disk in report.disks
            if disk.disk not in trashed
            if disk.replica == me or (disk.disk in stale and not (disk.left or disk.arriving))
        ]
        silent = asked - reports.keys()
        unanswered = unanswered + 1 if silent else 0
        if unanswered > UNANSWERED_MAX:
            text = f"{me} may have replicas for {listed(sorted(silent))}, whose disks cannot be listed"
            raise Refused(text, hint=f"luc doctor --all says why; {FORCE}")
        if shares_images(agent.config) and await count_hosts(agent, survey.hosts) == 2:
            kept = [it for it in kept if it[1].vm and it[1].replicated]  # an upload would add no copy
        if thorough and not (kept or silent):
            return
        for host, disk in kept:
            name = disk.volume
            # Check free space only once: the new replica uses it up while it is copied.
            size_bytes = 0 if name in seen else disk.moved_bytes
            idle_rounds[name] = 0 if disk.resyncing else idle_rounds[name] + 1
            replaced = partial(_replace_replica, agent, survey, host, disk, size_bytes, idle_rounds[name])
            if disk.vm and disk.replicated:
                del idle_rounds[name]
                _check_successor(me, survey, host, disk, size_bytes)
            elif disk.vm:
                if not await replaced():
                    await _commit(agent, host, disk, lineages[name], reports[host].failed.get(name, ""))
            elif why := reports[host].failed.get(name):
                raise Refused(
                    f"{me} has the replica of {display_name(name)}, which {host} cannot store: {why}",
                    hint=FORCE,
                )
            elif (
                name in lineages
                and (volume := lineages[name].of_disk(disk.disk, host))
                and not volume.recovering
                and not await replaced()
            ):
                # A stopped disk needs no replica once it is in the store.
                agent.runtime.deliver(
                    address(host, VOLUME_MANAGER), CheckVolumes(0, (name,), (volume.id,)), AGENT
                )
            seen.add(name)
            how = disk.progress or disk.at_risk or f"{host} makes another"
            text = f"waiting until the replica of {display_name(name)} is elsewhere: {how}"
            await emit(Event(time.time(), me, EventKind.VM_PROGRESS, me, text))
        if not (thorough := not (kept or silent)):
            await asyncio.sleep(POLL_S)


async def _commit(agent: AgentComponents, host: str, disk: LocalDisk, lineage: Lineage, why: str) -> None:
    """Upload a running unreplicated disk's seals, then the disk. `why` is its host's last error."""
    if seals := tuple(lineage.lasting_seals(disk)):
        agent.runtime.deliver(
            address(host, VOLUME_MANAGER), CheckVolumes(0, (disk.volume,), seals=seals), AGENT
        )
    else:
        answer = await try_call(agent, address(host, HOST), commit_order(disk), STORE_S)
        why = answer.error if answer else ""
    if why:
        text = f"{agent.node} has the replica of {display_name(disk.volume)}, which {host} cannot store"
        raise Refused(f"{text}: {why}", hint=FORCE)


async def _replace_replica(
    agent: AgentComponents, survey: Surveyed, host: str, disk: LocalDisk, size_bytes: int, idle_rounds: int
) -> bool:
    """Have `host` give a stopped or unreplicated disk another replica. Returns False for an upload."""
    if await count_hosts(agent, survey.hosts) == 2:  # only an external store can keep a second copy
        return False
    if not (disk.stays_in_pools and await all_upgraded(agent)):
        return False
    if not (disk.resyncing or disk.progress):
        _check_successor(agent.node, survey, host, disk, size_bytes)
        order = partial(RepairDisk, disk=disk.disk)
        answer = await try_call(agent, address(host, VOLUME_MANAGER), order, STORE_S)
        if idle_rounds > IDLE_ROUNDS_MAX:
            why = (answer and answer.error) or disk.at_risk or "no other host takes it"
            text = f"{agent.node} has the replica of {display_name(disk.volume)}: {why}"
            raise Refused(text, hint=f"{store_hint(disk.volume)}; {FORCE}")
    return True


def check_primaries(me: str, survey: Surveyed, lineages: Mapping[str, Lineage]) -> None:
    """Raise `Refused` if a disk needs this host's replica, and its own host cannot make another."""
    for name, lineage in lineages.items():
        volume = lineage.current
        if volume is None or not (volume.replicated or volume.stale_replica == me) or volume.fresh:
            continue
        away = any(host not in survey.snapshots for host in volume.hosts)
        if away or volume.state is VolumeState.LOST:
            hint = f"start its VM, or bring its host back; {FORCE}"
            raise Refused(
                f"{me} may have the only replica of {display_name(name)}, whose host is unreachable",
                hint=hint,
            )


def _check_readable(me: str, host: str, disk: LocalDisk, lineage: Lineage | None) -> None:
    """Raise `Refused` for a replicated disk that its host cannot read. Its report may omit the replica."""
    volume = lineage.current if lineage else None
    is_current = volume and host in volume.hosts and disk.disk in (volume.disk, volume.former)
    is_here = (disk.replicated and disk.replica in ("", me)) or (volume and volume.stale_replica == me)
    if is_current and disk.unavailable and is_here:
        raise Refused(
            f"{me} may have the only replica of {display_name(disk.volume)}: on {host}, {disk.unavailable}",
            hint=f"repair that, or start its VM on another host; {FORCE}",
        )


def _check_successor(me: str, survey: Surveyed, host: str, disk: LocalDisk, size_bytes: int) -> None:
    """Raise `Refused` unless another host can take the replica of a disk of `host`."""
    there = survey.snapshots[host]
    leaving = {member.node for member in survey.members if LEAVES_TAG in member.tags}
    others = [
        s.node
        for name, s in survey.snapshots.items()
        if name not in (me, host, *leaving) and not s.node.witness
    ]
    which, setting = "no other host answers", 'durability = "host"'
    if others and any(vm.spec.id == disk.vm and vm.spec.other_site for vm in there.instances):
        others = [node for node in others if node.site != there.node.site]
        which, setting = f"no other host of another site than {host}'s answers", 'replica = "near"'
    if others and disk.pool != DEFAULT_POOL:
        needed_mib = 0 if disk.shared else size_bytes >> 20
        others = [node for node in others if (node.pools or {}).get(disk.pool, 0) > needed_mib]
        which = f"no other host has the pool {disk.pool} with enough free space"
    elif others:
        others = [node for node in others if node.drive_room_mib >= size_bytes >> 20]
        which = f"no other host has free space for {amount(size_bytes)}"
    if not others:
        edit = f"write {setting} into the file of {disk.vm} and luc apply that"
        hint = f"add a host, or {edit if disk.vm and disk.replicated else store_hint(disk.volume)}; {FORCE}"
        raise Refused(f"{me} has the replica of {display_name(disk.volume)}, and {which}", hint=hint)
