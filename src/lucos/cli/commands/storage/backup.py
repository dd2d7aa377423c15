"""Commands on backups: luc backup ... With the address of a target, some of them need no agent."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from lucos.api import requests
from lucos.api.backups import OF_CLUSTER, BackupRow
from lucos.api.client import Client
from lucos.cli.backup_access import KeyFile, access_to, is_address
from lucos.cli.commands.storage import backup_settings as settings
from lucos.cli.commands.storage.salvage import Salvage, fail_if_unreadable
from lucos.cli.commands.vms.lifecycle import Selection
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import Tagged, Watch, Yes, confirm, group, tags_of
from lucos.cli.output.columns import OUTCOME_COLUMNS, moment, seconds, size
from lucos.cli.output.render import Column, byte_bar, rows_for_people, say
from lucos.cli.signatures import command
from lucos.common.errors import InputError, OperationFailed
from lucos.common.plain import counted, listed, one_line
from lucos.model.ve.backup import Keep
from lucos.model.vm.data_disk import OF_DISK

if TYPE_CHECKING:
    from lucos.backups.files import Chunks
    from lucos.storage.repository import Repository

app = typer.Typer()
backup = group("Backups of VEs and of the cluster, in a folder or on S3.", "luc backup create shop")
app.add_typer(backup, name="backup")

Ve = Annotated[str, typer.Argument(help="The VE.", show_default=False)]
Named = Annotated[
    str,
    typer.Option(
        "--target", help="The target's name, or NAME@SITE for a site's backups.", show_default="the only one"
    ),
]
Target = Annotated[
    str,
    typer.Option(
        "--target", help="The target's name, NAME@SITE, or its address.", show_default="the only one"
    ),
]
Id = Annotated[str, typer.Option("--backup", metavar="ID", help="This backup, from luc backup ls.")]
Disk = Annotated[str, typer.Argument(help="A VM, such as shop.db, or a data disk.")]


def _note(row: BackupRow) -> str:
    notes = (
        "damaged" if row.damaged else "",
        f"site {row.site}" if row.site else "",
        f"of the cluster {row.luc}" if row.foreign and not row.site else "",
        f"host {row.host}" if row.foreign and row.host else "",
        f"of an earlier {row.name}" if row.earlier else "",
        row.note,
    )
    return ", ".join(filter(None, notes))


_COLUMNS = (
    Column("ID", lambda r: r.id, keep=True),
    Column("VE", lambda r: settings.name_of(r.name), keep=True),
    Column("TIME", lambda r: moment(r.time_s) if r.name else "unknown", keep=True),
    Column("DATA", lambda r: size(r.data_bytes), right=True),
    Column("SENT", lambda r: size(r.sent_bytes), right=True),
    Column("NOTE", _note, lambda r: "red" if r.damaged else ""),
)
_RETAINED = Column("STAYS", lambda r: ", ".join(r.kept) or "no", lambda r: "" if r.kept else "red", keep=True)
_FILES = (
    Column("NAME", lambda r: r.name, keep=True),
    Column("KIND", lambda r: r.kind),
    Column("BYTES", lambda r: str(r.size_bytes) if r.kind == "file" else "", right=True),
    Column("CHANGED", lambda r: moment(r.modified_s) if 0 < r.modified_s < 2**36 else ""),
)
_MADE = (
    Column("VE", lambda r: settings.name_of(r.vm), keep=True),
    Column("BACKUP", lambda r: r.image or "failed", lambda r: "" if r.ok else "red", keep=True),
    Column("TOOK", lambda r: seconds(r.duration_s) if r.ok else ""),
    Column("NOTE", lambda r: r.error or r.note),
)


@contextmanager
def _opened(cli: PlainCli, target: str, key_file: Path | None) -> Iterator[Repository]:
    from lucos.backups.rows import target_of
    from lucos.storage.repository import Repository

    given = is_address(target)
    if Client.default_site:
        raise InputError("a target's address is opened on this machine", hint="give the target's name")
    access = access_to(target, key_file) if given else cli.call(requests.ShowTargetKey(target))
    with Repository.open(target_of(access)) as repository:
        yield repository


def _agent_reads(cli: PlainCli, target: str) -> bool:
    """An owner does not get a target's key, and another site's target may be out of reach."""
    if is_address(target):
        return False
    return bool(Client.default_site) or "govern" not in cli.call(requests.WhoAmI()).permissions


def _rows(repository: Repository, ve: str = "") -> list[BackupRow]:
    from lucos.backups.rows import rows_of
    from lucos.environments.backups.retention import of_name

    return of_name(rows_of(repository), ve)


def _chosen(rows: Sequence[BackupRow], ve: str, backup_id: str) -> BackupRow:
    from lucos.environments.backups.retention import choose

    return choose(rows, ve, backup_id)


def _with_disk(
    cli: PlainCli,
    repository: Repository | None,
    target: str,
    disk: str,
    backup_id: str,
    *,
    salvage: bool = False,
) -> tuple[BackupRow, str]:
    """The backup `backup_id`, or else the newest that has the disk, and the disk's full name."""
    from lucos.environments.backups.retention import check_one_origin, choose, describe, doubts

    # Only the cluster knows the new names of renamed VEs.
    request = requests.Backups(target=target)
    rows = _rows(repository) if repository and is_address(target) else cli.act(request, "listing backups")
    rows = [_chosen(rows, "", backup_id)] if backup_id else rows
    known = sorted({name for row in rows for name in row.disks})
    of_ve = [each for each in known if each.startswith(f"{disk}.")]
    only_vm = of_ve[0] if len(of_ve) == 1 else ""
    if not (name := next((each for each in (disk, disk + OF_DISK) if each in known), only_vm)):
        names = [each.removesuffix(OF_DISK) for each in known]
        hint = f"there are: {listed(names, 20)}" if known else "luc backup ls lists the backups"
        raise InputError(f"{'that backup has no' if backup_id else 'no backup has a'} disk {disk}", hint=hint)
    having = [row for row in rows if name in row.disks]
    check_one_origin(having, disk)
    row = rows[0] if backup_id else choose(having, having[-1].name, salvage=salvage)
    for doubt in () if backup_id else doubts(rows, row):
        say(one_line(f"warning: {doubt}"))
    say(one_line(f"reading the backup {describe(row)}"))
    return row, name


@contextmanager
def _chunks(cli: PlainCli, disk: str, backup_id: str, target: str, key_file: Path | None) -> Iterator[Chunks]:
    """libguestfs always runs on the user's machine."""
    from lucos.backups.files import chunks_of
    from lucos.cli.commands.storage.backup_chunks import remote_chunks

    with nullcontext() if _agent_reads(cli, target) else _opened(cli, target, key_file) as repository:
        row, name = _with_disk(cli, repository, target, disk, backup_id)
        say(one_line(f"opening {disk} as it was at {moment(row.time_s)}, from the backup {row.id}"))
        if repository:
            yield chunks_of(repository.pages, repository.backup(row.id).disks[row.stored_as(name)])
        else:
            with remote_chunks(cli.client, requests.ReadBackup(row.id, name, target)) as chunks:
                yield chunks


def _name(target: str) -> str:
    if is_address(target):
        raise InputError("this command takes a target's name, not its address", hint="luc backup target add")
    return target


@command(
    backup, "luc backup create shop", 'luc backup create --tag prod --note "last of 2026"', name="create"
)
def run(
    cli: Cli,
    ve: Ve = "",
    tag: Tagged = None,
    luc: Annotated[
        bool, typer.Option("--cluster", help="Back up the cluster's configuration, not a VE.")
    ] = False,
    note: Annotated[str, "A note. Backups with a note are never pruned."] = "",
    target: Named = "",
    watch: Watch = False,
) -> None:
    """Make a point-in-time backup of a VE. Backups are incremental and deduplicated."""
    if luc and (ve or tag):
        raise InputError("--cluster backs up no VE", hint="give one of them")
    what = "the cluster" if luc else Selection(ve, tag)
    request = requests.RunBackup(OF_CLUSTER if luc else ve, _name(target), note, tags_of(tag))
    outcomes = cli.act(request, f"backing up {what}", watch)
    cli.show_rows(outcomes, _MADE)
    if failed := [each.vm for each in outcomes if not each.ok]:
        raise OperationFailed(f"no backup was made of {listed(failed)}")


@command(backup, "luc backup ls shop", "luc backup ls --target /mnt/nas/luc")
def ls(cli: Cli, ve: Ve = "", target: Target = "", key_file: KeyFile = None) -> None:
    """List the backups that a target has, the newest last."""
    if is_address(target):
        with _opened(cli, target, key_file) as repository:
            rows = _rows(repository, ve)
    else:
        rows = cli.act(requests.Backups(ve, target), "asking the target")
    cli.show_rows(rows, _COLUMNS, empty="no backup; luc backup create VE makes one")


@command(backup, "luc backup restore shop", "luc backup restore shop --as shop-test")
def restore(
    cli: Cli,
    ve: Ve = "",
    backup_id: Id = "",
    name: Annotated[
        str, typer.Option("--as", metavar="NAME", help="Make a copy, without ports, LANs and tags.")
    ] = "",
    no_network: Annotated[bool, "Isolate the VE: its VMs reach only each other."] = False,
    no_rules: Annotated[bool, "Omit placement rules and pools."] = False,
    force: Annotated[bool, "Restore even if a pool or the image store may lack free space."] = False,
    target: Named = "",
    watch: Watch = False,
) -> None:
    """Restore a backup as a new VE; by default the newest backup. Nothing is overwritten."""
    request = requests.RestoreBackup(ve, _name(target), backup_id, name, not no_network, not no_rules, force)
    cli.report(cli.act(request, f"restoring {request.subject}", watch))


@command(backup, "luc backup export shop.db db.qcow2 --target /mnt/nas/luc")
def export(
    cli: PlainCli,
    disk: Disk,
    file: Annotated[Path, "The new file. Its extension sets the format, as in db.qcow2."],
    backup_id: Id = "",
    format: Annotated[str, typer.Option(help="Such as raw or qcow2.", show_default="by the extension")] = "",
    force: Annotated[bool, "Replace the file, or write to a device."] = False,
    salvage: Salvage = False,
    target: Target = "",
    key_file: KeyFile = None,
) -> None:
    """Export a disk from a backup to a file; by default from the newest backup that has the disk."""
    from lucos.cli.commands.storage.backup_chunks import RemoteDisk
    from lucos.images.formats.writer import export_disk

    with nullcontext() if _agent_reads(cli, target) else _opened(cli, target, key_file) as repository:
        row, name = _with_disk(cli, repository, target, disk, backup_id, salvage=salvage)
        with byte_bar(disk) as progress:
            if repository:
                stored = repository.backup(row.id), row.stored_as(name)
                unreadable = repository.export(
                    *stored, file, progress, format=format, force=force, salvage=salvage
                )
            else:
                request = requests.ReadBackup(row.id, name, target)
                with closing(RemoteDisk(cli.client, request, salvage=salvage)) as remote:
                    export_disk(remote, file, format, force=force, cached=False, progress=progress)
                unreadable = remote.unreadable
    say(one_line(f"wrote {file}: {disk} as it was at {moment(row.time_s)}, from the backup {row.id}"))
    fail_if_unreadable(file, unreadable)


@command(backup, "luc backup files shop.db /etc", "luc backup files shop.db /etc/hosts --to hosts")
def files(
    cli: Cli,
    disk: Disk,
    path: Annotated[str, typer.Argument(help="The path of a file or folder in the guest.")] = "/",
    to: Annotated[Path | None, "Copy it to this new file or folder."] = None,
    volume: Annotated[
        str, typer.Option(metavar="NAME", help="Only this file system, such as sda2 or vg/home.")
    ] = "",
    backup_id: Id = "",
    target: Target = "",
    key_file: KeyFile = None,
) -> None:
    """List or copy single files of a disk, from the newest backup that has it unless you name one.

    libguestfs reads them in a small VM, so this host's kernel mounts nothing.
    """
    from lucos.backups.files import check_new, open_files
    from lucos.hypervisors.common.kvm_probe import kvm_works

    if to:
        check_new(to)
    with (
        _chunks(cli, disk, backup_id, target, key_file) as chunks,
        open_files(chunks, volume, kvm=kvm_works()) as found,
    ):
        if others := [str(each) for each in found.volumes if each.name not in found.mounted.values()]:
            say(one_line(f"not shown: {listed(others, 20)}; --volume names one"))
        if to:
            found.copy(path, to)
            say(one_line(f"wrote {to}"))
        else:
            cli.show_rows(found.entries(path), _FILES, empty="an empty folder")


@command(backup, "luc backup verify", "luc backup verify shop --boot")
def verify(
    cli: Cli,
    ve: Ve = "",
    backup_id: Id = "",
    boot: Annotated[bool, "Verify the newest backup, and boot it in an isolated network."] = False,
    timeout_s: Annotated[
        float, typer.Option("--boot-timeout", min=1, help="Boot timeout in seconds, for --boot.")
    ] = 300.0,
    target: Target = "",
    key_file: KeyFile = None,
    watch: Watch = False,
) -> None:
    """Read backups back, check every byte, and repair damage: all, those of a VE, or one."""
    if is_address(target) and not boot:
        from lucos.backups.rows import verification_of

        with _opened(cli, target, key_file) as repository, byte_bar("backups") as progress:
            rows = _rows(repository, ve) if ve or backup_id else []
            rows = [_chosen(rows, ve, backup_id)] if backup_id else rows
            found = verification_of(repository.verify([row.id for row in rows], progress))
    else:
        found = cli.act(
            requests.VerifyBackups(ve, _name(target), backup_id, boot, timeout_s), "verifying", watch
        )
    damaged = len(found.damaged) or "none"
    lines = [
        f"read {counted(found.backups, 'backup')}, {size(found.size_bytes)}: {damaged} damaged",
        *([f"repaired {counted(found.repaired, 'damaged chunk')}"] if found.repaired else ()),
        *(one_line(f"{each}: {why}") for each, why in found.damaged.items()),
        *(rows_for_people(found.booted, OUTCOME_COLUMNS) if found.booted else ()),
    ]
    cli.show(found, lambda: lines)
    if found.damaged:
        raise OperationFailed(
            f"damaged: {listed(found.damaged)}", hint="luc backup create makes an intact backup"
        )
    if silent := [each.vm for each in found.booted if not each.ok]:
        hint = "guests need qemu-guest-agent; to look at one: luc backup restore --as NAME --no-network"
        raise OperationFailed(f"{listed(silent)} did not come up", hint=hint)


@command(backup, "luc backup prune --dry-run", "luc backup prune shop --keep-daily 7")
def prune(
    cli: Cli,
    ve: Ve = "",
    keep_last: settings.KeepLast = 0,
    keep_hourly: settings.KeepHourly = 0,
    keep_daily: settings.KeepDaily = 0,
    keep_weekly: settings.KeepWeekly = 0,
    keep_monthly: settings.KeepMonthly = 0,
    keep_yearly: settings.KeepYearly = 0,
    dry_run: Annotated[bool, "Only show which backups would stay."] = False,
    abandon: Annotated[
        list[str] | None, typer.Option(metavar="ID", help="Abandon this session of a permanently lost host.")
    ] = None,
    target: Target = "",
    key_file: KeyFile = None,
    yes: Yes = False,
) -> None:
    """Delete backups beyond the retention, and free their space. Without --keep-*, the schedules decide.

    Keep rules overlap: one backup can count as the last, the daily and the weekly one.
    """
    keep = Keep(keep_last, keep_daily, keep_weekly, keep_monthly, keep_yearly, keep_hourly=keep_hourly)

    def going(plan: list[BackupRow]) -> tuple[str, ...] | None:
        if dry_run or cli.for_people:
            cli.show_rows(plan, (*_COLUMNS[:-1], _RETAINED, _COLUMNS[-1]), empty="no backup")
        ids = tuple(row.id for row in plan if not row.kept)
        if ids and not dry_run:
            confirm(f"permanently delete {counted(len(ids), 'backup')}?", yes)
        return None if dry_run else ids

    if is_address(target):
        from lucos.environments.backups.retention import plan_prune

        with _opened(cli, target, key_file) as repository:
            if (ids := going(plan_prune(_rows(repository, ve), lambda _: [keep]))) is not None:
                _delete(cli, repository, requests.PruneBackups(target, ids, tuple(abandon or ())))
        return
    plan = cli.act(requests.PlanPrune(ve, target, keep if keep.counts else None), "asking the target")
    if (ids := going(plan)) is not None:
        _delete(cli, None, requests.PruneBackups(target, ids, tuple(abandon or ())))


@command(backup, "luc backup rm 3f9c01d27ab4")
def rm(
    cli: Cli,
    ids: Annotated[list[str], "The backups, from luc backup ls."],
    target: Target = "",
    key_file: KeyFile = None,
    yes: Yes = False,
) -> None:
    """Permanently delete backups, and free their space."""

    def request(rows: list[BackupRow]) -> requests.PruneBackups:
        going = [_chosen(rows, "", each) for each in ids]
        what = listed(
            f"{settings.name_of(row.name)} of {moment(row.time_s)}" if row.name else row.id for row in going
        )
        confirm(one_line(f"permanently delete: {what}?"), yes)
        return requests.PruneBackups(target, tuple({row.id: None for row in going}))

    if is_address(target):
        with _opened(cli, target, key_file) as repository:
            _delete(cli, repository, request(_rows(repository)))
    else:
        rows = cli.act(requests.Backups("", target), "asking the target")
        _delete(cli, None, request(rows))


def _delete(cli: Cli, repository: Repository | None, request: requests.PruneBackups) -> None:
    if repository is None:
        pruned = cli.act(request, "pruning")
    else:
        from lucos.backups.rows import pruned_of

        repository.remove(request.remove)
        with byte_bar("backups") as progress:
            pruned = pruned_of(request.remove, repository.prune(request.abandon, progress))
    waits = [
        one_line(f"some space stays in use for {what}; if that host is permanently lost: --abandon {session}")
        for session, what in pruned.waiting_for.items()
    ]
    waits += [
        one_line(
            f"some space stays in use for {what}; only if its whole cluster is gone: --abandon {session}"
        )
        for session, what in pruned.restores.items()
    ]
    done = f"deleted {counted(len(pruned.removed), 'backup')}, and freed {size(pruned.freed_bytes)}"
    cli.show(pruned, lambda: [done, *waits])


backup.add_typer(settings.target, name="target")
backup.add_typer(settings.schedule, name="schedule")
