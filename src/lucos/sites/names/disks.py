"""`luc disk create` names no VM. So a disk without data goes to the site of the first VM that attaches it."""

from __future__ import annotations

from contextlib import suppress

from lucos.api.requests import AttachDisk, CreateDisk, DeleteDisk
from lucos.common.errors import InputError, LucError, Refused
from lucos.control.context import Context
from lucos.model import Outcome
from lucos.sites.spans.coordinator import ask
from lucos.volumes.records import DISKS, VOLUMES


def apart(request: AttachDisk, disk_site: str, vm_site: str) -> Refused:
    hint = f"disks travel with their VM: luc migrate {request.vm} {disk_site}, attach it, and migrate back"
    return Refused(f"the disk {request.disk} is in {disk_site}, and {request.vm} is in {vm_site}", hint=hint)


async def attach_in(context: Context, request: AttachDisk, site: str) -> Outcome:
    """Attach a disk of this site to a VM of `site`."""
    agent, name, here = context.agent, request.disk, context.agent.sites.name
    record = await DISKS.get(agent, name)
    lineage = await VOLUMES.get(agent, f"{record.disk.kept}/") if record else None
    is_new = record and not (record.vm or record.disk.image or (lineage and lineage.current))
    if not (record and is_new and record.owner == context.caller.owner):
        raise apart(request, here, site)
    context.begin_step()
    await ask(context, site, CreateDisk(name, record.disk.size_gib, tags=record.tags))
    try:
        outcome = await ask(context, site, request)
    except (InputError, Refused):
        with suppress(LucError):
            await ask(context, site, DeleteDisk(name))
        raise
    await ask(context, here if outcome.ok else site, DeleteDisk(name))
    return outcome
