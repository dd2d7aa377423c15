"""Commands on disks: luc disk ..."""

from __future__ import annotations

import re
from typing import Annotated

import msgspec
import typer

from lucos.api import requests
from lucos.api.client import Client
from lucos.cli.commands.vms.lifecycle import Vm, confirm_known
from lucos.cli.commands.vms.status import show_info
from lucos.cli.invocation import Cli
from lucos.cli.options import (
    AddedTags,
    Format,
    NewTags,
    RemovedTags,
    Tagged,
    Yes,
    confirm,
    gib_of,
    group,
    tags_of,
)
from lucos.cli.output.columns import DISK_COLUMNS, TRASH_COLUMNS
from lucos.cli.output.render import say, show_rows
from lucos.cli.signatures import command
from lucos.common.errors import InputError
from lucos.common.plain import counted
from lucos.model import Outcome
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.data_disk import DISK_NAME_RULE, OF_DISK, DiskName
from lucos.model.vm.volume import seal_of

app = typer.Typer()
trash = typer.Typer()
from_trash = typer.Typer()
disk = group("System disks of VMs, and data disks.", "luc disk ls")
app.add_typer(disk, name="disk")

Name = Annotated[str, typer.Argument(help="The disk.")]
Id = Annotated[str, typer.Argument(metavar="ID", help="As luc trash ls shows it.")]
_ID = re.compile(r"[0-9a-fA-F]{12}")
_SIZE = "Its size, such as 100g or 2t, rounded up to whole GiB. A plain number means GiB."
Size = Annotated[str, typer.Argument(help=_SIZE)]


@command(disk, "luc disk ls", "luc disk ls --format json", name="ls")
def disk_ls(
    cli: Cli, set_aside: Annotated[bool, typer.Option("--set-aside", hidden=True)] = False, tag: Tagged = None
) -> None:
    """List all disks, each with its VM, its host and its current redundancy."""
    rows = cli.call(requests.Disks(volumes=not set_aside, set_aside=set_aside, tags=tags_of(tag)))
    if set_aside:
        cli.show_rows(rows, TRASH_COLUMNS, empty="no disk is in the trash")
    else:
        cli.show_rows(rows, DISK_COLUMNS, empty="no disk; luc disk create makes a data disk")


@command(disk, "luc disk show data", name="show")
def disk_show(cli: Cli, name: Name) -> None:
    """Show the details of a data disk."""
    _check_data_disk(name)
    show_info(cli, "disk", name)


@command(disk, "luc disk scrub shop.db", name="scrub")
def disk_scrub(
    cli: Cli,
    name: Annotated[str, "A data disk, or VE.VM for the system disk of a VM."],
    overwrite_replica: Annotated[bool, "Where the copies differ, give the replica the disk's data."] = False,
    yes: Yes = False,
) -> None:
    """Verify a disk and its replica in the background, and repair damage."""
    if overwrite_replica:
        confirm(
            f"overwrite the replica of {name}? if the disk is the wrong copy, the right data is lost", yes
        )
    request = requests.ScrubDisk(name, overwrite_replica)
    _do(cli, request, f"starting a scrub of {name}", f"queued a scrub of {name}")


@command(trash, "luc trash ls", name="ls")
def trash_ls(cli: Cli, tag: Tagged = None) -> None:
    """List the disks that were deleted or superseded, including the disks of deleted VEs."""
    disk_ls(cli, True, tag)


@command(trash, "luc trash rm 3f9c01d27ab4", name="rm")
def trash_rm(cli: Cli, volume: Id, yes: Yes = False) -> None:
    """Permanently delete one disk in the trash. This cannot be undone."""
    _check_id(volume)
    confirm(f"permanently delete the disk {volume}?", yes)
    (outcome,) = cli.act(requests.Discard(volume), f"deleting {volume}")
    cli.show(outcome, lambda: [f"deleted {outcome.vm}, once {outcome.note}"])


@command(
    from_trash,
    "luc trash restore disk 3f9c01d27ab4",
    "luc trash restore disk 3f9c01d27ab4 --as orders",
    name="disk",
)
def recover(
    cli: Cli,
    volume: Id,
    name: Annotated[
        str, typer.Option("--as", metavar="NAME", help="Make a new data disk of it.", show_default=False)
    ] = "",
    yes: Yes = False,
) -> None:
    """Recover a disk from the trash, under its old name or as a new data disk.

    The disk that it replaces goes to the trash. A VM that is using the replaced disk is restarted.
    """
    _check_id(volume)
    if name:
        _check_name(name)
    if vm := "" if name else _user_of(volume.lower(), cli.client):
        confirm(f"shut {vm} down, and start it with {volume} in place of its present disk?", yes)
    outcome = cli.act(requests.Recover(volume, name or None, bool(vm)), f"recovering {volume}")
    cli.show(outcome, lambda: [f"recovered {outcome.vm}: {outcome.note}"])


@command(trash, "luc trash purge --yes")
def purge(cli: Cli, yes: Yes = False) -> None:
    """Empty the trash: permanently delete all disks in it. This cannot be undone."""
    if not yes:
        rows = cli.call(requests.Disks(set_aside=True))
        show_rows(rows, TRASH_COLUMNS, Format.TABLE, empty="no disk is in the trash")
        confirm(f"permanently delete {counted(len(rows), 'disk')}?", not rows)
    outcomes = cli.act(requests.Discard(""), "deleting")
    cli.show(outcomes, lambda: [f"deleted {counted(len(outcomes), 'disk')}"])


@command(disk, "luc disk create data --size 100", "luc disk create seed --image debian")
def create(
    cli: Cli,
    name: Name,
    size: Annotated[str, typer.Option(help=_SIZE, show_default=False)] = "0",
    image: Annotated[str, "Create the disk from this image."] = "",
    tag: NewTags = None,
) -> None:
    """Create a data disk. It takes space only for the data written to it."""
    _check_name(name)
    size_gib = gib_of(size, "--size", least=0)
    if not size_gib and not image:
        raise InputError("how large?", hint=f"luc disk create {name} --size GIB")
    request = requests.CreateDisk(name, size_gib, image, tags_of(tag))
    _do(cli, request, f"creating {name}", f"made {name}")


@command(disk, "luc disk tag data prod", "luc disk tag data --remove prod", name="tag")
def disk_tag(cli: Cli, name: Name, tags: AddedTags = None, remove: RemovedTags = None) -> None:
    """Add or remove tags of a data disk. luc disk ls --tag selects by them."""
    _check_data_disk(name)
    outcome = cli.act(requests.TagDisk(name, tags_of(tags), tags_of(remove)), f"tagging {name}")
    cli.show(outcome, lambda: [f"{name} {outcome.note}"])


@command(disk, "luc disk resize data 200")
def resize(cli: Cli, name: Name, size: Size) -> None:
    """Enlarge a data disk, also while a VM runs with it."""
    _check_data_disk(name)
    size_gib = gib_of(size, "SIZE")
    _do(cli, requests.ResizeDisk(name, size_gib), f"resizing {name}", f"{name} has {size_gib} GiB")


@command(disk, "luc disk attach data shop.db")
def attach(
    cli: Cli,
    name: Name,
    vm: Vm,
    from_store: Annotated[
        bool, "Use the disk in the store; a lost host's newer copy goes to the trash."
    ] = False,
) -> None:
    """Attach a data disk to a running or stopped VM.

    Its guest finds it at /dev/disk/by-id/virtio-NAME.
    """
    _check_data_disk(name)
    _do(cli, requests.AttachDisk(name, vm, from_store), f"attaching {name}", f"attached {name}")


@command(disk, "luc disk detach data")
def detach(cli: Cli, name: Name) -> None:
    """Detach a data disk from its VM. Unmount it in the guest first."""
    _check_data_disk(name)
    _do(cli, requests.DetachDisk(name), f"detaching {name}", f"detached {name}")


@command(disk, "luc disk snapshot data", 'luc disk snapshot data --note "before the upgrade"')
def snapshot(
    cli: Cli,
    name: Name,
    note: Annotated[str, "A few words, for luc image log."] = "",
    store: Annotated[bool, "Upload it to the image store."] = False,
) -> None:
    """Take a snapshot of a data disk, for luc disk restore. luc image log NAME+disk lists snapshots."""
    _check_data_disk(name)
    _do(cli, requests.SnapshotDisk(name, note, store), f"saving {name}", "saved")


@command(disk, "luc disk restore data@3", name="restore")
def revert(
    cli: Cli,
    saved: Annotated[
        str, typer.Argument(metavar="NAME@NUMBER", help="The snapshot, as luc disk snapshot printed it.")
    ],
    force: Annotated[bool, "Restore it even if a scrub has found it damaged."] = False,
    yes: Yes = False,
) -> None:
    """Revert a detached data disk to a snapshot."""
    name, _, number = saved.partition("@")
    _check_data_disk(name)
    if not (number.isdecimal() or seal_of(saved)):
        hint = f"luc disk restore {name}@NUMBER; luc image log {name}{OF_DISK} lists the numbers"
        raise InputError(f"{saved} names no snapshot", hint=hint)
    question = f"take the disk {name} back to snapshot {number}? what was written since stays a snapshot"
    confirm_known(cli, name + OF_DISK, question, yes)
    request = requests.RevertDisk(name, number if seal_of(saved) else int(number), force)
    _do(cli, request, f"reverting {name}", f"{name} is as it was in {saved}")


@command(disk, "luc disk rm data --yes")
def rm(cli: Cli, name: Name, yes: Yes = False) -> None:
    """Delete a detached data disk with its snapshots. The disk stays in the trash for a day.

    Given the id of a disk in the trash, delete that disk permanently.
    """
    _check_data_disk(name)
    if _ID.fullmatch(name) and all(row.name != name for row in cli.call(requests.Disks())):
        trash_rm(cli, name, yes)
        return
    confirm_known(cli, name + OF_DISK, f"delete the disk {name}? its data goes to the trash", yes)
    _do(cli, requests.DeleteDisk(name), f"deleting {name}", f"deleted {name}")
    if cli.for_people:
        say("any data on the disk stays in the trash for a day, unless space runs low: luc trash ls")


def _user_of(trashed: str, client: Client) -> str:
    """The VM that runs with the disk that the volume `trashed` would replace; "" if none."""
    was = {(row.kind, row.name) for row in client.call(requests.Disks(set_aside=True)) if row.id == trashed}
    rows = (row for row in client.call(requests.Disks(volumes=True)) if (row.kind, row.name) in was)
    return next((row.vm for row in rows if row.state == VolumeState.OPEN), "")


def _check_id(volume: str) -> None:
    if not _ID.fullmatch(volume):
        raise InputError(f"{volume!r} is not the id of a disk", hint="luc trash ls shows the ids")


def _check_data_disk(name: str) -> None:
    """Refuse the names that no data disk has. `luc disk ls` lists a system disk as VE.VM."""
    if re.fullmatch(r"[\w-]+\.[\w-]+", name):
        raise InputError(
            f"{name} is not a data disk: such a name means the system disk of a VM",
            hint=f"luc info {name} shows the VM; luc set {name} --disk SIZE enlarges the disk; "
            "luc checkpoint saves and restores it",
        )
    _check_name(name)


def _check_name(name: str) -> None:
    try:
        msgspec.convert(name, DiskName)
    except msgspec.ValidationError:
        raise InputError(f"a disk cannot be called {name!r}", hint=f"use {DISK_NAME_RULE}") from None


def _do(cli: Cli, request: requests.Request[Outcome], doing: str, done: str) -> None:
    outcome = cli.act(request, doing)
    text = " ".join(filter(None, (done, outcome.image)))
    cli.show(outcome, lambda: [f"{text}: {outcome.note}" if outcome.note else text])
