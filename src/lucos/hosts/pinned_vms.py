"""What a drain does about VMs with host devices, which cannot migrate live."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from lucos.access.orders import managed
from lucos.api import requests
from lucos.api.answers import DrainReport
from lucos.common.errors import LucError
from lucos.control.context import Context
from lucos.control.queries.trackers import survey_of
from lucos.environments.messages import RebootVms
from lucos.environments.name_lookup import find_ve
from lucos.model import VmSpec
from lucos.model.vm.counted import has_devices


async def settle_pinned(context: Context, request: requests.Drain, report: DrainReport) -> DrainReport:
    """Restart these VMs elsewhere if the request allows it. Otherwise say why they stay."""
    if request.wait and not report.stuck:
        return report
    node, survey = request.node, await survey_of(context.agent)
    here = survey.snapshots[node].instances if node in survey.snapshots else ()
    moved, stuck = {*report.moved}, dict(report.stuck)
    for vm in (each.spec for each in here if each.spec.devices):
        why = has_devices("it", "migrate live")
        if not find_ve(survey, vm.ve):
            why += f"; wait for the end of its job, or type luc job cancel {vm.ve}"
        elif not request.restart_vms:
            why += f"; luc host drain {node} --restart-vms restarts it on another host"
        elif not (why := await _restart(context, vm)):
            moved.add(vm.id)
            stuck.pop(vm.id, None)
            continue
        if request.wait:
            stuck[vm.id] = why
        else:
            await context.warn(vm.id, f"{vm.id} stays on {node}: {why}")
    return replace(report, moved=tuple(sorted(moved)), stuck=stuck)


async def _restart(context: Context, vm: VmSpec) -> str:
    """Returns why it failed, or ""."""
    no_place = f"it runs on until luc stop {vm.id}, as no other host can start it"
    try:
        outcomes = await managed(
            context, partial(RebootVms, ve=vm.ve, vms=(vm.id,), no_place=no_place), {vm.id, vm.ve}
        )
    except LucError as error:
        return error.message
    return next((outcome.error for outcome in outcomes if not outcome.ok), "")
