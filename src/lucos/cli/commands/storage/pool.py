"""luc pool: the file systems that hold the disks of VMs."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.cli.invocation import Cli
from lucos.cli.options import Yes, confirm, group
from lucos.cli.output.render import Column, rows_for_people
from lucos.cli.signatures import command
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


@command(pool, "luc pool add fast /mnt/nvme", "luc pool add bulk /srv/hdd --host h1")
def add(
    cli: Cli,
    name: Name,
    path: Annotated[str, "A folder on a mounted drive, NFS export or CephFS."],
    hosts: Hosts = None,
) -> None:
    """Add a pool on all hosts. Repeat the command for a host that joins later."""
    request = converted({"name": name, "path": path, "hosts": hosts or ()}, requests.AddPool)
    cli.show_rows(cli.act(request, f"adding {name}"), _POOLS)


@command(pool, "luc pool ls")
def ls(cli: Cli) -> None:
    """List the pools of each host."""
    cli.show_rows(cli.act(requests.Pools(), "asking the hosts"), _POOLS)


@command(pool, "luc pool show fast", name="show")
def show_pool(cli: Cli, name: Name) -> None:
    """Show a pool's disks, and the progress of those that move out."""
    rows = cli.act(requests.Pools(name), "asking the hosts")
    disks = [(row.host, disk) for row in rows for disk in row.disks]
    below = ["", *rows_for_people(disks, _DISKS)] if disks else []
    cli.show(rows, lambda: [*rows_for_people(rows, _POOLS), *below])


@command(pool, "luc pool drain fast --host h1 --to bulk")
def drain(
    cli: Cli,
    name: Name,
    hosts: Hosts = None,
    to: Annotated[str, "The pool that takes the disks."] = DEFAULT_POOL,
) -> None:
    """Move a pool's disks and replicas to another pool of the same host. VMs keep running.

    The drain continues after Ctrl-C or a reboot.
    """
    request = converted({"name": name, "hosts": hosts or (), "to": to}, requests.DrainPool)
    cli.show_rows(cli.act(request, f"draining {name}"), _POOLS)


@command(pool, "luc pool undrain fast")
def undrain(cli: Cli, name: Name, hosts: Hosts = None) -> None:
    """End a drain. The pool's disks move back."""
    request = converted({"name": name, "hosts": hosts or ()}, requests.UndrainPool)
    cli.show_rows(cli.act(request, f"undraining {name}"), _POOLS)


@command(pool, "luc pool rm fast", "luc pool rm fast --host h1 --force")
def rm(
    cli: Cli,
    name: Name,
    hosts: Hosts = None,
    force: Annotated[bool, "Give up the data of a failed drive."] = False,
    yes: Yes = False,
) -> None:
    """Remove an empty pool."""
    request = converted({"name": name, "hosts": hosts or (), "force": force}, requests.RemovePool)
    if force and hosts:
        rows = cli.act(requests.Pools(name), "asking the hosts")
        if lost := [it.volume for row in rows if row.host in hosts for it in row.disks if not it.replica]:
            confirm(f"give up the copies of {listed(lost, 20)} in {name}?", yes)
    cli.act(request, f"removing {name}")
    cli.show({"removed": name}, lambda: [f"removed the pool {name}"])
