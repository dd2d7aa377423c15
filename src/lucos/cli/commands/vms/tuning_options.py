"""The options for dedicated cores, huge pages and NUMA nodes, which `luc launch` and `luc set` share."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from lucos.common.errors import InputError
from lucos.model.vm.hardware import NUMA_NODES_MAX
from lucos.model.vm.tuning import PAGE_MIB

DedicatedCores = Annotated[
    bool | None,
    typer.Option("--dedicated-cores/--no-dedicated-cores", help="Pin its vCPUs to cores of their own."),
]
HugePages = Annotated[
    str | None, typer.Option(metavar="SIZE", help="Back its memory with huge pages: 2M, 1G or off.")
]
NumaNodes = Annotated[
    int | None,
    typer.Option(
        metavar="N", min=0, max=NUMA_NODES_MAX, help="Place it on N NUMA nodes; 0 for no placement."
    ),
]


def tuning_keys(
    dedicated_cores: bool | None, huge_pages: str | None, numa_nodes: int | None
) -> dict[str, Any]:
    """The fields of a request for the options that were given. None turns a setting off."""
    keys: dict[str, Any] = {} if dedicated_cores is None else {"dedicated_cores": dedicated_cores}
    if huge_pages is not None:
        if (size := huge_pages.upper()) not in (*PAGE_MIB, "OFF"):
            raise InputError(f"--huge-pages {huge_pages!r} is not a page size", hint="write 2M, 1G or off")
        keys["huge_pages"] = size if size in PAGE_MIB else None
    return keys if numa_nodes is None else keys | {"numa_nodes": numa_nodes or None}
