"""Inserts and ejects CDs. The VE's record keeps the choice for the next start."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from lucos.actors.ports import SetSpec
from lucos.common.errors import Refused, from_wire
from lucos.environments.context import TrackerContext
from lucos.environments.messages import ChangeCd
from lucos.environments.name_lookup import find_ve, instances_of, locations, resolve_vm, ve_of
from lucos.environments.ownership import check_own
from lucos.environments.workflows.disks.data_disks import SET_SPEC_S, look_up, record_change
from lucos.model import Outcome
from lucos.model.events import EventKind


async def change_cd(ctx: TrackerContext, request: ChangeCd) -> tuple[Outcome, ...]:
    def changed(cds: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(request.image if drive == request.drive else cd for drive, cd in enumerate(cds, 1))

    survey = await ctx.survey(request.vm.rpartition(".")[0])
    vm = resolve_vm(survey, request.vm)
    check_own(ctx, find_ve(survey, ve_of(vm)), request.vm)
    async with ctx.lock(ve_of(vm)):
        survey, ve, spec = await look_up(ctx, vm)
        if not spec.cdroms:
            hint = f'write cdrom = "" in its [[vm]], then luc apply and luc reboot {vm}'
            raise Refused(f"{vm} has no CD drive", hint=hint)
        if node := locations(survey).get(vm, ""):
            now = instances_of(survey)[vm].spec
            if not now.cdroms:
                raise Refused(f"the CD drive of {vm} is a pending change", hint=f"luc reboot {vm}")
            order = partial(SetSpec, spec=replace(now, cdroms=changed(now.cdroms)))
            answer = await ctx.ask_host(vm, node, order, SET_SPEC_S)
            if not answer.ok:
                raise from_wire(answer.kind, answer.error, f"luc info {vm} shows its CDs")
        elif vm not in ve.off:
            raise Refused(f"{vm} is on no host that answers", hint="luc ps shows its state")
        await record_change(ctx, ve, vm, cdroms=changed(spec.cdroms))
    text = f"has {request.image or 'no CD'} in drive {request.drive}"
    ctx.world.emit(EventKind.VM_CDROM, vm, text)
    return (Outcome(vm, True, node=node, note=text),)
