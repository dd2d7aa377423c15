"""Deploys a fleet in rounds: first all VMs are placed and started, then failed VMs are retried elsewhere."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from math import inf

from msgspec.structs import replace

from lucos.actors import perform
from lucos.actors.disks import Forget
from lucos.actors.ports import HYPERVISOR
from lucos.common.errors import AlreadyExists, InputError, LucError, OperationFailed
from lucos.common.plain import counted
from lucos.environments.addresses.ve_networks import give_addresses
from lucos.environments.context import TrackerContext
from lucos.environments.durability import with_durability
from lucos.environments.machine_state import keep_sizes, with_boards
from lucos.environments.messages import DeployFleet, Surveyed
from lucos.environments.name_lookup import check_placeable, find_ve, locations
from lucos.environments.ownership import with_owner
from lucos.environments.placement import solution_of, with_rules
from lucos.environments.publishing.ports import publish
from lucos.environments.records.checkpoints import FORGET_TIMEOUT_S
from lucos.environments.records.disk_claims import claim
from lucos.environments.records.ves import amend, create
from lucos.environments.sleepers import as_awake
from lucos.environments.workflows.fleets.rolling_start import INTERRUPTED, STRIKES, RollingStart
from lucos.environments.workflows.make_space import make_space
from lucos.environments.workflows.remove import retire
from lucos.environments.workflows.start import new_volumes, undo
from lucos.model import Boot, Constraint, DataDisk, Outcome, VeState, VirtualEnvironment, VmSpec
from lucos.model.events import EventKind
from lucos.model.ve.fleet import Fleet, check_memory
from lucos.placement.constraints.overbook import overbooking
from lucos.resources import ownership
from lucos.resources.repair_problem import holding
from lucos.volumes.lineage import Why

ROUNDS = 3
PROGRESS_S, QUIET_S = 2.0, 30.0
NO_AGENT = (
    "install qemu-guest-agent in the image and allow it to run sh, or write agent = false under [fleet] and "
    "use luc exec --ssh; timeout_s there gives slow guests longer"
)


async def deploy(ctx: TrackerContext, request: DeployFleet) -> tuple[Outcome, ...]:
    name = request.fleet.ve.name
    if why := request.fleet.why_no_clones():
        raise InputError(why, hint='write start = "boot"')
    if name in ctx.deploying:
        raise AlreadyExists(f"{name} is being deployed", hint="luc events --follow shows how far it is")
    ctx.deploying.add(name)
    try:
        return await _deploy(ctx, request.fleet)
    finally:
        ctx.deploying.discard(name)


async def _deploy(ctx: TrackerContext, fleet: Fleet) -> tuple[Outcome, ...]:
    began_s, survey = ctx.world.now_s(), await ctx.survey()
    ve = replace(with_owner(ctx, with_rules(fleet.ve), None), life=ctx.calls.number())
    if find_ve(survey, ve.name):
        hint = f"luc rm {ve.name} removes it, luc start {ve.name} starts its VMs that are off"
        raise AlreadyExists(f"a VE called {ve.name} exists already", hint=hint)
    ve = with_boards(survey, with_durability(survey, keep_sizes(survey, ve)), ve.life)
    check_placeable(survey, ve)
    if not overbooking(ve.constraints):
        snapshots = as_awake(survey).snapshots.values()
        free = (s.node.capacity - s.reserved - holding(s.instances) for s in snapshots)
        check_memory(
            ve.vms, [available.memory_mib for available in free], "lower count or memory_mib, or add hosts"
        )
    where = await _place(ctx, survey, ve)
    ve = await give_addresses(ctx, survey, ve)
    await create(ctx.calls, ve)
    hosts = counted(len({*where.values()}), "host")
    ctx.world.emit(EventKind.VE_SUBMITTED, ve.name, f"{counted(len(ve.vms), 'VM')} for {hosts}")
    rolling = RollingStart(ctx, Fleet(ve, fleet.rollout), began_s)
    async with ctx.lock(ve.name, patience_s=inf):
        new: list[str] = []
        disks: list[DataDisk] = []
        try:
            new = await new_volumes(ctx, ve)
            await publish(ctx, ve)
            disks = await claim(ctx, ve)
            perform(_report(ctx, ve, rolling))
            await _rounds(ctx, survey, ve, rolling, where)
            outcomes = tuple(_outcome(rolling, vm) for vm in ve.vms)
            if not rolling.up:
                hint = NO_AGENT if rolling.lacks_agent(ve.vms[0].image) else "luc events says more"
                raise OperationFailed(f"no VM of {ve.name} started: {outcomes[0].error}", hint=hint)
        except LucError as error:
            await undo(ctx, ve.name, rolling.unsure, error.message, new, disks)
            raise
        finally:
            rolling.over = True
        off = tuple(o.vm for o in outcomes if not o.ok and o.vm not in rolling.unsure)
        with suppress(LucError):  # so that luc start begins with their image, not with half a boot
            await retire(ctx, [vm for vm in new if vm in off], Why.RM)
        runs = partial(replace, state=VeState.RUNNING, off=off)
        await amend(ctx.calls, ve.name, runs, f"{ve.name} was started, but ")
        ctx.world.emit(
            EventKind.VE_RUNNING, ve.name, f"{len(rolling.up)} of {counted(len(ve.vms), 'VM')} running"
        )
    return outcomes


async def _place(ctx: TrackerContext, survey: Surveyed, ve: VirtualEnvironment) -> dict[str, str]:
    """Choose hosts for the VE's VMs that are not running, in the order of the VE file."""
    posed = await ctx.placer.start(survey, ve)
    if posed.failure and await make_space(ctx, survey, ve):
        posed = await ctx.placer.start(await ctx.survey(), ve)
    steps = solution_of(*posed, f"{ve.name} cannot be placed").plan.actions
    nodes = {step.action.vm: step.action.node for step in steps if isinstance(step.action, Boot)}
    return {vm.id: nodes[vm.id] for vm in ve.vms if vm.id in nodes}


async def _rounds(
    ctx: TrackerContext,
    survey: Surveyed,
    ve: VirtualEnvironment,
    rolling: RollingStart,
    where: dict[str, str],
) -> None:
    for number in range(1, ROUNDS + 1):
        await rolling.roll(where, {node: s.node for node, s in survey.snapshots.items()})
        survey = await ctx.poll()
        running = locations(survey)
        for vm, node in [(o.vm, o.node) for o in rolling.up.values()]:
            if vm not in running and node in survey.lost:
                rolling.fail(vm, node, f"{node} was lost")
                rolling.unsure[vm] = node
        if rolling.interrupted or number == ROUNDS:
            break
        if await _take_over(ctx, ve, rolling):
            survey = await ctx.poll()
        settled = rolling.up.keys() | rolling.unsure.keys()
        left = [vm for vm in ve.vms if vm.id not in settled and not rolling.lacks_agent(vm.image)]
        if not (where := await _elsewhere(ctx, survey, ve, rolling, left)):
            break
    if images := tuple(rolling.templates.values()):
        await ctx.calls.reply(HYPERVISOR, partial(Forget, images=images), FORGET_TIMEOUT_S)


async def _take_over(ctx: TrackerContext, ve: VirtualEnvironment, rolling: RollingStart) -> bool:
    """Free the leased VMs of a lost host once its lease has expired. Returns whether there were any."""
    leased = [vm.id for vm in ve.vms if vm.leased and vm.id in rolling.unsure]
    if leased:
        await ctx.calls.pause(ownership.FREE_S)
    for vm in leased:
        with suppress(LucError):
            await ownership.free(ctx.calls, vm)
            del rolling.unsure[vm]
    return bool(leased)


async def _elsewhere(
    ctx: TrackerContext,
    survey: Surveyed,
    ve: VirtualEnvironment,
    rolling: RollingStart,
    left: Sequence[VmSpec],
) -> dict[str, str]:
    """Place as many `left` VMs as fit on hosts not tried yet; on the same hosts if there is no other."""
    hosts, running = survey.snapshots.keys(), locations(survey)
    failing = {node for node in hosts if rolling.strikes[node] >= STRIKES}
    if failing == hosts:
        failing.clear()
        rolling.strikes.clear()
    kept = [vm for vm in ve.vms if vm.id in running]
    where: dict[str, str] = {}
    fit, too_many, count = 0, len(left) + 1, len(left)
    while count > fit:
        banned: dict[tuple[str, ...], list[str]] = {}
        for vm in left[:count]:
            tried = failing | {node for node, _ in rolling.failures.get(vm.id, ()) if node in hosts}
            banned.setdefault(tuple(sorted(failing if tried == hosts else tried)), []).append(vm.id)
        bans = [Constraint("ban", tuple(vms), nodes) for nodes, vms in banned.items() if nodes]
        part = replace(ve, vms=(*kept, *left[:count]), constraints=(*ve.constraints, *bans))
        try:
            where, fit = await _place(ctx, survey, part), count
        except LucError:
            too_many = count
        count = (fit + too_many) // 2
    return where


def _outcome(rolling: RollingStart, spec: VmSpec) -> Outcome:
    vm = spec.id
    tries = "; ".join(f"on {node}: {why}" for node, why in rolling.failures.get(vm, ()))
    if vm in rolling.up:
        return replace(rolling.up[vm], note=tries and f"failed first {tries}")
    if node := rolling.unsure.get(vm):
        return Outcome(vm, False, node=node, error=f"{tries}; it may run there, so no other host got it")
    if rolling.lacks_agent(spec.image):
        text = f"no guest of the image {spec.image} has an agent that answers"
        return Outcome(vm, False, error=rolling.obstacles.get(spec.image, text))
    if rolling.interrupted:
        return Outcome(vm, False, error=INTERRUPTED)
    return Outcome(
        vm, False, error=tries or "not tried: no working host has capacity, or there is no VM to clone"
    )


async def _report(ctx: TrackerContext, ve: VirtualEnvironment, rolling: RollingStart) -> None:
    reported, reported_s = 0, ctx.world.now_s()
    while not rolling.over:
        up, now_s = len(rolling.up), ctx.world.now_s()
        if up != reported or now_s >= reported_s + QUIET_S:
            reported, reported_s, left_s = up, now_s, rolling.left_s()
            text = f"{up:,} of {len(ve.vms):,} are up"
            text += ", time left not known yet" if left_s is None else f", about {max(left_s, 1):.0f} s left"
            if failed := len(rolling.failures.keys() - rolling.up.keys()):
                text += f", besides {failed:,} that failed"
            elif not up:
                text += "; waiting for qemu-guest-agent in the first guests"
            known = {} if left_s is None else {"left_s": left_s}
            ctx.world.emit(EventKind.FLEET_PROGRESS, ve.name, text, up=up, vms=len(ve.vms), **known)
        await ctx.calls.pause(PROGRESS_S)
