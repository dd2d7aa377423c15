"""The table [job] of a VE file."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from lucos.common.tomlfile import Places
from lucos.model import VirtualEnvironment, Vjob
from lucos.model.names import VeName
from lucos.model.ve.vjob import KEEP_S, VJOBS_MAX, Command
from lucos.model.vm.workload import parse_workload

_Line = Annotated[
    str,
    Meta(
        pattern=r"^(?=\s*\S)[^\x00]{1,16384}\Z",
        description="lines of the shell, up to 16,384 characters",
        examples=["python3 sweep.py"],
    ),
]
_Path = Annotated[str, Meta(pattern=r"^[^\x00\n]{1,1024}\Z", description="a path", examples=["data"])]


class JobTable(msgspec.Struct, forbid_unknown_fields=True):
    priority: Annotated[int, Meta(ge=-1000, le=1000)] = 0
    duration_s: Annotated[float, Meta(ge=0)] = 0.0
    duration_hard: bool = False
    deadline_s: Annotated[float, Meta(ge=0)] = 0.0
    cpu_pct: Annotated[float, Meta(gt=0)] | None = None
    run: _Line | None = None
    input: list[_Path] = []
    results: Annotated[list[_Path], Meta(max_length=64)] = []
    keep_s: Annotated[float, Meta(ge=60, le=3650 * 86400)] = KEEP_S
    array: Annotated[int, Meta(ge=1, le=VJOBS_MAX)] | None = None
    after: list[VeName] = []


def read_job(table: JobTable, ve: VirtualEnvironment, places: Places) -> Vjob:
    """Build the batch job. `cpu_pct` defaults to the workloads' CPU, else to all virtual CPUs."""
    for field in ("input", "results"):
        if getattr(table, field) and not table.run:
            raise places.error(f"{field} needs a command", "job", 0, field, hint='add run = "..."')
    for path in table.results:
        if ".." in path.split("/") or not path.strip("/") or path.startswith("~"):
            hint = 'write a whole path such as "/out", or one below /job such as "out"'
            raise places.error(f"{path!r} cannot be a result", "job", 0, "results", hint=hint)
    # With a lease, a VM can start again elsewhere while its host is silent, and never runs twice.
    vms = tuple(msgspec.structs.replace(vm, leased=bool(table.run)) for vm in ve.vms)
    stated_pct = float(max(parse_workload(vm.workload).cpu_pct for vm in vms))
    return Vjob(
        ve.name,
        vms,
        table.cpu_pct or stated_pct or 100.0 * min(vm.cpu for vm in vms),
        table.priority,
        table.duration_s,
        table.deadline_s,
        table.duration_hard,
        Command(table.run, results=tuple(table.results)) if table.run else None,
        tuple(table.after),
        table.keep_s,
        array_size=table.array or 0,
        network=ve.network,
    )
