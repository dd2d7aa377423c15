"""Commands that only read: ps, top, info, events."""

from __future__ import annotations

import re
import sys
import time
from contextlib import suppress
from functools import partial
from typing import Annotated

import msgspec
import typer

from lucos.api import requests
from lucos.api.answers import Info, VmRow
from lucos.api.client import Client
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import Format, Local, Tagged, tags_of
from lucos.cli.output.columns import COLUMNS, VM_COLUMNS, workload_word
from lucos.cli.output.other_sites import rows_of_sites, site_columns
from lucos.cli.output.render import event_line, fact_lines, rows_for_people, warn
from lucos.cli.signatures import command
from lucos.cli.site_choice import with_site
from lucos.common.errors import InputError, UnknownObject
from lucos.common.plain import listed, natural, one_line, plain
from lucos.model import Event, VmSpec
from lucos.model.events import EventKind
from lucos.model.vm.counted import devices_text
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.limits import NO_LIMITS

app = typer.Typer()

# What people read in place of these words of the JSON.
_LABELS = {"node": "host", "lost with its host": "a host failure would lose"}
# For each noun: `Info.kind`, the word in messages, and the form of the name in the request.
_NOUNS = {
    "host": ("node", "host", "@{}"),
    "ve": ("ve", "VE", "{}"),
    "disk": ("disk", "data disk", "{}" + OF_DISK),
}
_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}


def _with_site_in_notes(row: VmRow) -> VmRow:
    notes = {field: getattr(row, field) for field in ("trouble", "no_heartbeat", "at_risk", "backup")}
    site = row.id.rpartition("/")[0]
    return msgspec.structs.replace(
        row, **{field: with_site(text, site) for field, text in notes.items() if text}
    )


def pending_text(row: VmRow) -> str:
    changes = "; ".join(f"{change.field} {change.values}" for change in row.pending or ())
    return changes and f"{changes} (needs luc reboot)"


def _no_vm(ve: str, tags: tuple[str, ...], *, everything: bool) -> str:
    which = (f" of {ve}" if ve else "") + (f" tagged {' and '.join(tags)}" if tags else "")
    text = f"no VM{which}" if everything else f"no VM{which} runs; luc ps -a lists stopped VMs, too"
    return text if which else f"{text}; luc run FILE starts a virtual environment"


def _in_natural_order(rows: list[VmRow]) -> list[VmRow]:
    """This site's VMs come first."""
    return sorted(rows, key=lambda row: ("/" in row.id, natural(row.id)))


@command(app, "luc ps", "luc ps shop --format json", "luc ps -a --tag prod")
def ps(
    cli: Cli,
    ve: Annotated[str, typer.Argument(help="Only the VMs of this VE.", show_default=False)] = "",
    everything: Annotated[bool, typer.Option("--all", "-a", help="Also list stopped VMs.")] = False,
    tag: Tagged = None,
    local: Local = False,
) -> None:
    """List VMs with their hosts, states, and CPU demand and use."""
    tags, warnings = tags_of(tag), list[Event]()

    def ask(client: Client, quick: bool) -> list[VmRow]:
        return client.call(
            requests.Ps(ve, everything, quick, tags), on_event=None if quick else warnings.append
        )

    def own_rows(client: Client) -> list[VmRow]:
        if not sys.stdout.isatty():
            return ask(client, False)
        from lucos.cli.output import live_view

        return live_view.with_preview(
            partial(ask, client), lambda rows: rows_for_people(_in_natural_order(rows), VM_COLUMNS)
        )

    try:
        others = requests.SiteVms(everything, tags, ve or "")
        rows = rows_of_sites(cli.client, own_rows, others, warnings.append, local=local)
    finally:  # a silent host may be the reason for an error
        for warning in warnings:
            warn(warning)
    empty = _no_vm(ve, tags, everything=everything)
    if any(warning.subject in ("hosts", "registry", "sites") for warning in warnings):
        empty = "no VM found on the hosts that answer"
    rows = _in_natural_order(rows) if cli.for_people else rows
    cli.show_rows(rows, site_columns(VM_COLUMNS), empty=empty)
    rows = [_with_site_in_notes(row) for row in rows]
    if cli.for_people and (troubled := [row for row in rows if row.trouble]):
        print("", *(one_line(f"{row.id}: {row.trouble}") for row in troubled), sep="\n")
        if stuck := [row for row in troubled if row.state == "stuck"]:
            print(with_site(f"luc screen {stuck[0].id} -o shot.png writes a picture of its screen"))
    if cli.for_people:
        for why in sorted({row.no_heartbeat for row in rows} - {""}):
            print(one_line(f"no heartbeat of {listed([r.id for r in rows if r.no_heartbeat == why])}: {why}"))
        for why in sorted({row.at_risk for row in rows} - {""}):
            print(one_line(f"{listed([r.id for r in rows if r.at_risk == why])} degraded: {why}"))
        for what in sorted({*map(pending_text, rows)} - {""}):
            print(one_line(f"{listed([r.id for r in rows if pending_text(r) == what])} pending: {what}"))
        for name, why in sorted({(row.ve, row.backup) for row in rows if row.backup}):
            print(one_line(f"{name}: {why}"))


@command(app, "luc info shop.web1", "luc info shop --file > shop.luc", "luc info h2 --format yaml")
def info(
    cli: Cli,
    name: Annotated[str, "A VM, VE, vjob, host or data disk; @h1 is always a host."],
    file: Annotated[bool, "Print a VE's stored file, with all later changes."] = False,
) -> None:
    """Show the details of a VM, VE, batch job, host or data disk."""
    found = cli.call(requests.Info(name))
    if file:
        if not found.file:
            raise InputError(
                f"{found.name} has no VE file", hint="--file needs a VE that was started from a file"
            )
        print(_printable_file(found.file), end="")
        return
    only_vm = f"{found.name}.{found.name}"  # as luc launch names it
    if cli.for_people and found.kind == "ve" and [vm.id for vm in found.vms] == [only_vm]:
        vm = cli.call(requests.Info(only_vm))
        ve = msgspec.structs.replace(found, vms=(), drops=msgspec.UNSET)
        cli.show(found, lambda: [*_info_lines(ve), "", *_info_lines(vm)])
    else:
        cli.show(found, lambda: _info_lines(found))


def find_info(cli: PlainCli, noun: str, name: str) -> Info:
    """The details of an object that `luc NOUN ls` lists. Objects of other kinds do not match."""
    kind, label, pattern = _NOUNS[noun]
    with suppress(UnknownObject):
        if (found := cli.call(requests.Info(pattern.format(name)))).kind == kind:
            return found
    raise UnknownObject(f"there is no {label} {name!r}", hint=f"luc {noun} ls lists them")


def show_info(cli: Cli, noun: str, name: str) -> None:
    found = find_info(cli, noun, name)
    cli.show(found, lambda: _info_lines(found))


def _setting(value: str | int) -> str:
    """A field of `Hardware`; "" for one that needs no line."""
    if value is True:
        return "2.0"
    return "" if value in (False, 1, "other") else str(value)


def _spec_facts(spec: VmSpec) -> dict[str, str]:
    hardware = spec.hardware
    chosen = (hardware.settled() if spec.machine else hardware).chosen().items()
    pairs = {key.replace("_", " "): _setting(value) for key, value in chosen}
    pairs |= {"cpu model": spec.cpu_model, "machine": spec.machine}
    pairs["uuid"] = spec.uuid
    pairs["near"] = spec.near_to and f"{spec.near_to}; luc near {spec.ve} says more"
    pairs["shutdown"] = f"may take {spec.shutdown_timeout_s:g} s (shutdown_timeout_s)"
    if spec.downtime_max_ms:
        pairs["migration"] = f"may pause it for {spec.downtime_max_ms} ms (downtime_max_ms)"
    pairs |= {f"cd drive {drive}": cd or "empty" for drive, cd in enumerate(spec.cdroms, 1)}
    if link := spec.interface:
        pairs |= {"address": ", ".join(link.addresses), "mac address": link.card_mac}
    if spec.disk_gib:
        pairs["disk"] = f"at least {spec.disk_gib} GiB"
    if spec.disks:
        pairs["data disks"] = ", ".join(disk.name for disk in spec.disks)
    if spec.devices:
        pairs["devices"] = devices_text(spec.devices)
    if spec.pools:
        pairs["pool"] = spec.pool_of()
        pairs |= {f"pool of {disk.name}": disk.pool for disk in spec.disks if disk.pool}
    for number, nic in enumerate(spec.links, 1):
        known = nic.address or spec.address_on(nic) or "no address by DHCP yet"
        known += nic.grants_text
        pairs[f"nic {number}"] = f"{nic.mac} on {nic.lan}: {known}" if nic.lan else f"{nic.mac}, no LAN"
    most = {"CPUs": spec.cpu_max, "MiB": spec.memory_max_mib}
    pairs["can grow to"] = ", ".join(f"{amount} {unit}" for unit, amount in most.items() if amount)
    if spec.limits != NO_LIMITS:
        pairs["limits"] = str(spec.limits)
    return pairs


def _info_lines(found: Info) -> list[str]:
    row = found.row
    pairs: dict[str, str] = {}
    if row:
        pairs = {column.title.lower(): column.cell(row) for column in COLUMNS[type(row)]}
    elif found.spec:
        pairs = {"image": found.spec.image, "workload": workload_word(found.spec.workload)}
    if isinstance(row, VmRow):
        pairs["owner"] = row.owner
        pairs["trouble"] = row.trouble
        pairs["pending"] = pending_text(row)
        pairs["degraded"] = row.at_risk
        pairs["heartbeat"] = row.no_heartbeat and f"none: {row.no_heartbeat}"
    if found.spec:
        pairs |= _spec_facts(found.spec)
    pairs |= {_LABELS.get(key, key): fact(value) for key, value in found.facts.items()}
    pairs["notes"] = " ".join(pairs.get("notes", "").split())
    if pairs.get("degraded"):
        pairs.pop("replicated to", None)  # it would read as safe
    if found.kind == "ve" and len(found.vms) == 1:
        pairs["its vm"] = f"luc info {found.vms[0].id} says more"
    title = f"{_LABELS.get(found.kind, found.kind)} {found.name}"
    lines = fact_lines(title, {key: value for key, value in pairs.items() if value})
    for drop in found.drops or ():
        lines += ["", plain(drop.text), plain(f"  an admin allows them: {with_site(drop.command)}")]
    if found.constraints:
        lines += ["", "constraints", *(f"  {constraint}" for constraint in found.constraints)]
    if found.vms:
        lines += ["", *rows_for_people(found.vms, VM_COLUMNS)]
        lines += [one_line(f"{vm.id} pending: {pending_text(vm)}") for vm in found.vms if vm.pending]
    return lines


def fact(value: object) -> str:
    """Format a value for display."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list):
        parts = [str(part) for part in value]
        return ("; " if any(", " in part for part in parts) else ", ").join(parts)
    return "" if value is None else str(value)


@command(app, "luc events --since 10m", "luc events --follow --format json")
def events(
    cli: Cli,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new events.")] = False,
    since: Annotated[str, "How far back: 30s, 10m, 2h, 1d."] = "1h",
    limit: Annotated[int, typer.Option(min=1, max=10_000, help="Print at most this many past events.")] = 100,
) -> None:
    """Print events, one per line.

    With --format json each line is an object. With --format yaml each event is a document.
    """

    since_s = time.time() - duration_s(since)

    def tell(event: Event) -> None:
        if event.kind == EventKind.WARNING:
            warn(event)
            return
        if cli.output is Format.JSON:
            line = msgspec.json.encode(event).decode()
        elif cli.output is Format.YAML:
            import yaml

            line = "---\n" + yaml.safe_dump(msgspec.to_builtins(event), sort_keys=False).rstrip()
        else:
            line = event_line(event, sys.stdout)
        print(line, flush=True)

    cli.call(requests.Events(since_s, limit, follow), on_event=tell)


def duration_s(text: str) -> float:
    """Seconds of `90`, `30s`, `10m`, `2h` or `1d`."""
    number, unit = (text[:-1], text[-1]) if text[-1:] in _SECONDS else (text, "s")
    if not (number.isascii() and number.isdigit() and len(number) < 10):
        raise InputError(f"{text!r} is not a duration", hint="write 30s, 10m, 2h or 1d")
    return float(int(number) * _SECONDS[unit])


@command(app, "luc top", "luc top --once")
def top(
    cli: PlainCli,
    once: Annotated[bool, "Print once and exit."] = False,
    interval: Annotated[float, typer.Option(min=0.2, max=60, help="Seconds between two updates.")] = 1.0,
) -> None:
    """Watch hosts, VMs and events live; q or ctrl-C quits."""
    from lucos.cli.output import live_view

    draw = partial(live_view.picture, cli.client)
    if once or not sys.stdout.isatty():
        print("\n".join(draw()))
    else:
        live_view.watch(draw, first=lambda: live_view.with_preview(draw, list), interval_s=interval)


def _printable_file(text: str) -> str:
    """Redirected output replaces the user's file, so it loses only control codes."""
    if sys.stdout.isatty():
        return plain(text.replace("\r\n", "\n").rstrip("\n")) + "\n"
    return re.sub(r"(?![\t\n]|\r\n)[\x00-\x1f\x7f-\x9f]", "\ufffd", text)
