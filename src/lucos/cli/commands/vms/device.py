"""luc device: the PCI and USB devices that VMs can get."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.requests.nodes import DeviceRow
from lucos.cli.commands.storage.pool import Hosts
from lucos.cli.invocation import Cli
from lucos.cli.options import group
from lucos.cli.output.render import Column
from lucos.cli.signatures import command
from lucos.common.bad_values import converted

app = typer.Typer()
device = group("GPUs and other PCI and USB devices for VMs.", "luc device add a100 10de:20b5")
app.add_typer(device, name="device")

Name = Annotated[str, typer.Argument(help="The name of the class.")]


def _state(row: DeviceRow) -> str:
    if row.problem:
        return row.problem.removeprefix("is ")
    if row.vm:
        return f"used by {row.vm}"
    return "has virtual functions" if row.vfs else "free" if row.device_class else "can be added"


_COLUMNS = (
    Column("HOST", lambda r: r.host),
    Column("ADDRESS", lambda r: r.address.removeprefix("0000:"), keep=True),
    Column("MODEL", lambda r: r.model, keep=True),
    Column("NAME", lambda r: r.description or r.kind),
    Column("GROUP", lambda r: "" if r.iommu_group is None else str(r.iommu_group), right=True),
    Column("SR-IOV", lambda r: f"{r.vfs} of {r.vfs_max}" if r.vfs_max else r.parent.removeprefix("0000:")),
    Column("CLASS", lambda r: r.device_class),
    Column("STATE", _state),
)


@command(device, "luc device ls", "luc device ls a100")
def ls(
    cli: Cli,
    name: Annotated[str, typer.Argument(help="Only this class.")] = "",
    hosts: Hosts = None,
    everything: Annotated[bool, typer.Option("--all", help="Also parts of chipsets and CPUs.")] = False,
) -> None:
    """List the devices of each host, with their IOMMU groups, classes and VMs."""
    rows = cli.act(requests.Devices(name, tuple(hosts or ())), "asking the hosts")
    rows = [row for row in rows if everything or row.device_class or row.kind not in ("chipset", "system")]
    cli.show_rows(rows, _COLUMNS, empty="no devices")


@command(device, "luc device add a100 10de:20b5", "luc device add vf 3b:00.1 --host h1 --vfs 8")
def add(
    cli: Cli,
    name: Name,
    devices: Annotated[list[str], "Models or addresses from luc device ls."],
    hosts: Hosts = None,
    vfs: Annotated[int, "Create and add so many SR-IOV virtual functions of each device instead."] = 0,
    allow_no_reset: Annotated[bool, "Accept that a VM may read what the previous VM left."] = False,
) -> None:
    """Add devices to a class that VMs can request. Repeat the command for new devices and hosts."""
    fields = {"name": name, "devices": devices, "hosts": hosts or (), "vfs": vfs}
    request = converted({**fields, "allow_no_reset": allow_no_reset}, requests.AddDevices)
    cli.show_rows(cli.act(request, f"adding devices to {name}"), _COLUMNS)


@command(device, "luc device rm a100", "luc device rm a100 41:00.0 --host h1")
def rm(
    cli: Cli,
    name: Name,
    devices: Annotated[list[str] | None, typer.Argument(help="Models or addresses. Default: all.")] = None,
    hosts: Hosts = None,
) -> None:
    """Return the devices of a class to their hosts."""
    request = converted(
        {"name": name, "devices": devices or (), "hosts": hosts or ()}, requests.RemoveDevices
    )
    cli.act(request, f"removing devices from {name}")
    what = ", ".join(devices or ["the devices"])
    cli.show({"removed": name}, lambda: [f"removed {what} from the class {name}"])
