"""Commands on where backups go, and when: luc backup target ..., luc backup schedule ..."""

from __future__ import annotations

import re
import time
from typing import Annotated, Any

import msgspec
import typer

from lucos.api import requests
from lucos.api.backups import OF_CLUSTER, ScheduleRow, TargetRow
from lucos.cli.backup_access import KeyFile, credentials_for, full_address, key_from
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import Yes, confirm, group, tags_of
from lucos.cli.output.columns import moment
from lucos.cli.output.render import Column, say
from lucos.cli.signatures import command
from lucos.common.errors import InputError, UnknownObject
from lucos.common.plain import listed, one_line
from lucos.model.ve.backup import OVERLAP, At, Every, Keep, Schedule, TargetName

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


def _target_note(row: TargetRow) -> str:
    notes = (
        "append-only" if row.append_only else "",
        f"for {row.for_sites}" if row.for_sites else "",
        f"{row.site_limit_gib} GiB for each site" if row.site_limit_gib else "",
        f"by default {row.schedule.when}, keeps {row.schedule.keeps}" if row.schedule else "",
    )
    return "; ".join(filter(None, notes))


_TARGETS = (
    Column("TARGET", lambda r: r.name, keep=True),
    Column("ADDRESS", lambda r: r.address),
    Column("RUNNER", lambda r: r.runner or "none", lambda r: "" if r.runner else "red"),
    Column("SCRUB", lambda r: f"{r.scrub_days} d" if r.scrub_days else "off"),
    Column("NOTE", _target_note),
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


def _schedule(keep: Keep, every: str, at: str, to: str = "") -> Schedule:
    asked = Schedule(
        **msgspec.structs.asdict(keep),
        target=_checked(to.lower(), TargetName, "--target") if to else None,
        every=_checked(every, Every, "--every"),
        at=_checked(at, At, "--at") if at else None,
    )
    asked.check()
    return asked


@command(
    target,
    "luc backup target add nas /mnt/nas/luc",
    "luc backup target add far s3://bucket/luc --key",
    'luc backup target add office /srv/backups --for-sites tag:shop --at "02:00 UTC" --keep-daily 7',
    name="add",
)
def target_add(
    cli: PlainCli,
    name: Annotated[str, "A name for the target."],
    address: Annotated[str, "A folder, or s3://BUCKET/PREFIX?endpoint=URL&region=NAME."],
    key: Annotated[bool, "Prompt for the key of an existing target."] = False,
    key_file: KeyFile = None,
    append_only: Annotated[bool, "The credentials cannot delete: do not prune each day."] = False,
    scrub_days: Annotated[
        int | None,
        typer.Option(
            min=0, max=3650, help="Length of a scrub cycle in days; 0 disables it.", show_default="30"
        ),
    ] = None,
    for_sites: Annotated[str, "Let these sites back up to it: all, tag:TAG, or names with commas."] = "",
    site_limit_gib: Annotated[
        int | None,
        typer.Option(min=0, help="The space for each site.", show_default="what stays free; 1024 on S3"),
    ] = None,
    every: Annotated[str, "The interval of the sites' default schedule, such as 6h or daily."] = "",
    at: Annotated[str, 'Its start, such as "02:30 Europe/Paris".'] = "",
    keep_last: KeepLast = 0,
    keep_hourly: KeepHourly = 0,
    keep_daily: KeepDaily = 0,
    keep_weekly: KeepWeekly = 0,
    keep_monthly: KeepMonthly = 0,
    keep_yearly: KeepYearly = 0,
) -> None:
    """Add a place for backups, and print its key.

    For S3 it takes AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Repeat the command to change these.
    AWS_REGION and AWS_ENDPOINT_URL become part of a new address.

    With --for-sites, --every, --at and --keep-* schedule each VE of those sites whose file has no schedule.
    """
    name, credentials = _checked(name.lower(), TargetName, "the name"), credentials_for(address)
    keep = Keep(keep_last, keep_daily, keep_weekly, keep_monthly, keep_yearly, keep_hourly=keep_hourly)
    default = _schedule(keep, every or "1 day", at) if every or at or keep.counts else None
    needs_sites = default is not None or site_limit_gib is not None
    if not for_sites and (needs_sites or append_only):
        for_sites = next((it.for_sites for it in cli.call(requests.Targets()) if it.name == name), "")
    offer = requests.OfferTarget(name, for_sites, default, site_limit_gib)
    if for_sites:
        cli.call(msgspec.structs.replace(offer, dry_run=True))
    elif needs_sites:
        hint = "add --for-sites; luc backup schedule add schedules the VEs of this site"
        raise InputError("a default schedule and a limit apply to sites, and none is named", hint=hint)
    given = key_from(key_file) if key or key_file else ""
    request = requests.AddTarget(
        name, _target_address(cli, name, address), given, credentials, append_only, scrub_days
    )
    new_key = cli.act(request, f"adding {name}")
    say(one_line(f"{name} is a target at {request.address}"))
    if new_key:
        say("This is its key. Keep it away from these hosts: without it, nobody can read the backups.")
        print(new_key, flush=True)
    if for_sites:
        sites = cli.act(offer, f"offering {name}")
        say(f"offered to {listed(sites, 10)}; luc backup ls --target {name}@SITE lists a site's backups")
        _explain_schedule(next(it for it in cli.call(requests.Targets()) if it.name == name))


def _explain_schedule(row: TargetRow) -> None:
    if not row.schedule:
        say("only VEs with a schedule are backed up; --every or --at schedules all others")
        return
    say(f"VEs whose file has no schedule get a backup {row.schedule.when}; it keeps {row.schedule.keeps}")
    if row.append_only and row.schedule.counts:
        rules = " ".join(f"--keep-{rule} {count}" for rule, count in row.schedule.counts.items())
        say(f"no site prunes an append-only target: run luc backup prune --target {row.name}@SITE {rules}")


def _target_address(cli: PlainCli, name: str, typed: str) -> str:
    """A repeated command means the same target, whichever AWS variables are set now."""
    if typed.startswith("s3:"):
        for known in cli.call(requests.Targets()):
            if known.name == name and re.match(rf"{re.escape(typed.rstrip('/'))}($|[?&])", known.address):
                return known.address
    return full_address(typed)


@command(target, "luc backup target ls", name="ls")
def target_ls(cli: Cli) -> None:
    """List the targets, each with the host that makes its scheduled backups."""
    empty = "no target; luc backup target add makes one"
    cli.show_rows(cli.call(requests.Targets()), _TARGETS, empty=empty)


@command(target, "luc backup target key nas", name="key")
def target_key(cli: PlainCli, name: Name) -> None:
    """Print the key of a target again."""
    print(cli.call(requests.ShowTargetKey(name)).key)


@command(target, "luc backup target withdraw office", name="withdraw")
def target_withdraw(cli: PlainCli, name: Name) -> None:
    """Stop offering a target to other sites. The target and all backups stay."""
    name = _checked(name.lower(), TargetName, "the name")
    cli.act(requests.OfferTarget(name, ""), f"withdrawing {name}")
    say(f"other sites no longer back up to {name}; luc backup ls --target {name}@SITE lists their backups")


@command(target, "luc backup target rm nas", name="rm")
def target_rm(cli: PlainCli, name: Name, yes: Yes = False) -> None:
    """Remove a target and its key from the cluster. The backups in the target are not deleted."""
    confirm(one_line(f"forget {name} and its key? only a copy of the key opens its backups then"), yes)
    cli.call(requests.RemoveTarget(name))
    say(one_line(f"{name} is no target any more"))


@command(
    schedule,
    "luc backup schedule add prod --every 6h --keep-hourly 8 --keep-daily 7",
    'luc backup schedule add archive --at "Sun 02:30 Europe/Paris" --keep-weekly 8',
    name="add",
)
def schedule_add(
    cli: PlainCli,
    tag: Tag,
    to: Annotated[str, typer.Option("--target", help="The backup target.", show_default="every target")] = "",
    every: Annotated[str, "The interval, such as 30min, 6h, daily or weekly."] = "1 day",
    at: Annotated[str, 'The start, such as "02:30 UTC" or "Sun 02:30 Europe/Paris".'] = "",
    keep_last: KeepLast = 0,
    keep_hourly: KeepHourly = 0,
    keep_daily: KeepDaily = 0,
    keep_weekly: KeepWeekly = 0,
    keep_monthly: KeepMonthly = 0,
    keep_yearly: KeepYearly = 0,
) -> None:
    """Back up all VEs that have a tag, now and in future. Without a --keep option, all backups stay.

    Keep rules overlap: one backup can count as the last, the daily and the weekly one.
    """
    keep = Keep(keep_last, keep_daily, keep_weekly, keep_monthly, keep_yearly, keep_hourly=keep_hourly)
    asked = _schedule(keep, every, at, to)
    cli.call(requests.AddSchedule(tags_of([tag])[0], asked))
    say(f"VEs with the tag {tag} get a backup {asked}")
    if len(asked.counts) > 1:
        say(OVERLAP)
    try:
        cli.call(requests.Ves(tags_of([tag])))
    except UnknownObject:
        say(f"warning: no VE has the tag {tag}, so this schedule backs up nothing yet: luc ve tag VE {tag}")


@command(schedule, "luc backup schedule ls", name="ls")
def schedule_ls(cli: Cli) -> None:
    """List the schedules, with the last backup and the next."""
    empty = "no schedule; luc backup target add comes first"
    cli.show_rows(cli.call(requests.Schedules()), _SCHEDULES, empty=empty)


@command(schedule, "luc backup schedule rm prod", name="rm")
def schedule_rm(
    cli: PlainCli,
    tag: Tag,
    to: Annotated[
        str, typer.Option("--target", help="Only the schedule for this target.", show_default=False)
    ] = "",
) -> None:
    """Remove the schedules of a tag. The backups stay."""
    cli.call(requests.RemoveSchedule(tags_of([tag])[0], to.lower()))
    say(f"removed the schedule of the tag {tag}")
