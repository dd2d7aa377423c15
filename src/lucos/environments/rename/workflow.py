"""`luc rename`: shuts VMs down, moves their records to the new names, and starts the VMs again.

The VE's record is marked `renaming`, which refuses every other command. The commit writes the record with
its new names, and leaves a placeholder under a VE's old name. The reconciler continues an interrupted rename.
Before the commit, an obstacle rolls the rename back.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from lucos.actors import Calls
from lucos.actors.conversation import together
from lucos.actors.ports import Record, RecordChange, SetSpec
from lucos.common.errors import AlreadyExists, LucError, OperationFailed, Refused
from lucos.common.plain import listed
from lucos.environments.backups.former_names import note_rename
from lucos.environments.context import TrackerContext
from lucos.environments.durability import volumes_of
from lucos.environments.machine_state import cold
from lucos.environments.messages import FinishRename, RenameVe, SwitchVe
from lucos.environments.name_lookup import doing, instances_of, locations, resolve_ve
from lucos.environments.ownership import check_own
from lucos.environments.publishing.ports import notify_hosts
from lucos.environments.records.spans import LEFT_SPANS, SPANS
from lucos.environments.records.ves import VES, Gone
from lucos.environments.rename.checks import check_free, check_rename, new_ids
from lucos.environments.rename.intent import RENAMES, Intent, Overtaken, Phase, advance, writing
from lucos.environments.rename.records import move_records, new_undo_keys, update_references
from lucos.environments.rename.specs import renamed, renamed_span
from lucos.environments.workflows.change import ORDER_TIMEOUT_S
from lucos.environments.workflows.reboot import check_capacity
from lucos.environments.workflows.suspend_resume import switch
from lucos.environments.workflows.terminate import has_ended, stop_vms
from lucos.model import Outcome, VeState, VirtualEnvironment, VmState
from lucos.model.events import EventKind
from lucos.volumes.records import AT_ONCE, finish_tasks, read_lineages, read_named
from lucos.volumes.transfers import check


async def rename(ctx: TrackerContext, request: RenameVe) -> tuple[Outcome, ...]:
    names = request.names
    if request.dry_run:
        try:
            await _checked(ctx, request)
        except Refused:
            await ctx.check_unlocked(names.old_ve)  # the VE may be between two states
            raise
        return ()
    async with ctx.lock(names.old_ve):
        ve, intent = await _checked(ctx, request)

        async def marked() -> list[RecordChange]:
            record, now = await _read(ctx.calls, ve.name)
            return [writing(record.key, record, replace(now, renaming=ve.name))]

        try:
            await advance(ctx.calls, None, intent, marked)
            obstacle = await _continue(ctx, intent)
        except LucError as error:
            hint = "the cluster finishes the rename or rolls it back; luc events shows which"
            raise OperationFailed(f"the rename was interrupted: {error.message}", hint=hint) from None
    started = {each.vm: each for each in await _start(ctx, intent, rolled_back=bool(obstacle))}
    if obstacle:
        raise Refused(f"{names.old} keeps its name: {obstacle}", hint="luc ps shows the state of its VMs")
    with suppress(LucError):  # the reconciler continues
        await _free_old_name(ctx, names.old_ve)
    return tuple(
        started.get(new) or Outcome(new, True, VmState.RUNNING if old in intent.restart else VmState.READY)
        for old, new in new_ids(ve, names).items()
    )


async def finish_rename(ctx: TrackerContext, request: FinishRename) -> tuple[Outcome, ...]:
    obstacle = None
    async with ctx.lock(request.ve, finishing=True):
        if (intent := await RENAMES.get(ctx.calls, request.ve)) and intent.phase is not Phase.REFERENCES:
            obstacle = await _continue(ctx, intent)
    if intent and obstacle is not None:
        await _start(ctx, intent, rolled_back=bool(obstacle))
    with suppress(Overtaken):
        await _free_old_name(ctx, request.ve)
    return ()


async def _checked(ctx: TrackerContext, request: RenameVe) -> tuple[VirtualEnvironment, Intent]:
    names, survey = request.names, await ctx.survey()
    ve = resolve_ve(survey, names.old_ve)
    check_own(ctx, ve, ve.name)
    await check_rename(ctx, survey, ve, names)
    restart = tuple(vm for vm in new_ids(ve, names) if vm not in ve.off)
    if restart and not request.restart:
        hint = f"allow that with `restart`, or luc stop {names.old} first"
        raise Refused(f"a rename shuts down {listed(restart, 3)}", hint=hint)
    if restart:
        why = f"{names.old} was not renamed, as it could not start again"
        await check_capacity(ctx, survey, replace(ve, vms=tuple(map(cold, ve.on))), restart, why)
    return ve, Intent(ctx.calls.number(), names, restart, request.time_s)


async def _read(calls: Calls, name: str) -> tuple[Record, VirtualEnvironment]:
    if (record := await VES.record(calls, name)) is None:
        raise Gone(f"{name} is not on record any more", hint="luc events shows why")
    return record, VES.value(record)


async def _continue(ctx: TrackerContext, intent: Intent) -> str:
    """Work until one of the names is usable. Returns the reason of a rollback. The caller has the lock."""
    calls, names = ctx.calls, intent.names
    if intent.phase is Phase.STOPPING:
        try:
            if not (obstacle := await _shut_down(ctx, intent)):
                committed = replace(intent, phase=Phase.MOVING, undos=await new_undo_keys(calls, names))
                await advance(calls, intent, committed, partial(_commit, calls, intent))
                intent = committed
        except AlreadyExists as error:
            obstacle = error.message
        if obstacle:
            await advance(calls, intent, None, partial(_released, calls, names.old_ve, intent.restart))
            ctx.world.emit(EventKind.VE_REFUSED, names.old_ve, f"{names.old} keeps its name: {obstacle}")
            return obstacle
    _, ve = await _read(calls, names.new_ve)
    intent = await move_records(ctx, intent, ve)
    await _tell_hosts(ctx, intent, ve)
    rest = replace(intent, phase=Phase.REFERENCES) if names.of_ve else None
    await advance(calls, intent, rest, partial(_released, calls, ve.name, {*map(names.vm, intent.restart)}))
    for subject in dict.fromkeys((names.old_ve, names.new_ve)):
        ctx.world.emit(EventKind.VE_RENAMED, subject, f"{names.old} is now {names.new}")
    return ""


async def _shut_down(ctx: TrackerContext, intent: Intent) -> str:
    """Stop the VMs, and check the new names again. Returns why a VM may still run."""
    names, survey = intent.names, await ctx.survey()
    ve = resolve_ve(survey, names.old_ve)
    ids = new_ids(ve, names)
    for vm in (vm for vm in doing(survey, ve.name, "shutdown") if vm in ids):
        raise Refused(f"{vm} is still shutting down for its rename")
    for outcome in await stop_vms(ctx, survey, ve, ids, None, f"it is renamed to {names.new}"):
        if not has_ended(outcome):
            return (
                f"{outcome.vm} did not stop: {outcome.error.removesuffix('; it ends when its host answers')}"
            )
    lineages = await read_named(ctx.calls, volumes_of(vm for vm in ve.vms if vm.id in ids))
    await check(ctx.calls, lineages.values(), ctx.gone)
    await check_free(ctx, await ctx.survey(), ve, names)
    return ""


async def _commit(calls: Calls, intent: Intent) -> list[RecordChange]:
    names = intent.names
    record, ve = await _read(calls, names.old_ve)
    changes = await note_rename(calls, ve, names, intent.time_s)
    if span := await SPANS.record(calls, names.old_ve):
        key, value = SPANS.key(names.new_ve), renamed_span(SPANS.value(span), names)
        moved = [writing(span.key, span, None), writing(key, None, value)]
        changes = [*changes, *(moved if names.of_ve else [writing(key, span, value)])]
    if not names.of_ve:
        return [*changes, writing(record.key, record, renamed(ve, names))]
    if await VES.record(calls, names.new_ve):
        raise AlreadyExists(f"a VE called {names.new_ve} exists already")
    if left := await LEFT_SPANS.record(calls, ""):
        changes = [*changes, writing(left.key, left, LEFT_SPANS.value(left).renaming(ve.name, names.new_ve))]
    placeholder = VirtualEnvironment(
        ve.name, (), state=VeState.STOPPED, life=intent.id, owner=ve.owner, renaming=ve.name
    )
    new = writing(VES.key(names.new_ve), None, renamed(ve, names))
    return [*changes, writing(record.key, record, placeholder), new]


async def _released(calls: Calls, name: str, restart: Collection[str]) -> list[RecordChange]:
    """Clear the mark, and record that the VMs in `restart` must run."""
    record, ve = await _read(calls, name)
    if restart:
        off = tuple(vm for vm in ve.off if vm not in restart)
        ve = replace(ve, state=VeState.RUNNING, settled=False, off=off, rebooting=tuple(sorted(restart)))
    return [writing(record.key, record, replace(ve, renaming=UNSET))]


async def _tell_hosts(ctx: TrackerContext, intent: Intent, ve: VirtualEnvironment) -> None:
    """Have hosts relabel their disks, rename the images, and update the VMs that keep running."""
    calls, names = ctx.calls, intent.names
    notify_hosts(ctx)
    for name in (names.old, names.new):
        lineages = (await read_lineages(calls, name + ("." if names.of_ve else "/"))).values()
        await check(calls, lineages, ctx.gone)
        with suppress(LucError):  # the tasks stay queued, and a start runs them first
            await together([partial(finish_tasks, calls, each) for each in lineages], AT_ONCE)
    survey, orders = await ctx.survey(ve.name), {}
    running = instances_of(survey, ve.name)
    for vm in (vm for vm in ve.on if vm.id in running):
        spec = running[vm.id].spec
        nic = spec.interface and replace(spec.interface, hosts=(vm.interface or spec.interface).hosts)
        if (new := replace(spec, constraints=vm.constraints, interface=nic)) != spec:
            orders[vm.id] = partial(SetSpec, spec=new)
    for name, answer in (await ctx.ask_hosts(orders, locations(survey), ORDER_TIMEOUT_S)).items():
        if not (answer and answer.ok):
            text = f"the rules of {name} name {names.old} until its next start"
            ctx.world.emit(EventKind.VE_UNFINISHED, ve.name, text)


async def _start(ctx: TrackerContext, intent: Intent, *, rolled_back: bool) -> tuple[Outcome, ...]:
    names = intent.names
    ve = names.old_ve if rolled_back else names.new_ve
    vms = intent.restart if rolled_back else tuple(map(names.vm, intent.restart))
    try:
        return await switch(ctx, SwitchVe(0, ve, "start", vms)) if vms else ()
    except LucError as error:  # the reconciler continues
        return tuple(Outcome(vm, False, error=f"renamed, but not running yet: {error.message}") for vm in vms)


async def _free_old_name(ctx: TrackerContext, name: str) -> None:
    """A new VE must not get the old name while other VEs' firewall rules still trust that name."""
    if (record := await VES.record(ctx.calls, name)) is None or (ve := VES.value(record)).vms:
        return
    if intent := await RENAMES.get(ctx.calls, name):
        if intent.phase is not Phase.REFERENCES:
            return
        await update_references(ctx, intent)
        await RENAMES.update(ctx.calls, name, lambda now: None if now == intent else now)
    await VES.update(ctx.calls, name, lambda now: None if now == ve and ve.renaming else now)
