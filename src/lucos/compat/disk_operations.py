"""Translates the `disk` request of 0.2.0, and lists the disks that 0.2.0 left without a record."""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import asdict

from lucos.api import requests
from lucos.api.answers import DiskRow
from lucos.common.errors import InputError, LucError
from lucos.control.context import Context
from lucos.model import Outcome
from lucos.volumes.safety import UNTRACKED

_BY_VERB: dict[str, type[requests.Request[Outcome]]] = {
    "create": requests.CreateDisk,
    "attach": requests.AttachDisk,
    "detach": requests.DetachDisk,
    "resize": requests.ResizeDisk,
    "snapshot": requests.SnapshotDisk,
    "revert": requests.RevertDisk,
    "rm": requests.DeleteDisk,
}


def current_request(request: requests.Disk) -> requests.Request[Outcome]:
    if request.verb not in _BY_VERB:
        raise InputError(f"no such action: {request.verb}", hint=f"there are: {', '.join(_BY_VERB)}")
    kind, given = _BY_VERB[request.verb], asdict(request)
    return kind(**{field: given[field] for field in kind.__struct_fields__ if field in given})


async def unrecorded_rows(context: Context, vms: list[str]) -> list[DiskRow]:
    """The disks of VMs that an earlier release has stopped. They get a record at their next start."""
    sizes: dict[str, int] = {}
    with suppress(LucError):  # the store is unreachable
        sizes = await context.agent.image_sizes(vms) if vms else {}
    return [
        DiskRow(vm, 0, vm, size_mib=sizes[vm] / 2**20, kind="vm", safety=UNTRACKED)
        for vm in vms
        if vm in sizes
    ]
