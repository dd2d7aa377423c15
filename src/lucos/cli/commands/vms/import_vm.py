"""`luc import`: converts a VM from another hypervisor into images and a VE file."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from lucos.api import requests
from lucos.api.client import Client
from lucos.cli.image_client import ImageClient
from lucos.cli.options import Yes, confirm
from lucos.cli.output.columns import size
from lucos.cli.output.render import byte_bar
from lucos.cli.restart_option import RestartCommand, Restarts
from lucos.cli.signatures import command
from lucos.cli.site_choice import with_site
from lucos.common.atomic_files import replacing
from lucos.common.errors import AlreadyExists, InputError, LucError
from lucos.common.plain import one_line
from lucos.model.names import VE_NAME_RULE

if TYPE_CHECKING:
    from lucos.images.formats import DiskFile
    from lucos.images.formats.qemu import Progress
    from lucos.importers.machine import Machine
    from lucos.model import VmSpec

app = typer.Typer()


class _Format(NamedTuple):
    """A file that replaces a raw disk by `--disk` may have been converted, so its format is not `certain`."""

    certain: str = ""
    was_raw: bool = False


@command(
    app,
    "luc import appliance.ova",
    "luc import mail/mail.vmx --lan office --restart",
    "luc import web.xml --dry-run",
    "luc import vzdump-qemu-100.vma.zst --lan office",
    "luc import 100.conf --lan vmbr0=office --disk vm-100-disk-0=/dev/fast/vm-100-disk-0",
    name="import",
    cls=RestartCommand,
)
def import_(
    file: Annotated[
        Path, "An OVA, OVF, .vmx, libvirt XML or Proxmox VE .conf file, its folder, or a vzdump backup."
    ],
    name: Annotated[str, "The name of the VE and its images. Default: the VM's."] = "",
    lan: Annotated[
        list[str] | None, "NETWORK=LAN puts the NICs of a network on a LAN; LAN alone, those of the first."
    ] = None,
    disk: Annotated[list[str] | None, "NAME=FILE: where a disk is now."] = None,
    filtered: Annotated[
        bool, typer.Option("--filter", help="Turn on anti-spoofing on LANs, for a guest that uses DHCP.")
    ] = False,
    restart: Restarts = None,
    dry_run: Annotated[bool, "Only print the VE file."] = False,
    yes: Yes = False,
) -> None:
    """Make images and a VE file of a VM from VMware, VirtualBox, libvirt or Proxmox VE.

    Shut the VM down first. luc writes NAME.luc in this folder, and lists all that differs from the old VM.
    """
    from lucos.environments.vefile.reader import parse_ve
    from lucos.importers.converter import convert
    from lucos.importers.reader import description_at, read_machine

    if filtered and not lan:
        raise InputError("--filter is for NICs on a LAN", hint="add --lan, or leave --filter out")
    file = description_at(file)
    machine = read_machine(file)
    name = _name(machine.name or file.stem, name)
    lans = dict(pair.rpartition("=")[::2] for pair in lan or ())
    text, notes = convert(machine, name, file.name, lans, restart or "", filtered=filtered)
    try:
        (vm,) = parse_ve(text).vms
    except InputError as error:
        why = re.sub(r"^\d+:\d+: ", "", error.message)
        raise InputError(f"LUC OS cannot run this VM: {why}", file=str(file), hint=error.hint) from None
    if dry_run:
        print(text, end="")
        return
    files, target = _files(machine, file, disk or [], yes), Path(f"{name}.luc")
    request = requests.ImportImage(name, note=one_line(f"from {file.name}"))
    with ImageClient() as images:
        _check_free(images, vm, target)
        with byte_bar(file.name) as progress, _new_file(target, text):
            disks = _opened(machine, file, files, progress)
            added = images.import_disks(request, disks, progress) if disks else []
    sources = (each.source for each in machine.disks if each.source)
    for image, read, source in zip(added, disks, sources, strict=False):
        print(one_line(f"imported {image.name}: {size(read.size_bytes)}, from {source}"))
        notes += [one_line(f"left out: snapshot {each} of {source}") for each in read.snapshots]
        notes += [one_line(f"warning: {read.warning}")] if read.warning else []
    notes += [
        with_site(f"add the missing LAN: luc lan add {it} --interface NAME") for it in _missing_lans(vm)
    ]
    unused = "; its last lines name the settings that were not used" if machine.unused else ""
    print(*notes, f"wrote {target}{unused}", with_site(f"luc run {target} starts the VM"), sep="\n")


def _missing_lans(vm: VmSpec) -> list[str]:
    with suppress(LucError):  # importing needs no agent
        if vm.lan_names:
            return sorted({*vm.lan_names} - {lan.name for lan in Client("").call(requests.Lans())})
    return []


def _name(own: str, asked: str) -> str:
    from lucos.environments.workflows.adopt import ve_name

    try:
        return ve_name(own, asked)
    except InputError as error:
        raise InputError(error.message, hint=f"--name gives it one: {VE_NAME_RULE}") from None


def _check_free(images: ImageClient, vm: VmSpec, target: Path) -> None:
    """Raise an error that lists all name conflicts.

    An existing VE or data disk would give the VM old data.
    """
    taken = {}
    with suppress(LucError):  # importing needs no agent
        ves = Client("").call(requests.Ves())
        taken = {f"the VE {ve.name}": f"luc rm {ve.name}" for ve in ves if ve.name.lower() == vm.ve.lower()}
    wanted = {disk.kept: (f"the data disk {disk.name}", f"luc disk rm {disk.name}") for disk in vm.disks}
    for image in filter(None, (vm.image, *(disk.image for disk in vm.disks))):
        wanted[image] = f"the image {image}", f"luc image rm {image}"
    there = {row.name for row in images.call(requests.Images(everything=True, names=tuple(wanted))).images}
    taken.update(pair for image, pair in wanted.items() if image in there)
    if target.exists():
        taken[f"the file {target}"] = f"rm {target}"
    if taken:
        hint = "\n  ".join(("choose another --name, or permanently delete the old data:", *taken.values()))
        raise AlreadyExists(f"the name {vm.ve} is in use by {', '.join(taken)}", hint=hint)


def _files(machine: Machine, file: Path, pairs: Sequence[str], yes: bool) -> dict[Path, _Format]:
    """The files with the VM's disks, and what the description says of their formats."""
    from lucos.images.formats.vma import is_backup
    from lucos.importers.reader import find_disks, is_archive

    if is_backup(file):
        if pairs:
            hint = "unpack it with vma extract, and import its qemu-server.conf"
            raise InputError("--disk: a backup has its disks in it", hint=hint)
        return {}
    if is_archive(file):
        if pairs:
            raise InputError("--disk: an OVA has its disks in it", hint="unpack it, and import its .ovf")
        return {file: _Format()} if machine.system_disk else {}
    given = {}
    for pair in pairs:
        source, _, path = pair.partition("=")
        if not path:
            raise InputError(f"--disk: {pair!r} is not NAME=FILE")
        given[source] = Path(path).expanduser()
    found = find_disks(machine, file, given)
    named = [path for path in found if path not in given.values()]
    # A description from elsewhere could name any file or device of this host.
    if outside := [str(p.resolve()) for p in named if not p.resolve().is_relative_to(file.parent.resolve())]:
        confirm(one_line(f"read {shlex.join(outside)}, outside the folder of {file.name}?"), yes)
    raw = {path for path, disk in found.items() if disk.format == "raw"}
    return {
        path: _Format("raw" if path in named else "", True) if path in raw else _Format() for path in found
    }


def _opened(machine: Machine, file: Path, files: dict[Path, _Format], progress: Progress) -> list[DiskFile]:
    from lucos.images.formats import open_disks
    from lucos.images.formats.ova import verify_beside
    from lucos.images.formats.probe import NeedsConverting
    from lucos.images.formats.reader import open_backup
    from lucos.images.formats.vma import is_backup

    if is_backup(file):
        return open_backup(file, [disk.device for disk in machine.disks], progress)
    if file.suffix.lower() == ".ovf":
        verify_beside(file, progress)
    try:
        return [
            disk
            for path, format in files.items()
            for disk in open_disks(path, format.certain, progress, expect_raw=format.was_raw)
        ]
    except NeedsConverting as error:
        if file not in files:
            error.hint += "; then name that with --disk NAME=FILE"
        raise


@contextmanager
def _new_file(path: Path, text: str) -> Iterator[None]:
    """Create the file only if the block succeeds. It is written first, so a full disk fails early."""
    with ExitStack() as stack:
        try:
            with stack.enter_context(replacing(path, f".{path.name}.partial")).open(
                "x", encoding="utf-8"
            ) as file:
                file.write(text)
        except OSError as error:
            raise InputError(f"cannot write: {error.strerror}", file=str(path.absolute())) from None
        yield
