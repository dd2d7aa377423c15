"""Sends checkpoints of a VE to the cell with its standby copy, and stops the VE after a recovery there."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from lucos.access.orders import managed
from lucos.access.records import ACCESS, Access
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import LucError, OperationFailed, Refused, UnknownObject, Unreachable
from lucos.common.plain import amount
from lucos.control.components import AgentComponents
from lucos.control.context import Caller, Context, Permission, drop_event
from lucos.control.federation.service import REQUEST_S
from lucos.control.image_worker import CopyProgress
from lucos.control.queries.volume_versions import volume_versions
from lucos.disks.mirrors.transfer import Throttle
from lucos.environments.backups.contents import IMAGE, as_new, needed_images, without_absent_vms
from lucos.environments.messages import CheckpointVe, ManageVms, RemoveCheckpoint
from lucos.environments.records import checkpoints
from lucos.environments.records.ves import VES
from lucos.environments.workflows.terminate import has_ended
from lucos.model import VeCheckpoint, VeState, VirtualEnvironment
from lucos.model.vm.durability import standby_of
from lucos.sites.copies import ended, messages, transfer
from lucos.sites.copies.approval import hold_recovered
from lucos.sites.copies.messages import Release, Update, layout_of
from lucos.sites.copies.records import ENDED_COPIES, PROTECTED, Protected, Recovery, uuids_of
from lucos.sites.copies.renames import protected_ves
from lucos.sites.shared.entries import admin_keys
from lucos.sites.shared.horizon import check_admin, check_verdict
from lucos.storage.copies.protocol import Source

REPORT_S = 15.0


def own_context(agent: AgentComponents) -> Context:
    return Context(agent, Caller("standby", permissions=frozenset(Permission)), drop_event)


async def recoveries_in(agent: AgentComponents, site: str) -> dict[str, Recovery]:
    return {it.id: it for it in await agent.sites.call(site, messages.RECOVERED, None, list[Recovery])}


async def amend(agent: AgentComponents, record: Protected, **fields: Any) -> None:
    table, name = (ENDED_COPIES, record.id) if record.ended else (PROTECTED, record.name)
    await table.update(
        agent, name, lambda now: replace(now, **fields) if now and now.id == record.id else now
    )


async def update(context: Context, record: Protected, ve: VirtualEnvironment, throttle: Throttle) -> None:
    """The last delivered checkpoint stays, as the base of the next delta."""
    agent = context.agent
    checkpoint, time_s = await _checkpoint(context, record, ve)
    await _remove_checkpoints(context, record, {record.checkpoint, checkpoint.number})
    ve, disks = without_absent_vms(checkpoint.ve), await volume_versions(context, checkpoint)
    for image in needed_images(ve, disks):
        with suppress(UnknownObject):  # the holder refuses the update, unless this is a CD
            await agent.check_image(image)
            disks[IMAGE + image] = image
    keys = admin_keys(await ACCESS.get(agent) or Access(), unix_s())[: messages.ADMIN_KEYS_MAX]
    age_s = max(unix_s() - time_s, 0.0)
    request = Update(
        ve.name, record.id, ve.owner, layout_of(ve), (*disks,), frozenset(ve.off), age_s, keys, as_new(ve)
    )
    async with transfer.connected(agent.sites, record.site, messages.UPDATE, request) as stream:
        await transfer.send(agent, stream, [*map(Source, disks.values())], throttle, _reporter(agent, record))
    await _release_names(agent, record, record.former_names)  # a holder with release 0.4.0 has kept them
    await amend(
        agent,
        record,
        checkpoint=checkpoint.number,
        copied_s=time_s,
        first_copied_s=0.0 if ve.span else record.first_copied_s or time_s,
        error="",
        progress="",
        admin_keys=keys,
        former_names=(),
        uuids=uuids_of(ve),
    )
    await _remove_checkpoints(context, record, {checkpoint.number})


def _reporter(agent: AgentComponents, record: Protected) -> CopyProgress:
    due_s = now_s() + REPORT_S

    async def report(done_bytes: int, total_bytes: int) -> None:
        nonlocal due_s
        if now_s() >= due_s:
            text = f"sending a disk: {amount(done_bytes)} of {amount(total_bytes)}"
            with suppress(Unreachable):
                await amend(agent, record, progress=text, error="")
            due_s = now_s() + REPORT_S

    return report


async def release(context: Context, record: Protected) -> None:
    """End the protection of a VE that was removed, or no longer names the site."""
    agent = context.agent
    if record not in await protected_ves(agent):  # such as after a rename
        return
    await _remove_checkpoints(context, record, set())
    if record.site in agent.sites.cells:
        await _release_names(agent, record, (*record.former_names, record.ve))
        await ended.remember(agent, record)
    await PROTECTED.update(agent, record.name, lambda now: None if now and now.id == record.id else now)


async def forget_ended(agent: AgentComponents) -> None:
    """Only the holder knows when a copy is gone: none expires while this site is unreachable."""
    records = [it for it in (await ended.recoverable(agent)).values() if it.ended]
    for site in sorted({it.site for it in records}):
        with suppress(LucError):  # such as from release 0.4.0
            held, recovered = frozenset[str](), dict[str, Recovery]()
            if site in agent.sites.cells:
                held = await agent.sites.call(site, messages.HELD, None, frozenset[str])
                recovered = await recoveries_in(agent, site)
            for record in (it for it in records if it.site == site):
                if recovery := recovered.get(record.id):
                    if not await VES.record(agent, record.ve):
                        await _release_names(agent, record, (_held_name(record, recovery),))
                elif record.id not in held:
                    await ENDED_COPIES.delete(agent, record.id)


async def _release_names(agent: AgentComponents, record: Protected, names: tuple[str, ...]) -> None:
    for name in names:
        await agent.sites.call(record.site, messages.RELEASE, Release(name, record.id), bool, REQUEST_S)


def _held_name(record: Protected, recovery: Recovery) -> str:
    """An order of release 0.4.0 does not say under which name the holder has the copy."""
    return recovery.held_as or next(iter(record.former_names), record.ve)


async def check_signature(agent: AgentComponents, record: Protected, recovery: Recovery) -> None:
    name = _held_name(record, recovery)
    signed = messages.signed_bytes(agent.sites.name, record.site, name, record.id, recovery.time_s)
    try:
        await check_verdict(agent, record.site, recovery.proof, messages.PURPOSE, signed, recovery.time_s)
        if record.superseded:  # a stolen site with a revoked credential could stop the VE again and again
            await check_admin(agent, recovery.proof, messages.PURPOSE, signed, recovery.time_s)
    except Refused as error:
        why = f"{record.site} reports a recovery without a valid signature: {error.message}"
        raise Refused(why, hint=f"if {record.ve} runs there: luc stop {record.ve}") from None


async def supersede(context: Context, record: Protected, recovery: Recovery) -> None:
    """Stop the VE once for each order, and keep its disks. The holder's certificate alone stops no VM."""
    agent, name = context.agent, record.ve
    await check_signature(agent, record, recovery)
    if not recovery.finished:
        raise messages.unfinished(agent.sites.name, record.site, name)
    ve = await VES.get(agent, name)
    # An ended copy may be of an earlier VE of this name, and may now run beside it under another name.
    is_namesake = ve and record.ended and recovery.name != name and not record.has_vms_of(ve)
    if ve and ve.state is not VeState.STOPPED and not is_namesake:
        for outcome in await managed(context, partial(ManageVms, verb="finish", target=name), {name}):
            if not has_ended(outcome):
                why = f"{record.site} has recovered {name}, and {outcome.vm} does not stop: {outcome.error}"
                raise OperationFailed(why, hint=f"luc stop {name}")
    if recovery.copies_back and not is_namesake:
        with suppress(LucError):  # the holder reports the missing approval
            await hold_recovered(agent, record, recovery.name)
    await amend(agent, record, superseded=True, obeyed_s=recovery.time_s, error="")


async def _checkpoint(
    context: Context, record: Protected, ve: VirtualEnvironment
) -> tuple[VeCheckpoint, float]:
    """A current checkpoint, and the time of its data. A retry within the period pauses no guest."""
    for last in (await _own_checkpoints(context, record))[-1:]:
        if ve.state is VeState.SLEEPING and checkpoints.of_sleep(last, ve):
            return last, unix_s()
        recent = 0 <= unix_s() - last.time_s < standby_of(ve.reliability.standby).every_s
        same = (last.ve.life, last.ve.owner, layout_of(last.ve)) == (ve.life, ve.owner, layout_of(ve))
        if recent and same and last.number != record.checkpoint:
            return last, last.time_s
    asked_s = unix_s()
    await managed(context, partial(CheckpointVe, ve=ve.name, note=_note(record), time_s=asked_s), {ve.name})
    if not (own := await _own_checkpoints(context, record)):
        raise Refused(f"the checkpoint of {ve.name} was removed meanwhile")
    return own[-1], max(own[-1].time_s, asked_s)  # the VM's host may have another clock


async def _own_checkpoints(context: Context, record: Protected) -> list[VeCheckpoint]:
    found = await checkpoints.CHECKPOINTS.values(context.agent, f"{record.ve}/")
    return [each for each in found if each.note == _note(record) and not each.void]


async def _remove_checkpoints(context: Context, record: Protected, keep: set[int]) -> None:
    ve = await VES.get(context.agent, record.ve)
    for each in await _own_checkpoints(context, record):
        if each.number not in keep and not (ve and ve.restored == each.number):
            with suppress(LucError):  # the next update tries again
                await managed(
                    context, partial(RemoveCheckpoint, ve=record.ve, number=each.number), {record.ve}
                )


def _note(record: Protected) -> str:
    return f"{checkpoints.FOR_BACKUP}the site {record.site}"
