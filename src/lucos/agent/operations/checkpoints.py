"""Operations on checkpoints."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from lucos.access.orders import managed, placed
from lucos.access.owners import growth
from lucos.access.owners.rules import rule
from lucos.access.owners.scope import Scope
from lucos.actors.ports import Checkpoint
from lucos.api import requests
from lucos.api.answers import CheckpointRow, Outcome
from lucos.common.clock import unix_s
from lucos.common.errors import Refused, UnknownObject
from lucos.control.arguments.selection import for_each
from lucos.control.context import Context, Permission
from lucos.control.orders import ask_hosts
from lucos.control.queries.trackers import documents_of, lineages_of, survey_of
from lucos.control.queries.vjobs import check_name
from lucos.control.table import operation
from lucos.environments.messages import CheckpointVe, RemoveCheckpoint, RestoreVe
from lucos.environments.name_lookup import find_ve, locations, resolve_target, unknown, ve_of
from lucos.environments.protection import check_restorable
from lucos.environments.records.checkpoints import CHECKPOINTS, FOR_BACKUP, choose, locate, seals_of
from lucos.environments.records.partial_checkpoints import for_present_vms
from lucos.environments.records.spans import check_rollback
from lucos.environments.records.ves import VES
from lucos.model import VeCheckpoint
from lucos.model.vm.volume import seal_of
from lucos.resources.host.orders import SILENCE_S
from lucos.volumes.reverts import refuse_damaged
from lucos.volumes.seals import with_numbers


@operation(
    requests.Checkpoint,
    needs=Permission.OPERATE,
    owners=rule("note memory tags group", growth.keep, target=Scope.target),
)
async def checkpoint(context: Context, request: requests.Checkpoint) -> list[Outcome]:
    return await for_each(context, request.target, request.tags, partial(_checkpoint, context, request))


async def _checkpoint(context: Context, request: requests.Checkpoint, target: str) -> list[Outcome]:
    """Checkpoint the disk of one VM, or all VMs of a VE at one instant."""
    note, memory = request.note, request.memory
    survey = await survey_of(context.agent, ve_of(target))
    where = locations(survey)
    vms = resolve_target(survey, target, request.tags)
    if find_ve(survey, target) is not None:
        question = partial(
            CheckpointVe, ve=target, note=note, memory=memory, time_s=unix_s(), seal=True, group=request.group
        )
        return await managed(context, question, {target, *vms})
    if memory:
        raise Refused("--memory needs a VE, not a VM", hint=f"luc checkpoint create {ve_of(target)} --memory")

    return await ask_hosts(
        context, vms, where, partial(Checkpoint, note=note, by=context.caller.name), SILENCE_S
    )


@operation(requests.Checkpoints, needs=Permission.LOOK, owners=rule(ve=Scope.ve))
async def checkpoints(context: Context, request: requests.Checkpoints) -> list[CheckpointRow]:
    found = await _found(context, request.ve)
    lineages = await lineages_of(context.agent) if found else {}
    return [
        CheckpointRow(
            c.ve.name,
            c.number,
            c.time_s,
            c.note,
            with_numbers(locate(c, lineages), lineages),
            c.memory,
            c.group,
        )
        for c in found
    ]


@operation(requests.Forget, needs=Permission.OPERATE, owners=rule("checkpoint", ve=Scope.ve))
async def forget(context: Context, request: requests.Forget) -> None:
    ve = request.ve
    await _found(context, ve)
    question = partial(RemoveCheckpoint, ve=ve, number=request.checkpoint)
    await managed(context, question, {ve})


@operation(
    requests.Restore,
    needs=Permission.OPERATE,
    owners=rule("checkpoint dry_run force", growth.restore, ve=Scope.ve),
)
async def restore(context: Context, request: requests.Restore) -> list[Outcome]:
    """Stop the VMs of a VE and start them from a checkpoint."""
    ve = request.ve
    found = await _found(context, ve)
    chosen, warning = choose(found, ve, request.checkpoint), ""
    if chosen.superseded and (not request.checkpoint or chosen is found[-1]):
        warning = f"a backup of {ve} was requested after checkpoint {chosen.number}, and may have newer data"
        # Every release has preferred a user's checkpoint to a later backup, but not an earlier backup's.
        if not request.checkpoint and chosen.note.startswith(FOR_BACKUP):
            anyway = f"luc checkpoint restore {ve} {chosen.number} restores that checkpoint anyway"
            raise Refused(warning, hint=f"{anyway}; luc backup restore {ve} --as NAME restores the backup")
        await context.warn(ve, warning)
    await check_name(context, ve)
    lineages = await lineages_of(context.agent)
    for name, image in locate(chosen, lineages).items():
        try:
            # The image of a seal or of a busy volume may still appear.
            if not (seal_of(image) or (name in lineages and lineages[name].busy)):
                await context.agent.check_image(image)
        except UnknownObject as error:
            why = f"checkpoint {chosen.number} of {ve} is not whole any more: {error.message}"
            raise Refused(why, hint=f"luc checkpoint ls {ve} shows the others") from None
    if request.dry_run:
        record = await VES.get(context.agent, ve)
        check_restorable(record, chosen)
        await check_rollback(context.agent, record, for_present_vms(chosen, record).ve)
        if not request.force:
            refuse_damaged(lineages, seals_of(for_present_vms(chosen, record).disks))
        return []
    question = partial(RestoreVe, ve=ve, number=chosen.number, force=request.force)
    outcomes = await placed(context, question, {ve, *chosen.disks})
    shown = with_numbers({each.vm: each.image for each in outcomes}, lineages)
    return [replace(each, image=shown[each.vm], note=each.note or warning) for each in outcomes]


async def _found(context: Context, ve: str) -> list[VeCheckpoint]:
    """The VE's checkpoints. Raises `UnknownObject` if it has none and does not exist."""
    found = await documents_of(context.agent, CHECKPOINTS)
    counted = [checkpoint for checkpoint in found if not checkpoint.void]
    mine = [checkpoint for checkpoint in counted if ve in ("", checkpoint.ve.name)]
    if ve and not mine:
        survey = await survey_of(context.agent)
        if find_ve(survey, ve) is None:
            raise unknown("VE", ve, {each.name for each in (*survey.ves, *(c.ve for c in counted))})
    return mine
