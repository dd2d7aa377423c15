"""luc pool: the file systems that hold the disks of VMs."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.cli.commands.vms.lifecycle import act
from lucos.cli.options import Format, Output, Socket, Yes, confirm, examples, group
from lucos.cli.output.render import Column, rows_for_people, show, show_rows
from lucos.common.bad_values import converted
from lucos.common.plain import amount, listed
from lucos.model.vm.pools import DEFAULT_POOL, PoolRow

app = typer.Typer()
pool = group("Storage pools: more drives for the disks of VMs.", "luc pool add fast /mnt/nvme")
app.add_typer(pool, name="pool")

Name = Annotated[str, typer.Argument(help="The name of the pool.")]
Hosts = Annotated[list[str] | None, typer.Option("--host", help="Only on this host. May be repeated.")]


def _state(row: PoolRow) -> str:
    if row.problem:
        return row.problem.removeprefix("is ")
    if row.drain_to:
        return f"{'draining' if row.disks else 'drained'} to {row.drain_to}"
    leaving = sum(bool(disk.moving_to) for disk in row.disks)
    return f"ready; {leaving} to move" if leaving else "ready"


_POOLS = (
    Column("NAME", lambda r: r.name),
    Column("HOST", lambda r: r.host),
    Column("TYPE", lambda r: "shared" + (", reflink" if r.clones else "") if r.shared else "local"),
    Column("PATH", lambda r: r.path),
    Column("SIZE", lambda r: "" if r.problem else amount(r.size_bytes), right=True),
    Column("FREE", lambda r: "" if r.problem else amount(r.free_bytes), right=True),
    Column("DISKS", lambda r: str(sum(not disk.replica for disk in r.disks)), right=True),
    Column("REPLICAS", lambda r: str(sum(disk.replica for disk in r.disks)), right=True),
    Column("STATE", _state),
)
_DISKS = (
    Column("HOST", lambda r: r[0]),
    Column("DISK", lambda r: ("replica " if r[1].replica else "") + r[1].volume),
    Column("SIZE", lambda r: amount(r[1].size_bytes) if r[1].size_bytes else "", right=True),
    Column("STATE", lambda r: r[1].state),
    Column("MOVING TO", lambda r: r[1].moving_to),
    Column("NOTE", lambda r: r[1].error or r[1].progress),
)


@pool.command(epilog=examples("luc pool add fast /mnt/nvme", "luc pool add bulk /srv/hdd --host h1"))
def add(
    name: Name,
    path: Annotated[str, typer.Argument(help="A folder on a mounted drive, NFS export or CephFS.")],
    hosts: Hosts = None,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Add a pool on all hosts. Repeat the command for a host that joins later."""
    request = converted({"name": name, "path": path, "hosts": hosts or ()}, requests.AddPool)
    show_rows(act(request, f"adding {name}", False, socket), _POOLS, output)


@pool.command(epilog=examples("luc pool ls"))
def ls(output: Output = Format.TABLE, socket: Socket = "") -> None:
    """List the pools of each host."""
    show_rows(act(requests.Pools(), "asking the hosts", False, socket), _POOLS, output)


@pool.command("show", epilog=examples("luc pool show fast"))
def show_pool(name: Name, output: Output = Format.TABLE, socket: Socket = "") -> None:
    """Show a pool's disks, and the progress of those that move out."""
    rows = act(requests.Pools(name), "asking the hosts", False, socket)
    disks = [(row.host, disk) for row in rows for disk in row.disks]
    below = ["", *rows_for_people(disks, _DISKS)] if disks else []
    show(rows, output, lambda: [*rows_for_people(rows, _POOLS), *below])


@pool.command(epilog=examples("luc pool drain fast --host h1 --to bulk"))
def drain(
    name: Name,
    hosts: Hosts = None,
    to: Annotated[str, typer.Option(help="The pool that takes the disks.")] = DEFAULT_POOL,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Move a pool's disks and replicas to another pool of the same host. VMs keep running.

    The drain continues after Ctrl-C or a reboot.
    """
    request = converted({"name": name, "hosts": hosts or (), "to": to}, requests.DrainPool)
    show_rows(act(request, f"draining {name}", False, socket), _POOLS, output)


@pool.command(epilog=examples("luc pool undrain fast"))
def undrain(name: Name, hosts: Hosts = None, output: Output = Format.TABLE, socket: Socket = "") -> None:
    """End a drain. The pool's disks move back."""
    request = converted({"name": name, "hosts": hosts or ()}, requests.UndrainPool)
    show_rows(act(request, f"undraining {name}", False, socket), _POOLS, output)


@pool.command(epilog=examples("luc pool rm fast", "luc pool rm fast --host h1 --force"))
def rm(
    name: Name,
    hosts: Hosts = None,
    force: Annotated[bool, typer.Option("--force", help="Give up the data of a failed drive.")] = False,
    yes: Yes = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Remove an empty pool."""
    request = converted({"name": name, "hosts": hosts or (), "force": force}, requests.RemovePool)
    if force and hosts:
        rows = act(requests.Pools(name), "asking the hosts", False, socket)
        if lost := [it.volume for row in rows if row.host in hosts for it in row.disks if not it.replica]:
            confirm(f"give up the copies of {listed(lost, 20)} in {name}?", yes)
    act(request, f"removing {name}", False, socket)
    show({"removed": name}, output, lambda: [f"removed the pool {name}"])
