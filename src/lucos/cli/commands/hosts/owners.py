"""luc group, luc quota, luc give and luc usage."""

from __future__ import annotations

import re
import sys
from typing import Annotated, Literal

import typer

from lucos.api import requests
from lucos.api.web import NAME_PATTERN
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import Local, device_counts, device_option, group, memory_option
from lucos.cli.output.columns import GROUP_COLUMNS
from lucos.cli.output.render import Column, rows_for_people, say, warn
from lucos.cli.signatures import command
from lucos.common.errors import InputError
from lucos.common.plain import one_line
from lucos.model.ve.owners import QuotaRow

app = typer.Typer()
quota = group("Quotas of owners: CPUs, memory, disk, ports and LANs.", "luc quota ls")
app.add_typer(quota, name="quota")
groups = group("Groups of users that share VEs and a quota.", "luc group add web --member anna")
app.add_typer(groups, name="group")

_MEMBER = "A user, or token:NAME. May be repeated."
_OIDC = "A group of the OIDC provider, whose users are members. May be repeated."


@command(groups, "luc group add web --member anna --oidc-group web-team", name="add")
def add_group(
    cli: Cli,
    name: Annotated[str, "The new group."],
    member: Annotated[list[str] | None, _MEMBER] = None,
    oidc_group: Annotated[list[str] | None, _OIDC] = None,
) -> None:
    """Add a group. Its members share all that the owner group:NAME has."""
    if not re.match(NAME_PATTERN, name):
        hint = "use up to 32 lower-case letters, digits, dots and hyphens"
        raise InputError(f"{name!r} cannot be the name of a group", hint=hint)
    row = cli.act(requests.AddGroup(name, _given(member), _given(oidc_group)), f"adding {name}")
    cli.show(row, lambda: rows_for_people([row], GROUP_COLUMNS))
    say(f"the group needs a quota: luc quota set group:{name}")


@command(groups, "luc group set web --add bob --remove anna", name="set")
def set_group(
    cli: Cli,
    name: Annotated[str, "The group."],
    add: Annotated[list[str] | None, _MEMBER] = None,
    remove: Annotated[list[str] | None, "A member. May be repeated."] = None,
    oidc_group: Annotated[list[str] | None, f'{_OIDC} Replaces all; "" for none.'] = None,
) -> None:
    """Change the members of a group. A removed member loses access at once."""
    request = requests.SetGroup(name, _given(add), _given(remove), _given(oidc_group) if oidc_group else None)
    row = cli.act(request, f"changing {name}")
    cli.show(row, lambda: rows_for_people([row], GROUP_COLUMNS))


def _given(values: list[str] | None) -> tuple[str, ...]:
    return tuple(filter(None, values or ()))


def _share(used: float | None, limit: int | None) -> str:
    return ("?" if used is None else f"{used:.10g}") + ("" if limit is None else f" of {limit}")


def _pool_usage(row: QuotaRow, pool: str) -> str:
    return (
        f"{pool} {_share(row.used_pool_gib.get(pool), row.pool_gib[pool])} GiB"
        if pool in row.pool_gib
        else pool
    )


def _pool_limit(text: str) -> tuple[str, int]:
    if not (found := re.fullmatch(r"([^=]+)=([0-9]{1,12})[gG]?", text)):
        raise InputError(f"--pool {text!r} is not POOL=GIB", hint="write it as --pool fast=100")
    return found[1], int(found[2])


_QUOTAS = (
    Column("OWNER", lambda r: r.owner),
    Column("CPUS", lambda r: _share(r.used_cpus, r.cpus)),
    Column("MEMORY MIB", lambda r: _share(r.used_memory_mib, r.memory_mib)),
    Column("DISK GIB", lambda r: _share(r.used_disk_gib, r.disk_gib)),
    Column("UPLINK", lambda r: "yes" if r.uplink else "no"),
    Column("PORTS", lambda r: ", ".join(r.ports)),
    Column("LANS", lambda r: ", ".join(r.lans)),
    Column("POOLS", lambda r: ", ".join(_pool_usage(r, pool) for pool in r.pools)),
    Column(
        "BACKUPS",
        lambda r: f"{r.backups} on {', '.join(r.backup_targets) or 'each target'}" if r.backups else "",
    ),
)
_DEVICES = Column(
    "DEVICES",
    lambda r: ", ".join(f"{it} {_share(r.used_devices.get(it, 0), most)}" for it, most in r.devices.items()),
)
_DEVICE_HOURS = Column(
    "DEVICE HOURS", lambda r: ", ".join(f"{it} {hours:.2f}" for it, hours in (r.device_hours or {}).items())
)
_SHARES = (Column("SITE", lambda r: r.site), *_QUOTAS[1:4])
_USAGE = (
    Column("MONTH", lambda r: r.month),
    Column("OWNER", lambda r: r.owner),
    Column("VE", lambda r: r.ve),
    Column("VM HOURS", lambda r: f"{r.vm_hours:.2f}", right=True),
    Column("CPU HOURS", lambda r: f"{r.cpu_hours:.2f}", right=True),
    Column("MEMORY GIB HOURS", lambda r: f"{r.memory_gib_hours:.2f}", right=True),
)


@command(quota, "luc quota ls")
def ls(cli: Cli) -> None:
    """List each owner's usage and limits."""
    rows = cli.act(requests.Quotas(), "counting")
    cli.show(rows, lambda: _quota_lines(rows) if rows else ["no quota; luc quota set OWNER gives one"])


def _quota_lines(rows: list[QuotaRow]) -> list[str]:
    lines = rows_for_people(rows, (*_QUOTAS, _DEVICES) if any(row.devices for row in rows) else _QUOTAS)
    for row in rows:
        if row.shares:
            lines += ["", one_line(f"shares of {row.owner}:"), *rows_for_people(row.shares, _SHARES)]
    return lines


def _weight(text: str) -> tuple[str, int]:
    if not (found := re.fullmatch(r"([^=]+)(?:=([1-9][0-9]{0,5}))?", text)):
        hint = "a weight is a whole number from 1, as in --share paris=3 --share lyon=1"
        raise InputError(f"--share {text!r} is not SITE=WEIGHT", hint=hint)
    return found[1], int(found[2] or 1)


@command(quota, "luc quota set anna --cpus 8 --memory 16384 --disk-gib 200 --uplink", name="set")
def set_quota(
    cli: PlainCli,
    owner: Annotated[str, "A user, group:NAME or token:NAME."],
    cpus: Annotated[int | None, typer.Option(min=-1, help="Total vCPUs; -1 for no limit.")] = None,
    memory_mib: Annotated[int | None, memory_option("Total memory; -1 for no limit.", -1)] = None,
    disk_gib: Annotated[int | None, typer.Option(min=-1, help="Disks and images; -1 for no limit.")] = None,
    lan: Annotated[list[str] | None, 'A LAN to join; "" for none. May be repeated.'] = None,
    port: Annotated[list[str] | None, 'Ports to publish, as 8000-8099; "" for none. May be repeated.'] = None,
    uplink: Annotated[bool | None, "Let the owner's VMs reach the networks that hosts reach."] = None,
    inherit: Annotated[bool, "Take over the resources recorded under this owner."] = False,
    share: Annotated[
        list[str] | None,
        typer.Option(
            metavar="SITE=WEIGHT",
            help='An autonomous site that shares the limits; "" for all. May be repeated.',
        ),
    ] = None,
    backups: Annotated[
        int | None, typer.Option(min=0, max=10_000, help="Backups to keep on each target; 0 for no access.")
    ] = None,
    backup_target: Annotated[list[str] | None, 'A backup target to use; "" for all. May be repeated.'] = None,
    pool: Annotated[
        list[str] | None, 'A storage pool to use, or POOL=GIB with a limit; "" for none. May be repeated.'
    ] = None,
    device: Annotated[list[str] | None, device_option("A limit for a device class; 0 for none.")] = None,
) -> None:
    """Set or change an owner's quota. Omitted limits are unchanged."""
    lans, ports, targets, pools = (
        _given(each) if each else None for each in (lan, port, backup_target, pool)
    )
    shares = dict(map(_weight, filter(None, share))) if share else None
    pool_gib = None if pools is None else dict(_pool_limit(it) for it in pools if "=" in it)
    pools = pools and tuple(it.partition("=")[0] for it in pools)
    request = requests.SetQuota(
        owner,
        cpus,
        memory_mib,
        disk_gib,
        lans,
        ports,
        uplink,
        inherit,
        shares,
        backups,
        targets,
        pools,
        pool_gib,
        device_counts(device),
    )
    cli.act(request, "setting the quota")
    say("the quota is set; luc quota ls shows it")


@command(app, "luc give shop anna", "luc give data anna --kind disk")
def give(
    cli: PlainCli,
    name: Annotated[str, "A VE, or a data disk."],
    owner: Annotated[str, "A user, group:NAME, token:NAME, or root."],
    kind: Annotated[Literal["ve", "disk"], "Whether NAME is a VE or a data disk."] = "ve",
    inherit: Annotated[bool, "Also transfer deleted disks of that name."] = False,
) -> None:
    """Transfer a VE to another owner, with its disks and checkpoints."""
    cli.act(requests.Give(name, owner, kind, inherit), f"giving {name}")
    say(f"{name} belongs to {owner.lower()} now")


@command(app, "luc usage", "luc usage --month 2026-01 --csv")
def usage(
    cli: Cli,
    month: Annotated[str, "Only this month, as 2026-01."] = "",
    owner: Annotated[str, "Only this owner."] = "",
    csv: Annotated[bool, "Print CSV, for a spreadsheet."] = False,
    local: Local = False,
) -> None:
    """Show the hours that VMs have run, by month, owner and VE."""
    local = local or bool(cli.client.site)
    if csv:
        sys.stdout.write(cli.call(requests.UsageCsv(month, owner, local)))
        return
    rows = cli.call(requests.Usage(month, owner, local), on_event=warn)
    columns = (*_USAGE, _DEVICE_HOURS) if any(row.device_hours for row in rows) else _USAGE
    cli.show_rows(rows, columns, empty="no hours; they are counted after luc web enable")
