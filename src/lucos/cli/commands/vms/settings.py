"""`luc set`: changes a VM without editing its VE file by hand."""

from __future__ import annotations

import re
from functools import partial
from typing import Annotated, Any

import msgspec
import typer
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.client import Client
from lucos.cli.commands.vms.plan_apply import proposal_lines
from lucos.cli.commands.vms.setting_options import SettingOptions, shown_settings
from lucos.cli.commands.vms.status import pending_text
from lucos.cli.invocation import Cli
from lucos.cli.options import WaitS, Yes, confirm, device_counts, device_option, gib_of, mib_of
from lucos.cli.output.render import say, working
from lucos.cli.restart_option import RestartCommand, Restarts
from lucos.cli.signatures import command
from lucos.common.bad_values import converted
from lucos.common.errors import InputError, Stale
from lucos.common.plain import one_line
from lucos.compat.message_texts import caveat_of
from lucos.model import Migrate
from lucos.model.caveats import Caveat
from lucos.model.ve.changes import When
from lucos.model.ve.edits import Edited, Edits, VeSettings
from lucos.model.vm.counted import devices_text
from lucos.model.vm.pools import DEFAULT_POOL

app = typer.Typer()
ATTEMPTS_MAX = 8
_PORT = re.compile(r"(?:(?P<address>\d+\.[\d.]+):)?(?P<port>\d+)(?::(?P<at>\d+))?(?:/(?P<protocol>\w+))?")
_LISTS = ("extra_addresses", "vlans")
_NIC_KEYS = ("lan", "address", "gateway", "mac", *_LISTS, "filter")
_OPTION_OF = {"cpu": "--cpus", "allow_add": "--allow", "allow_remove": "--disallow", "ports.port": "a port"}
Many = list[str] | None


def _option(metavar: str, text: str, *names: str) -> Any:
    return typer.Option(*names, metavar=metavar, help=text, show_default=False)


@command(
    app,
    "luc set wiki --memory 8g --cpus 4 --disk 100g --reboot",
    "luc set wiki --disk data=500g --publish 443:8443",
    "luc set wiki --add-nic office,address=192.0.2.50/24,gateway=192.0.2.1",
    "luc set wiki --image wiki@2",
    "luc set wiki --backup every=6h,keep_daily=7 --protect",
    name="set",
    cls=RestartCommand,
)
def set_(
    cli: Cli,
    target: Annotated[str, "A VM, or a VE for all its VMs."],
    cpu: Annotated[int | None, _option("N", "Virtual CPUs.", "--cpus", "--cpu", "--cores")] = None,
    memory: Annotated[str | None, _option("SIZE", "Such as 512m or 8g.")] = None,
    disk: Annotated[Many, _option("[NAME=]SIZE", "Grow the boot disk, or add or grow a data disk.")] = None,
    pool: Annotated[Many, _option("[NAME=]POOL", "Move the VM's disks, or a data disk, to a pool.")] = None,
    device: Annotated[Many, device_option("Set the number of host devices of a class; 0 for none.")] = None,
    *,
    image: Annotated[str | None, _option("NAME[@VERSION]", "Replace the boot disk with this image.")] = None,
    reimage: Annotated[
        bool, "Replace the boot disk even if the image is the same: with its newest version."
    ] = False,
    options: SettingOptions,
    attach_disk: Annotated[Many, _option("NAME", "Attach an existing data disk.")] = None,
    detach_disk: Annotated[Many, _option("NAME", "Detach a data disk, and keep its data.")] = None,
    add_nic: Annotated[Many, _option("LAN[,KEY=VALUE]", "Add a NIC, with the keys of --nic.")] = None,
    nic: Annotated[
        Many,
        _option("N,KEY=VALUE", "Change NIC N: lan, address, gateway, mac, extra_addresses, vlans, filter."),
    ] = None,
    remove_nic: Annotated[Many, _option("N", "Remove NIC N.")] = None,
    publish: Annotated[Many, _option("PORT", "Publish a port: 443, 80:8080 or 53/udp.")] = None,
    unpublish: Annotated[Many, _option("PORT", "Close a published port.")] = None,
    allow: Annotated[Many, _option("RULE", "Add a firewall rule. The first one blocks all else.")] = None,
    disallow: Annotated[Many, _option("RULE", "Remove a firewall rule.")] = None,
    no_firewall: Annotated[bool, "Remove the VM's own firewall."] = False,
    restart: Restarts = None,
    backup: Annotated[
        str | None, _option("KEY=VALUE,...", "The VE's schedule: every, at, target, keep_daily...; or off.")
    ] = None,
    notes: Annotated[str | None, _option("TEXT", "Notes on the VM.")] = None,
    protect: Annotated[
        bool | None, typer.Option("--protect/--no-protect", help="Refuse to delete the VM or its disks.")
    ] = None,
    dry_run: Annotated[bool, "Only show the plan."] = False,
    reboot: Annotated[bool, "Reboot the VMs with pending changes."] = False,
    yes: Yes = False,
    timeout_s: WaitS = None,
) -> None:
    """Change the settings of a VM, or show them. A stopped VM stays stopped."""
    sizes = {name: gib_of(size, "--disk") for name, _, size in (it.rpartition("=") for it in disk or ())}
    pools = dict(text.rpartition("=")[::2] for text in pool or ())
    given: dict[str, Any] = {
        "cpu": cpu,
        "memory_mib": None if memory is None else mib_of(memory, "--memory"),
        "disk_gib": sizes.pop("", None),
        "pool": pools.pop("", None),
        "disks": [
            *({"name": name, "remove": True} for name in detach_disk or ()),
            *({"name": name} for name in attach_disk or ()),
            *({"name": name, "size_gib": size_gib} for name, size_gib in sizes.items()),
            *({"name": name, "pool": to} for name, to in pools.items()),
        ],
        "nics": [
            *(_numbered_nic(text, "--nic") for text in nic or ()),
            *(_numbered_nic(text, "--remove-nic") | {"remove": True} for text in remove_nic or ()),
            *(_nic_keys(text, "--add-nic", "lan") for text in add_nic or ()),
        ],
        "ports": [
            *(_port(text, "--unpublish") | {"remove": True} for text in unpublish or ()),
            *(_port(text, "--publish") for text in publish or ()),
        ],
        "devices": device_counts(device),
        "allow_add": allow,
        "allow_remove": disallow,
        "restart": restart,
        "notes": notes,
        "image": image,
        "reimage": reimage or None,
        "protected": protect,
    }
    given = {key: value for key, value in given.items() if value not in (None, [])}
    given |= {"allow": None} if no_firewall else {}
    given |= options.fields
    for attempt in range(1, ATTEMPTS_MAX + 1):
        settings = cli.call(requests.GetSettings(target))
        if backup is not None:
            given["backup"] = _schedule(backup, settings)
        if not (given or reboot):
            cli.show(settings, partial(_lines, cli.client, settings))
            return
        edits = _edits(given)
        try:
            request = requests.Edit(target, edits, dry_run, settings.revision, timeout_s)
            result = _edit(cli, request, yes)
            break
        except Stale as error:
            if attempt == ATTEMPTS_MAX or nic or remove_nic:  # the numbers may mean other NICs now
                raise
            say(f"{error.message}; planning again")
    if not dry_run:
        result = _finish(cli, result, settings, reboot)
    if not all(outcome.ok for outcome in result.outcomes):
        cli.report([*result.outcomes])
    elif not cli.for_people:
        cli.show(result)


def _edits(given: dict[str, Any]) -> Edits:
    try:
        return converted(given, Edits, strict=False)
    except InputError as error:
        field, _, fault = error.message.partition(" ")
        raise InputError(f"{_OPTION_OF.get(field, field)} {fault}", hint=error.hint) from None


def _edit(cli: Cli, request: requests.Edit, yes: bool) -> Edited:
    with working("planning") as tell:
        draft = cli.call(replace(request, dry_run=True), on_event=tell)
    if cli.for_people:
        print("\n".join(proposal_lines(draft.proposal)), flush=True)
    if request.edits.image and not draft.proposal.changes:
        say(f"{request.target} has that image; --reimage replaces its boot disk with the newest version")
    if request.dry_run or not draft.proposal.changes:
        return draft
    diff, steps = draft.proposal.diff, draft.proposal.plan.actions
    risks = {
        "moves a boot disk to the trash": bool(draft.proposal.reimaged),
        "cannot be undone": any(change.irreversible for change in diff),
        "may lock users out": any(caveat_of(it.caveat, it.note) is Caveat.LOCKOUT for it in diff),
        "removes a NIC with its MAC address": any(nic.remove for nic in request.edits.nics),
        "migrates VMs": any(isinstance(step.action, Migrate) for step in steps),
    }
    if found := [risk for risk, applies in risks.items() if applies]:
        confirm(f"this {' and '.join(found)}; change {request.target}?", yes)
    return cli.act(request, f"changing {request.target}")


def _finish(cli: Cli, result: Edited, settings: VeSettings, reboot: bool) -> Edited:
    proposal, outcomes = result.proposal, [*result.outcomes]
    pending = {change.subject for change in (*proposal.diff, *proposal.pending) if change.when is When.REBOOT}
    for declined in (it for it in outcomes if caveat_of(it.caveat, it.note) is Caveat.NICS_PENDING):
        say(f"{declined.vm}: {declined.note}")
        pending.add(declined.vm)
    for replaced in (it for it in outcomes if it.vm in proposal.reimaged):
        say(f"{replaced.vm}: {replaced.note}")
    vms = [row.vm for row in settings.vms if row.vm in pending]
    for vm in vms if reboot else ():
        if all(outcome.ok for outcome in outcomes):
            outcomes += cli.act(requests.Reboot(vm), f"rebooting {vm}")
            if note := outcomes[-1].note:
                say(f"{vm}: {note}")
    if cli.for_people and all(outcome.ok for outcome in outcomes) and (proposal.changes or vms):
        name = settings.vms[0].vm if len(settings.vms) == 1 else settings.ve
        rest = " and rebooted" if reboot else f"; luc reboot {name} applies the pending changes"
        print(f"{name} is changed{rest if vms else ''}")
    return replace(result, outcomes=tuple(outcomes))


def _keys(text: str, option: str, first: str) -> dict[str, Any]:
    """Parse `VALUE,KEY=VALUE,KEY=A+B`. A leading value belongs to the key `first`."""
    found: dict[str, Any] = {}
    for part in (text if "=" in text.partition(",")[0] else f"{first}={text}").split(","):
        key, equals, value = part.partition("=")
        if not equals:
            raise InputError(f"{option}: {part!r} is not KEY=VALUE", hint="join the items of a list with +")
        key = key.strip().replace("-", "_")
        found[key] = [*filter(None, value.split("+"))] if key in _LISTS else value.strip()
    return found


def _nic_keys(text: str, option: str, first: str) -> dict[str, Any]:
    keys = _keys(text, option, first)
    for key in keys:
        if key not in (first, *_NIC_KEYS):
            hint = f"there are: {', '.join(_NIC_KEYS)}"
            if key in ("vlan", "tag"):
                hint = "a VLAN is a LAN of its own: luc lan add NAME --interface eth1 --vlan ID"
            raise InputError(f"{option}: a NIC has no key {key!r}", hint=hint)
    return keys


def _numbered_nic(text: str, option: str) -> dict[str, Any]:
    if not re.match(r"[1-9]\d?(,|$)", text):
        hint = "NICs count from 1; luc set VM lists them, and --add-nic adds one"
        raise InputError(f"{option}: {text!r} does not begin with the number of a NIC", hint=hint)
    return _nic_keys(text, option, "number")


def _port(text: str, option: str) -> dict[str, Any]:
    keys = _keys(text.lower(), option, "port")
    if not (found := _PORT.fullmatch(keys.get("port", ""))):
        hint = "write 443, 80:8080, 53/udp, 192.0.2.50:443 or 443,ipv6=true"
        raise InputError(f"{option}: {text!r} is not a port", hint=hint)
    return keys | {key: value for key, value in found.groupdict().items() if value}


def _schedule(text: str, settings: VeSettings) -> dict[str, Any] | None:
    if text == "off":
        return None
    keys = msgspec.to_builtins(settings.backup or {}) | _keys(text, "--backup", "every")
    return {key: value for key, value in keys.items() if value != ""}


def _lines(client: Client, settings: VeSettings) -> list[str]:
    pending = {row.id: pending_text(row) for row in client.call(requests.Ps(settings.ve)) if row.pending}
    lines = [f"{settings.ve}: restart {settings.restart}; backup {settings.backup or 'off'}"]
    for vm in settings.vms:
        sizes = {"disk": vm.disk_gib, **{f"disk {disk.name}": disk.size_gib for disk in vm.disks}}
        rows = [
            *([("image", vm.image)] if vm.image else []),
            ("cpus", str(vm.cpu)),
            ("memory", f"{vm.memory_mib} MiB"),
            *((name, f"{gib} GiB" if gib else "its original size") for name, gib in sizes.items()),
            *([("devices", devices_text(vm.devices.items()))] if vm.devices else []),
            *shown_settings(vm),
            *([("pool", vm.pool)] if vm.pool != DEFAULT_POOL else []),
            *((f"pool of {disk.name}", disk.pool) for disk in vm.disks if disk.pool),
            *((f"nic {number}", f"{link} {link.mac}") for number, link in enumerate(vm.nics, 1)),
            *(("publish", str(entry)) for entry in vm.ports),
            ("allow", "everything" if vm.allow is None else ", ".join(vm.allow) or "nothing"),
            ("protected", "yes" if vm.protected else "no"),
            *(("notes", line) for line in vm.notes.splitlines()),
            *([("pending", pending[vm.vm])] if vm.vm in pending else []),
        ]
        width = max(12, *(len(name) + 1 for name, _ in rows))
        lines += [vm.vm, *(f"  {name:<{width}} {one_line(value)}" for name, value in rows)]
    return lines
