"""Commands on where backups go, and when: luc backup target ..., luc backup schedule ..."""

from __future__ import annotations

import re
import time
from typing import Annotated, Any

import msgspec
import typer

from lucos.api import requests
from lucos.api.backups import OF_CLUSTER, ScheduleRow
from lucos.api.client import Client
from lucos.cli.backup_access import KeyFile, credentials_for, full_address, key_from
from lucos.cli.commands.vms.lifecycle import act
from lucos.cli.options import Format, Output, Socket, Yes, confirm, examples, group, tags_of
from lucos.cli.output.columns import moment
from lucos.cli.output.render import Column, say, show_rows
from lucos.common.errors import InputError, UnknownObject
from lucos.common.plain import one_line
from lucos.model.ve.backup import OVERLAP, At, Every, Schedule, TargetName

target = group("Targets: the folders and buckets to which backups go.", "luc backup target ls")
schedule = group("Backup schedules, from VE files and by tag.", "luc backup schedule ls")

Name = Annotated[str, typer.Argument(help="The target's name.")]
Tag = Annotated[str, typer.Argument(help="The tag of the VEs.")]


def _keep(text: str) -> Any:
    return typer.Option(min=0, max=10_000, metavar="N", help=text, show_default=False)


KeepLast = Annotated[int, _keep("Keep the last N backups.")]
KeepHourly = Annotated[int, _keep("Keep the last N hourly backups.")]
KeepDaily = Annotated[int, _keep("Keep the last N daily backups.")]
KeepWeekly = Annotated[int, _keep("Keep the last N weekly backups.")]
KeepMonthly = Annotated[int, _keep("Keep the last N monthly backups.")]
KeepYearly = Annotated[int, _keep("Keep the last N yearly backups.")]

_TARGETS = (
    Column("TARGET", lambda r: r.name, keep=True),
    Column("ADDRESS", lambda r: r.address),
    Column("RUNNER", lambda r: r.runner or "none", lambda r: "" if r.runner else "red"),
    Column("SCRUB", lambda r: f"{r.scrub_days} d" if r.scrub_days else "off"),
    Column("NOTE", lambda r: "append-only" if r.append_only else ""),
)


def name_of(name: str) -> str:
    return "(the cluster)" if name == OF_CLUSTER else name


def _next(row: ScheduleRow) -> str:
    return "" if not row.ve else moment(row.due_s) if row.due_s > time.time() else "now"


_SCHEDULES = (
    Column("VE", lambda r: name_of(r.ve) or "-", keep=True),
    Column("TAG", lambda r: r.tag),
    Column("TARGET", lambda r: r.target or "all"),
    Column("WHEN", lambda r: r.schedule.when),
    Column("KEEPS", lambda r: r.schedule.keeps),
    Column("LAST", lambda r: moment(r.last_s) if r.last_s else "-", keep=True),
    Column("NEXT", _next),
    Column(
        "NOTE", lambda r: r.trouble if r.ve else "no VE has this tag", lambda r: "red" if r.trouble else ""
    ),
)


def _checked(value: str, kind: Any, what: str) -> str:
    try:
        msgspec.convert(value, kind)
    except msgspec.ValidationError:
        raise InputError(
            f"{what} cannot be {value!r}", hint=f"write {kind.__metadata__[0].description}"
        ) from None
    return value


@target.command(
    "add",
    epilog=examples(
        "luc backup target add nas /mnt/nas/luc", "luc backup target add far s3://bucket/luc --key"
    ),
)
def target_add(
    name: Annotated[str, typer.Argument(help="A name for the target.")],
    address: Annotated[str, typer.Argument(help="A folder, or s3://BUCKET/PREFIX?endpoint=URL&region=NAME.")],
    key: Annotated[bool, typer.Option("--key", help="Prompt for the key of an existing target.")] = False,
    key_file: KeyFile = None,
    append_only: Annotated[
        bool, typer.Option("--append-only", help="The credentials cannot delete: do not prune each day.")
    ] = False,
    scrub_days: Annotated[
        int | None,
        typer.Option(
            min=0, max=3650, help="Length of a scrub cycle in days; 0 disables it.", show_default="30"
        ),
    ] = None,
    socket: Socket = "",
) -> None:
    """Add a place for backups, and print its key.

    For S3 it takes AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Repeat the command to change these.
    AWS_REGION and AWS_ENDPOINT_URL become part of a new address.
    """
    name, credentials = _checked(name.lower(), TargetName, "the name"), credentials_for(address)
    given = key_from(key_file) if key or key_file else ""
    request = requests.AddTarget(
        name, _target_address(name, address, socket), given, credentials, append_only, scrub_days
    )
    new_key = act(request, f"adding {name}", False, socket)
    say(one_line(f"{name} is a target at {request.address}"))
    if new_key:
        say("This is its key. Keep it away from these hosts: without it, nobody can read the backups.")
        print(new_key)


def _target_address(name: str, typed: str, socket: str) -> str:
    """A repeated command means the same target, whichever AWS variables are set now."""
    if typed.startswith("s3:"):
        for known in Client(socket).call(requests.Targets()):
            if known.name == name and re.match(rf"{re.escape(typed.rstrip('/'))}($|[?&])", known.address):
                return known.address
    return full_address(typed)


@target.command("ls", epilog=examples("luc backup target ls"))
def target_ls(output: Output = Format.TABLE, socket: Socket = "") -> None:
    """List the targets, each with the host that makes its scheduled backups."""
    empty = "no target; luc backup target add makes one"
    show_rows(Client(socket).call(requests.Targets()), _TARGETS, output, empty=empty)


@target.command("key", epilog=examples("luc backup target key nas"))
def target_key(name: Name, socket: Socket = "") -> None:
    """Print the key of a target again."""
    print(Client(socket).call(requests.ShowTargetKey(name)).key)


@target.command("rm", epilog=examples("luc backup target rm nas"))
def target_rm(name: Name, yes: Yes = False, socket: Socket = "") -> None:
    """Remove a target and its key from the cluster. The backups in the target are not deleted."""
    confirm(one_line(f"forget {name} and its key? only a copy of the key opens its backups then"), yes)
    Client(socket).call(requests.RemoveTarget(name))
    say(one_line(f"{name} is no target any more"))


@schedule.command(
    "add",
    epilog=examples(
        "luc backup schedule add prod --every 6h --keep-hourly 8 --keep-daily 7",
        'luc backup schedule add archive --at "Sun 02:30 Europe/Paris" --keep-weekly 8',
    ),
)
def schedule_add(
    tag: Tag,
    to: Annotated[str, typer.Option("--target", help="The backup target.", show_default="every target")] = "",
    every: Annotated[str, typer.Option(help="The interval, such as 30min, 6h, daily or weekly.")] = "1 day",
    at: Annotated[
        str,
        typer.Option(help='The start, such as "02:30 UTC" or "Sun 02:30 Europe/Paris".', show_default=False),
    ] = "",
    keep_last: KeepLast = 0,
    keep_hourly: KeepHourly = 0,
    keep_daily: KeepDaily = 0,
    keep_weekly: KeepWeekly = 0,
    keep_monthly: KeepMonthly = 0,
    keep_yearly: KeepYearly = 0,
    socket: Socket = "",
) -> None:
    """Back up all VEs that have a tag, now and in future. Without a --keep option, all backups stay.

    Keep rules overlap: one backup can count as the last, the daily and the weekly one.
    """
    asked = Schedule(
        *(keep_last, keep_daily, keep_weekly, keep_monthly, keep_yearly),
        keep_hourly=keep_hourly,
        target=_checked(to.lower(), TargetName, "--target") if to else None,
        every=_checked(every, Every, "--every"),
        at=_checked(at, At, "--at") if at else None,
    )
    asked.check()
    Client(socket).call(requests.AddSchedule(tags_of([tag])[0], asked))
    say(f"VEs with the tag {tag} get a backup {asked}")
    if len(asked.counts) > 1:
        say(OVERLAP)
    try:
        Client(socket).call(requests.Ves(tags_of([tag])))
    except UnknownObject:
        say(f"warning: no VE has the tag {tag}, so this schedule backs up nothing yet: luc ve tag VE {tag}")


@schedule.command("ls", epilog=examples("luc backup schedule ls"))
def schedule_ls(output: Output = Format.TABLE, socket: Socket = "") -> None:
    """List the schedules, with the last backup and the next."""
    empty = "no schedule; luc backup target add comes first"
    show_rows(Client(socket).call(requests.Schedules()), _SCHEDULES, output, empty=empty)


@schedule.command("rm", epilog=examples("luc backup schedule rm prod"))
def schedule_rm(
    tag: Tag,
    to: Annotated[
        str, typer.Option("--target", help="Only the schedule for this target.", show_default=False)
    ] = "",
    socket: Socket = "",
) -> None:
    """Remove the schedules of a tag. The backups stay."""
    Client(socket).call(requests.RemoveSchedule(tags_of([tag])[0], to.lower()))
    say(f"removed the schedule of the tag {tag}")
