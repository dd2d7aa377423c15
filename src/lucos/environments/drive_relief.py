"""Migrates VMs off this host while its drive is almost full, one at a time and as few as necessary.

The host is not marked as draining: only the administrator does that. A destination must have no drive warning
and must keep its reserve of free space, so VMs do not circulate among nearly full hosts.
"""

from __future__ import annotations

from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.common.errors import LucError, Refused
from lucos.environments.context import TrackerContext
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import find_ve, instances_of
from lucos.environments.placement import ask_solver, move_problem
from lucos.model import Instance, Migrate, VeState, VirtualEnvironment, VmState
from lucos.model.conditions import ConditionKind
from lucos.model.events import EventKind
from lucos.model.migration_cost import favours_replica, move_cost, pool_obstacle
from lucos.resources.messages import Snapshot

PAUSE_S = 20.0
"""Delay after a migration, until the drive reports the freed space."""
STUCK_S = 60.0
FAILED_S = 600.0
"""Back-off for a VM after a failed migration. The migration's duration applies if that is longer."""
VMS_MAX, HOSTS_MAX = 16, 16


class DriveRelief:
    """Frees drive space by live migration. Runs in the environments tracker."""

    def __init__(self, ctx: TrackerContext) -> None:
        self._ctx = ctx
        self._busy = False
        self._next_s = 0.0
        self._spared: dict[str, tuple[float, str]] = {}  # by VM: until when, and why
        self._stuck_s: float | None = None  # when it last found that no VM can leave

    async def free_space(self, lack_mib: int) -> None:
        world = self._ctx.world
        if self._busy or world.now_s() < self._next_s:
            return
        self._busy = True
        try:
            await self._move_one(lack_mib)
        except LucError as error:
            if self._stuck_s is None or world.now_s() > self._stuck_s + FAILED_S:
                text, kind = f"no VM can leave its full drive: {error.message}", str(ConditionKind.DISK)
                world.emit(EventKind.CONDITION_UNRESOLVED, world.node, text, condition=kind)
            self._stuck_s, self._next_s = world.now_s(), world.now_s() + STUCK_S
        else:
            self._stuck_s, self._next_s = None, world.now_s() + PAUSE_S
        finally:
            self._busy = False

    async def _move_one(self, lack_mib: int) -> None:
        ctx, me = self._ctx, self._ctx.world.node
        survey = await ctx.survey()
        here = survey.snapshots.get(me)
        if here is None or here.node.draining or any(view.migrating_to for view in here.vms):
            return
        self._spared = {vm: spared for vm, spared in self._spared.items() if spared[0] > ctx.world.now_s()}
        vms = sorted(_movable(survey, here), key=lambda pair: _rank(pair[0], lack_mib))
        takers = ((vm, ve, _destinations(survey, vm)) for vm, ve in vms if vm.spec.id not in self._spared)
        for vm, ve, hosts in [each for each in takers if each[2]][:VMS_MAX]:
            try:
                move = await self._plan(survey, ve, vm, hosts)
            except Refused as error:
                self._spared[vm.spec.id] = ctx.world.now_s() + 2 * STUCK_S, error.message
                continue
            began_s, cause = ctx.world.now_s(), f"the drive of {me} is almost full"
            answer = (await ctx.act({move.vm: move}, {move.vm: me}, cause, overbook=True))[move.vm]
            if not (answer and answer.ok):
                now_s = ctx.world.now_s()
                why = answer.error if answer else "the migration request got no answer"
                self._spared[move.vm] = now_s + max(FAILED_S, now_s - began_s), why
            return
        if vms:
            reasons = (f"{vm}: {why}" for vm, (_, why) in self._spared.items())
            raise Refused(next(reasons, "no other host has enough free space"))

    async def _plan(
        self, survey: Surveyed, ve: VirtualEnvironment, vm: Instance, hosts: list[str]
    ) -> Migrate:
        needed = {*hosts, *(each.node or "" for each in instances_of(survey, ve.name).values())}
        part = replace(survey, snapshots={n: s for n, s in survey.snapshots.items() if n in needed})
        pose = partial(move_problem, ve=ve, vm=vm.spec.id, hosts=tuple(hosts))
        posed = await ask_solver(self._ctx.calls, part, pose, None, 0.0, partial(pose, overload=True))
        actions = posed.actions
        if posed.failure or len(actions) != 1 or not isinstance(actions[0], Migrate):
            raise Refused(posed.failure or "no single migration takes the VM off this host")
        return actions[0]


def _movable(survey: Surveyed, here: Snapshot) -> list[tuple[Instance, VirtualEnvironment]]:
    """The VMs that may migrate. The queue manages batch jobs, and adopted VMs have their disks elsewhere."""
    found = []
    for view in here.vms:
        vm = view.instance
        ve = find_ve(survey, vm.spec.ve)
        stays = vm.spec.adopted or vm.spec.devices
        idle = not (view.doing or view.frozen or stays or vm.state is VmState.SLEEPING)
        frees = not vm.pool_mib or move_cost(vm).drive_mib
        if idle and frees and ve and ve.settled and ve.state in (VeState.RUNNING, VeState.PAUSED):
            found.append((vm, ve))
    return found


def _rank(vm: Instance, lack_mib: int) -> tuple[bool, int]:
    """Sort key: disks that free enough space, smallest (fastest) first; then the others, largest first."""
    freed_mib = vm.disk_mib - move_cost(vm).pooled_mib
    return (False, vm.disk_mib) if freed_mib >= lack_mib else (True, -freed_mib)


def _destinations(survey: Surveyed, vm: Instance) -> list[str]:
    """The hosts with drive space for the VM: its replica host first, then by most free space."""
    nodes = [
        node
        for node in (snapshot.node for snapshot in survey.snapshots.values())
        if node.name != vm.node
        and node.online
        and not (node.draining or node.refusal(vm.spec.ve) or pool_obstacle(vm, node))
        and not any(condition.kind == ConditionKind.DISK for condition in node.conditions or ())
        and node.drive_mib is not UNSET
        and node.drive_mib > move_cost(vm, node.name).drive_mib
    ]
    nodes.sort(key=lambda node: (not (favours_replica(vm) and node.name == vm.replica), -node.drive_room_mib))
    return [node.name for node in (nodes if vm.spec.constraints else nodes[:HOSTS_MAX])]
