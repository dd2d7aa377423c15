"""Commands on data disks: luc disk ..."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
import typer

from lucos.agent import requests
from lucos.agent.client import Client
from lucos.cli.control import ACTION_TIMEOUT_S, Vm, confirm_known
from lucos.cli.options import Format, Output, Socket, Yes, examples, group, mib_of
from lucos.cli.render import show, show_rows, working
from lucos.cli.rows import DISK_COLUMNS
from lucos.errors import InputError
from lucos.model.datadisk import DISK_NAME_RULE, OF_DISK, DiskName

app = typer.Typer()
disk = group("Data disks, which outlive VMs.", "luc disk ls")
app.add_typer(disk, name="disk")

Name = Annotated[str, typer.Argument(help="The disk.")]
_SIZE = "Its size, such as 100g or 2t, rounded up to whole GiB. A plain number means GiB."
Size = Annotated[str, typer.Argument(help=_SIZE)]


@disk.command("ls", epilog=examples("luc disk ls", "luc disk ls -o json"))
def disk_ls(output: Output = Format.TABLE, socket: Socket = "") -> None:
    """List data disks, and which VM has each."""
    empty = "no data disk; luc disk create makes one"
    show_rows(Client(socket).call(requests.Disks()), DISK_COLUMNS, output, empty=empty)


@disk.command(epilog=examples("luc disk create data --size 100", "luc disk create seed --image debian"))
def create(
    name: Name,
    size: Annotated[str, typer.Option(help=_SIZE, show_default=False)] = "0",
    image: Annotated[str, typer.Option(help="Create the disk from this image.", show_default=False)] = "",
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Create a data disk. It takes space only for the data written to it."""
    try:
        msgspec.convert(name, DiskName)
    except msgspec.ValidationError:
        raise InputError(f"a disk cannot be called {name!r}", hint=f"use {DISK_NAME_RULE}") from None
    size_gib = _gib(size, "--size", least=0)
    if not size_gib and not image:
        raise InputError("how large?", hint=f"luc disk create {name} --size 100")
    _do("create", name, output, socket, f"made {name}", size_gib=size_gib, image=image)


@disk.command(epilog=examples("luc disk resize data 200"))
def resize(name: Name, size: Size, output: Output = Format.TABLE, socket: Socket = "") -> None:
    """Enlarge a data disk, also while a VM runs with it."""
    size_gib = _gib(size, "SIZE", least=1)
    _do("resize", name, output, socket, f"{name} has {size_gib} GiB", size_gib=size_gib)


@disk.command(epilog=examples("luc disk attach data shop.db"))
def attach(
    name: Name,
    vm: Vm,
    from_store: Annotated[
        bool,
        typer.Option("--from-store", help="Use the disk in the store; a lost host's newer data is lost."),
    ] = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Attach a data disk to a running or stopped VM.

    Its guest finds it at /dev/disk/by-id/virtio-NAME.
    """
    _do("attach", name, output, socket, f"attached {name}", vm=vm, from_store=from_store)


@disk.command(epilog=examples("luc disk detach data"))
def detach(name: Name, output: Output = Format.TABLE, socket: Socket = "") -> None:
    """Detach a data disk from its VM. Unmount it in the guest first."""
    _do("detach", name, output, socket, f"detached {name}")


@disk.command(epilog=examples("luc disk snapshot data", 'luc disk snapshot data --note "before the upgrade"'))
def snapshot(
    name: Name,
    note: Annotated[str, typer.Option(help="A few words, for luc image log.")] = "",
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Take a snapshot of a data disk, for luc disk revert. luc image log NAME+disk lists snapshots."""
    _do("snapshot", name, output, socket, "saved", note=note)


@disk.command(epilog=examples("luc disk revert data@3"))
def revert(
    saved: Annotated[
        str, typer.Argument(metavar="NAME@NUMBER", help="The snapshot, as luc disk snapshot printed it.")
    ],
    yes: Yes = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Revert a detached data disk to a snapshot."""
    name, _, number = saved.partition("@")
    if not number.isdecimal():
        raise InputError(f"{saved} names no snapshot", hint=f"luc disk revert {name or 'data'}@3")
    question = f"take the disk {name} back to snapshot {number}? what was written since stays a snapshot"
    confirm_known(name + OF_DISK, socket, question, yes)
    _do("revert", name, output, socket, f"{name} is as it was in {saved}", version=int(number))


@disk.command(epilog=examples("luc disk rm data --yes"))
def rm(name: Name, yes: Yes = False, output: Output = Format.TABLE, socket: Socket = "") -> None:
    """Delete a detached data disk with its snapshots."""
    confirm_known(name + OF_DISK, socket, f"delete the disk {name} with all that was written to it?", yes)
    _do("rm", name, output, socket, f"deleted {name}")


def _gib(size: str, option: str, least: int) -> int:
    size_gib = -(-mib_of(f"{size}g" if size.isdecimal() else size, option) // 1024)
    if not least <= size_gib <= 16384:
        raise InputError(f"{option}: a disk has 1 to 16384 GiB, not {size_gib}")
    return size_gib


def _do(verb: str, name: str, output: Format, socket: str, done: str, **what: Any) -> None:
    with working(f"{verb} {name}"):
        request = requests.Disk(verb, name, **what)
        outcome = Client(socket).call(request, answer_timeout_s=ACTION_TIMEOUT_S)
    said = " ".join(filter(None, (done, outcome.image)))
    show(outcome, output, lambda: [f"{said}: {outcome.note}" if outcome.note else said])
