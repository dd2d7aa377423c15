"""Finds the work and the outages for which a request must wait. Each check raises `Occupied`."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

from msgspec.structs import replace

from lucos.common.errors import OperationFailed
from lucos.environments.context import TrackerContext
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import doing, switching_over, ve_of
from lucos.environments.waiting.queue import Occupied
from lucos.model.migration_cost import move_cost
from lucos.resources.messages import Snapshot, VmView
from lucos.volumes.lineage import Lineage, display_name
from lucos.volumes.outages import OUTAGE_S, RETRY_S
from lucos.volumes.transfers import check

_ACTIVITIES = {
    "resume": "is loading its memory",
    "suspend": "is saving its memory",
    "shutdown": "is shutting down",
    "reboot": "is rebooting",
}

OUTAGE_MAX_S = 300.0


async def hosts_return(ctx: TrackerContext, subject: str, hosts: Iterable[str], began_s: float) -> bool:
    """Wait for the hosts of a transfer that an outage has ended. A repeated transfer resumes.

    Returns whether some were unreachable, and are back. The wait grows with the transfer's age.
    """
    if not (ctx.ticket and (away := ctx.gone.intersection(hosts))):
        return False
    now_s = ctx.world.now_s()
    until_s = now_s + min(max(now_s - began_s, OUTAGE_S), OUTAGE_MAX_S)
    text = f"waiting: {min(away)} does not answer; this resumes if it returns within {until_s - now_s:.0f} s"
    ctx.progress(subject, text)
    while ctx.world.now_s() < until_s and not ctx.ticket.withdrawn:
        await ctx.ticket.pause(ctx.calls, RETRY_S)
        if away.isdisjoint(ctx.gone):
            survey = await ctx.poll(ve_of(subject), away)
            if not (survey.silent or survey.error):
                return not ctx.ticket.withdrawn
    return False


def check_still(
    survey: Surveyed,
    ve: str,
    vms: Container[str] | None = None,
    *,
    stopping: bool = False,
    beside_crossing: bool = False,
) -> None:
    """Wait while these VMs, or any of the VE, migrate or change their state.

    An automatic migration yields, unless it belongs to a drain. A request that is `stopping` the VMs needs no
    such wait, as their hosts abort automatic and long migrations for it. With `beside_crossing`, a migration
    to another site is no obstacle.
    """
    found: dict[str, str] = {}
    yielding: dict[str, str] = {}
    for vm, host, view in _views(survey, ve, vms):
        if view.doing in _ACTIVITIES:
            found[vm] = _ACTIVITIES[view.doing]
        elif view.parked:
            found[vm] = "is suspended until its host has free capacity; luc kill does not wait"
        elif view.migrating_to:
            crosses = "/" in view.migrating_to
            aborted = crosses or view.automatic or move_cost(view.instance, view.migrating_to).large
            if not ((stopping and aborted) or (beside_crossing and crosses)):
                found[vm] = f"is migrating to {view.migrating_to}"
                if view.automatic and not host.node.draining:
                    yielding[vm] = host.node.name
    if found:
        # Aborts are wasted while other work remains.
        vm = min(found.keys() - yielding.keys(), default=min(found))
        raise Occupied(vm, f"{vm} {found[vm]}", yielding=yielding if vm in yielding else {})
    check_arrived(survey, ve, vms)


def check_arrived(survey: Surveyed, ve: str, vms: Container[str] | None = None) -> None:
    """Wait for the VMs that no host reports, because they are switching over."""
    for vm, node in switching_over(survey).items():
        if ve_of(vm) == ve and (vms is None or vm in vms):
            raise Occupied(vm, f"{vm} is migrating to {node}")


async def check_disks_arrived(ctx: TrackerContext, lineages: Iterable[Lineage]) -> None:
    """Wait while a disk follows its VM from another host. Raises `OperationFailed` if that copy fails."""
    hint = "luc disk ls shows the copy"
    for lineage in lineages:
        if not ((volume := lineage.current) and volume.hosts[1:]):
            continue
        *sources, host = volume.hosts
        answer = (await check(ctx.calls, [replace(lineage, trash=())], {*sources, *ctx.gone})).get(host)
        for disk in answer.disks if answer else ():
            if disk.vm and not (disk.whole or disk.arriving or disk.unavailable):
                text = f"{display_name(lineage.name)} is still being copied from {sources[-1]} to {host}"
                if disk.fetch_error or sources[-1] in ctx.gone:
                    why = disk.fetch_error or f"{sources[-1]} does not answer"
                    raise OperationFailed(f"{text}, but {why}", hint=hint)
                raise Occupied(disk.vm, text, hint=hint)


def check_no_checkpoint(survey: Surveyed, ve: str, vms: Container[str] | None = None) -> None:
    """Wait while a host takes or uploads a checkpoint of these VMs, or of any of the VE."""
    for vm in doing(survey, ve, "checkpoint"):
        if vms is None or vm in vms:
            raise Occupied(vm, f"a checkpoint of {vm} is in progress")


def _views(survey: Surveyed, ve: str, vms: Container[str] | None) -> Iterator[tuple[str, Snapshot, VmView]]:
    for host in survey.snapshots.values():
        for view in host.vms:
            if (spec := view.instance.spec).ve == ve and (vms is None or spec.id in vms):
                yield spec.id, host, view
