"""Commands on images: build, import, export, and all that concerns their versions."""

from __future__ import annotations

import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from lucos.api import requests
from lucos.api.answers import ImageDetails, ImageRow, ImageVersion
from lucos.api.client import Client
from lucos.cli.commands.storage.image_disks import Reference, add_to
from lucos.cli.commands.storage.image_sites import (
    offer,
    offers,
    remove_in_all_sites,
    update_offer,
    warn_of_sites,
    without_namesakes,
)
from lucos.cli.commands.storage.image_sources import fetch, source
from lucos.cli.commands.storage.salvage import Salvage, fail_if_unreadable
from lucos.cli.image_client import ImageClient
from lucos.cli.invocation import PlainCli
from lucos.cli.options import Format, Local, Output, Yes, confirm, group, tags_of
from lucos.cli.output.columns import moment, size
from lucos.cli.output.render import Column, byte_bar, fact_lines, say, show, show_rows, working
from lucos.cli.signatures import command
from lucos.common.errors import InputError, OperationFailed, UnknownObject
from lucos.common.plain import counted, one_line

app = typer.Typer()
image = group("Versioned disk images, from which VMs boot.", "luc image ls")
app.add_typer(image, name="image")

NewTags = Annotated[
    list[str] | None, typer.Option("--tag", help="A tag for the new image, as luc image ls --tag selects it.")
]

_IMAGE_COLUMNS = (
    Column("IMAGE", lambda r: r.name, keep=True),
    Column("VERSION", lambda r: str(r.version), right=True),
    Column("SIZE", lambda r: size(r.size_bytes), right=True),
    Column("OWN", lambda r: "" if r.own_bytes is msgspec.UNSET else size(r.own_bytes), right=True),
    Column("SHARED", lambda r: "" if r.shared_bytes is msgspec.UNSET else size(r.shared_bytes), right=True),
    Column("CHANGED", lambda r: moment(r.time_s)),
    Column("TAGS", lambda r: ", ".join(r.image_tags)),
    Column("NOTES", lambda r: ", ".join(_notes(r))),
)
_VERSION_COLUMNS = (
    Column("VERSION", lambda r: str(r.version), right=True, keep=True),
    Column("PUBLISHED", lambda r: moment(r.time_s)),
    Column("CHANGED", lambda r: "" if r.changed_bytes is None else size(r.changed_bytes), right=True),
    Column("SIZE", lambda r: size(r.size_bytes), right=True),
    Column("TAGS", lambda r: ", ".join(r.tags)),
    Column("NOTE", lambda r: r.note),
)
_DIFF_COLUMNS = (
    Column("FROM BYTE", lambda r: str(r.offset), right=True, keep=True),
    Column("DIFFERS", lambda r: size(r.size_bytes), right=True),
)
_DAMAGE_COLUMNS = (
    Column("IMAGES", lambda r: ", ".join(r.images)),
    Column("PROBLEM", lambda r: r.problem),
    Column("OBJECT", lambda r: r.key),
)


def _report_omissions(version: ImageVersion) -> None:
    if left := version.modified_bytes:
        say(f"without the {size(left)} modified since; luc image commit {version.name} publishes them")


def _notes(row: ImageRow) -> list[str]:
    tags = [f"{tag}@{number}" for tag, number in row.tags.items()]
    about = row.about
    needs = "memory_min_mib" in about and f"needs {about['memory_min_mib']} MiB of memory"
    kinds = {
        "vm": "disk of a VM",
        "aside": "in the trash",
        "memory": "memory of a VM",
        "seal": "disk of a checkpoint",
        "job": "file of a job",
        "pin": "pinned for several sites",
    }
    kept = kinds.get(about.get("of", ""), f"template of {about['template']}" if "template" in about else "")
    return [note for note in (row.serving and "served", kept, *_boots(about), needs, *tags) if note]


def _boots(about: dict[str, str]) -> list[str]:
    """Labels for the boot properties that the import detected. A plain BIOS disk has none."""
    marks = {
        "CD": "cd" in about,
        "UEFI": about.get("firmware", "bios") != "bios",
        "Windows": "clock" in about and about.get("os") != "other",
    }
    return [mark for mark, found in marks.items() if found]


@command(image, "luc image build mini")
def build(name: Annotated[str, "What to build: mini, a tiny Linux for labs and tests."]) -> None:
    """Build an image from Debian's own packages, if it is not there or its sources have changed."""
    if name != "mini":
        raise InputError(f"luc cannot build an image named {name!r}", hint="luc image build mini")
    with ImageClient() as images:
        print(f"mini@{build_mini(images)} is built")


def build_mini(images: ImageClient) -> int:
    """Build the mini image if its sources have changed. Returns its version number."""
    from lucos.images.mini import READY, built_mini, sources_note

    note, latest = sources_note(), None
    with suppress(UnknownObject):
        latest = images.call(requests.ImageInfo("mini"))
    if latest and latest.note == note:
        return latest.version
    with built_mini(say) as (disk, memory_mib):
        request = requests.ImportImage(
            "mini", as_version=bool(latest), note=note, ready=READY, memory_min_mib=memory_mib
        )
        return images.import_disks(request, [disk])[0].version


@command(
    image,
    "luc image import debian-12.qcow2 --name debian",
    "luc image import https://cloud.example.org/debian-12.qcow2 --checksums SHA512SUMS",
    "luc image import appliance.ova --codec zstd",
    "luc image import /backup/disk.img --name old --format raw",
    name="import",
)
def import_(
    file: Annotated[
        str, "A raw, qcow2, vmdk, vdi, vhdx, VHD, OVA, VMA or ISO file (also compressed), URL or device."
    ],
    name: Annotated[str, "The image's name. Default: the file's name."] = "",
    format: Annotated[str, "raw, qcow2, vmdk, vdi or vhdx. Default: detect the format."] = "",
    codec: Annotated[str, "How to compress it: none, lz4 or zstd."] = "none",
    as_version: Annotated[bool, "Make it the next version of the image of that name."] = False,
    checksums: Annotated[
        str, "The checksum, or a list such as SHA256SUMS: a path, or a name beside FILE."
    ] = "",
    tags: NewTags = None,
) -> None:
    """Make an image from a disk file or a URL.

    The boot disk of an OVA becomes NAME, further disks NAME-2 and so on.
    Repeat the command to resume an interrupted download.
    """
    from lucos.images.formats import open_disks
    from lucos.images.formats.download import name_in, opened

    title = name_in(file)
    name, note = name or _name_of(Path(title)), f"from {title}"
    request = requests.ImportImage(name, (), as_version, codec, note, tags_of(tags))
    with ImageClient() as images, ExitStack() as held:
        images.import_disks(request, [])  # before a long download
        progress = held.enter_context(byte_bar(title))
        path = held.enter_context(opened(file, images.downloads_dir, progress, checksums))
        disks = open_disks(path, format, progress)
        for warning in (disk.warning for disk in disks if disk.warning):
            say(f"warning: {one_line(warning)}")
        for left in (disk.snapshots for disk in disks if disk.snapshots):
            say(f"its present state is read, without its snapshots: {one_line(', '.join(left))}")
        for left in (disk.left_out for disk in disks if disk.left_out):
            say(f"only the backup's disk is read, without {one_line(', '.join(left))}; see luc import")
        if as_version and len(disks) > 1:
            raise InputError("it has several disks, and a version has one", file=file)
        made = images.import_disks(request, disks, progress)
    for each in made:
        if as_version:
            print(f"imported {each.name}@{each.version}: {size(each.size_bytes)}")
            update_offer(images.agent_at(""), name)
        else:
            sizes = f"{size(each.size_bytes)}, of it {size(each.data_bytes)} data"
            print(f"imported {each.name}: {sizes}", *_boots(each.about), sep=", ")


def _name_of(file: Path) -> str:
    """The default image name for a file: disk.img.xz gives disk."""
    from lucos.images.formats.packed import SUFFIXES

    packed = file.suffix.lower() in SUFFIXES and Path(file.stem).suffix
    return Path(file.stem).stem if packed else file.stem


@command(
    image,
    "luc image export debian debian.qcow2",
    "luc image export debian@2 disk.img",
    "luc image export debian /dev/vg/web --force",
    "luc image export debian - | ssh h7 'cat > debian.img'",
)
def export(
    reference: Reference,
    file: Annotated[Path, "The file to write; its extension sets the format. Or a device, or - for a pipe."],
    format: Annotated[str, "raw, qcow2, vmdk, vdi or vhdx."] = "",
    force: Annotated[bool, "Overwrite an existing file or a device."] = False,
    salvage: Salvage = False,
) -> None:
    """Write a version as a disk file that any hypervisor boots."""
    from lucos.images.formats import export_disk, export_to_pipe
    from lucos.images.formats.qemu import check_format

    piped = str(file) == "-"
    if piped and sys.stdout.isatty():
        raise InputError("a terminal cannot show a disk", hint=f"luc image export {reference} - > FILE")
    request = requests.ExportImage(reference, salvage)
    with (
        ImageClient() as images,
        images.exported(request) as (version, disk),
        byte_bar(file.name) as progress,
    ):
        if piped:
            check_format(format or "raw")
            export_to_pipe(disk, sys.stdout.buffer, format, progress=progress)
        else:
            export_disk(disk, file, format, force=force, progress=progress)
    _report_omissions(version)
    fail_if_unreadable(file, disk.unreadable)
    if piped:
        return
    taken_bytes = disk.size_bytes if file.is_block_device() else file.stat().st_blocks * 512
    print(f"wrote {one_line(str(file))}, {size(taken_bytes)} on disk")


@command(
    image,
    "luc image ls",
    "luc image ls --all --usage",
    "luc image ls --tag prod",
    "luc image ls --format json",
    name="ls",
)
def image_ls(
    everything: Annotated[
        bool, typer.Option("--all", "-a", help="Also list the disks and memory of VMs.")
    ] = False,
    usage: Annotated[
        bool, typer.Option("--usage", help="Measure exclusive and shared space. This takes a while.")
    ] = False,
    tags: Annotated[
        list[str] | None, typer.Option("--tag", help="Only images with this tag; all, if you give several.")
    ] = None,
    local: Local = False,
    output: Output = Format.TABLE,
) -> None:
    """List the images of this host's cluster. Outside a cluster, list the local images."""
    with ImageClient() as images:
        found = images.call(requests.Images(everything, usage, tags_of(tags)))
        if not local:
            others = images.of_other_sites(requests.SiteImages(everything, tags_of(tags)))
            found.images.extend(without_namesakes(others.images) if output is Format.TABLE else others.images)
            warn_of_sites(others.errors)
    empty = "no image; luc image import FILE makes one of a disk file, luc image build mini a tiny Linux"
    if tags:
        empty = f"no image has the tag {' and '.join(tags)}; luc image tag NAME --add {tags[0]} tags one"
    show_rows(found.images, _IMAGE_COLUMNS, output, empty=empty)
    if found.hidden:
        say(f"not shown: {found.hidden} more, for the disks and saved memory of VMs; see luc image ls --all")


@command(image, "luc image show debian", "luc image show debian@2 --format json", name="show")
def info(reference: Reference, output: Output = Format.TABLE) -> None:
    """Show the details of an image or of one version."""
    with ImageClient() as images:
        found = images.call(requests.ImageInfo(reference))
    show(found, output, lambda: _disk_lines(found))


def _disk_lines(found: ImageDetails) -> list[str]:
    pairs = {
        "size": f"{size(found.size_bytes)}, of it {size(found.data_bytes)} data",
        "changed": moment(found.time_s),
        "note": found.note,
        "owner": found.owner,
        "tagged": ", ".join(found.image_tags),
        "tags": ", ".join(f"{tag}@{number}" for tag, number in found.tags.items()),
        "about": ", ".join(f"{key}: {value}" for key, value in found.about.items()),
        "served at": found.serving or "",
        "kept as": f"chunks of {size(found.chunk_bytes)}, compression {found.codec}, blob {found.blob}",
    }
    if found.modified_bytes:
        pairs["modified"] = f"{size(found.modified_bytes)}, not committed"
    return fact_lines(f"{found.name}@{found.version}", pairs)


@command(image, "luc image clone debian web", "luc image clone debian@2 web")
def clone(source: Reference, name: Annotated[str, "The new image's name."], tags: NewTags = None) -> None:
    """Copy an image instantly, without using more space."""
    with ImageClient() as images:
        found = images.call(requests.CloneImage(source, name, tags_of(tags)))
    _report_omissions(found)
    print(f"cloned {found.name}@{found.version} as {name}")


@command(image, "luc image restore web@3", "luc image restore web", name="restore")
def revert(reference: Reference, yes: Yes = False) -> None:
    """Make a version the latest again, and discard changes that were not committed.

    Later versions stay: luc image log lists them.
    """
    with ImageClient() as images:
        if not yes:
            found = images.call(requests.FindImage(reference))
            lost = "? uncommitted changes to its disk are lost" if found.has_disk else "?"
            confirm(f"revert {found.name} to {reference}{lost}", yes)
        latest = images.call(requests.RevertImage(reference))
    print(f"{latest.name}@{latest.version} is the latest version")
    update_offer(images.agent_at(""), latest.name)


@command(image, "luc image log debian", "luc image log debian --format json")
def log(name: Annotated[str, "The image."], output: Output = Format.TABLE) -> None:
    """List an image's versions, the latest first."""
    with ImageClient() as images:
        rows = images.call(requests.ImageVersions(name))
    show_rows(rows, _VERSION_COLUMNS, output)


@command(image, "luc image diff debian@1 debian@2", "luc image diff debian web --format json")
def diff(
    before: Reference,
    after: Reference,
    output: Output = Format.TABLE,
) -> None:
    """List where two versions differ."""
    with ImageClient() as images:
        found = images.call(requests.DiffImages(before, after))
        rows = found.ranges
        while found.next_offset:
            found = images.call(requests.DiffImages(found.before, found.after, found.next_offset))
            rows += found.ranges
    show_rows(rows, _DIFF_COLUMNS, output, empty="they are the same")
    if rows and output is Format.TABLE:
        print(f"\n{size(sum(row.size_bytes for row in rows))} in all")


@command(
    image, "luc image tag debian@2 stable", "luc image tag debian --add prod --add team=web --remove test"
)
def tag(
    reference: Reference,
    tag: Annotated[str, typer.Argument(help="The version's new name; NAME@TAG stands for it.")] = "",
    add: Annotated[list[str] | None, "A tag for the image, for luc image ls --tag."] = None,
    remove: Annotated[list[str] | None, "A tag to remove from the image."] = None,
) -> None:
    """Give a version a name, or change the tags of an image.

    A name that another version has moves here; luc image rm NAME@TAG removes it.
    """
    name = reference.partition("@")[0]
    if bool(tag) == bool(add or remove):
        hint = f"luc image tag {reference} stable names a version; --add prod tags the image"
        raise InputError("give either a TAG, or --add and --remove", hint=hint)
    if not tag and name != reference:
        raise InputError("--add and --remove are for an image with all its versions", hint=f"write {name}")
    with ImageClient() as images:
        if tag:
            found = images.call(requests.TagVersion(reference, tag))
            print(f"{found.name}@{tag} is version {found.version}")
        else:
            tags = images.call(requests.TagImage(name, tags_of(add), tags_of(remove)))
            print(f"{name} has the tags {', '.join(tags)}" if tags else f"{name} has no tags")
    update_offer(images.agent_at(""), name)


@command(image, "luc image rm web", "luc image rm web@3 --yes", "luc image rm web@stable")
def rm(
    reference: Reference,
    yes: Yes = False,
    all_sites: Annotated[bool, "Remove the image of this name in every autonomous site."] = False,
) -> None:
    """Remove an image, one of its versions, or a tag.

    Clones and other versions stay. luc image gc frees the space.
    """
    if all_sites:
        remove_in_all_sites(reference, yes)
        return
    name, at, which = reference.partition("@")
    is_tag = bool(at) and not which.isdecimal()
    with ImageClient() as images:
        if not (yes or is_tag):
            found = images.call(requests.FindImage(reference, to_delete=True))
            lost = ", and what was modified on its disk since" if found.has_disk else ""
            what = f"version {which} of {name}" if at else f"{name} with all its versions{lost}"
            confirm(f"remove {what}?", yes)
        found = images.call(requests.DeleteImage(reference))
    print(f"removed the tag {which}; {name}@{found.version} stays" if is_tag else f"removed {reference}")
    if not (at or yes):  # scripts expect no other output
        say("luc image gc frees its space")


@command(image, "luc image gc", "luc image gc --orphans")
def gc(
    orphans: Annotated[bool, "Also free data that only disks of removed hosts need."] = False,
    yes: Yes = False,
) -> None:
    """Free the space of removed images. Other images can stay in use."""
    with ImageClient() as images:
        if orphans and (pins := images.call(requests.Orphans())):
            hosts = ", ".join(sorted({host or "hosts of an earlier release" for host in pins.values()}))
            disks = counted(len(pins), "disk")
            confirm(f"give up the data of {disks} outside this cluster ({hosts})? that cannot be undone", yes)
            print(f"gave up {counted(images.call(requests.ReleaseOrphans(tuple(pins))), 'disk')}")
        done = images.call(requests.CollectImages(), "looking for unused data")
    print(f"gave back {size(done.size_bytes)}" if done.objects else "nothing to give back")
    if hosts := ", ".join(done.writers):
        say(f"an image is being written on {hosts}, so some data was kept: run luc image gc again later")
    if done.nameless_pins:
        say("disks of an earlier release keep data: once all hosts are upgraded, run luc image gc --orphans")


@command(image, "luc image verify", "luc image verify --repair")
def verify(
    repair: Annotated[bool, "Replace damaged chunks with good copies from other hosts or backups."] = False,
    output: Output = Format.TABLE,
) -> None:
    """Read back all images and list what is damaged.

    Exits with 6 if anything is.
    """
    with ImageClient() as images:
        found = images.call(requests.VerifyImages(repair), "reading all images")
    healthy = f"read {size(found.size_bytes)} in {found.objects:,} objects: all is whole"
    show_rows(found.damages, _DAMAGE_COLUMNS, output, empty=healthy)
    if found.more_damages:
        say(f"and {found.more_damages:,} more damaged objects")
    if found.damaged:
        raise OperationFailed(
            f"damaged: {', '.join(found.damaged)}",
            hint="import the same files again if luc image verify still finds damage"
            if repair
            else "luc image verify --repair",
        )


@command(image, "luc image pull debian --from paris")
def pull(
    cli: PlainCli,
    reference: Reference,
    site: Annotated[str, typer.Option("--from", help="The autonomous site that has the image.")],
    name: Annotated[str, "The image's name in this site. Default: the same name."] = "",
    as_version: Annotated[bool, "Make it the next version of the image of that name."] = False,
) -> None:
    """Copy an image from another autonomous site. Repeat the command to resume an interrupted copy."""
    if not site:
        raise InputError("--from needs the name of a site", hint="luc site ls lists the sites")
    here, there, name = cli.client, Client(cli.socket, site=site), name or reference.partition("@")[0]
    with working(f"pulling {name}") as tell:
        offer = there.call(requests.OfferImage(reference, here.site), on_event=tell)
        request = requests.PullImage(site, offer.ticket, name, offer.size_bytes, offer.note, as_version)
        pulled = here.call(request, on_event=tell)
    copied = (
        f"copied {name}@{pulled.version}: {size(offer.size_bytes)}, {size(pulled.sent_bytes)} transferred"
    )
    print(copied if pulled.changed else f"{name} is up to date")
    if as_version:
        update_offer(here, name)


command(image, "luc image fetch debian:13 --update")(fetch)
command(image, "luc image offer debian --for-sites tag:shop", "luc image offer debian --undo")(offer)
command(image, "luc image offers")(offers)
image.add_typer(source, name="source")
add_to(image)
