"""Commands on images: build, import, export, and all that concerns their versions."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from lucos.cli.disks import Reference, add_to, library, release_orphans
from lucos.cli.options import Format, Output, Yes, confirm, examples, group
from lucos.cli.render import Column, byte_bar, fact_lines, say, show, show_rows, working
from lucos.cli.rows import moment, size
from lucos.errors import InputError, OperationFailed, Refused
from lucos.plain import one_line

if TYPE_CHECKING:
    from lucos.images.blobs import Snapshot
    from lucos.images.blobs.catalogue import Named
    from lucos.images.library import Library

app = typer.Typer()
image = group("Versioned disk images, from which VMs boot.", "luc image ls")
app.add_typer(image, name="image")

_IMAGE_COLUMNS = (
    Column("IMAGE", lambda r: r["name"], keep=True),
    Column("VERSION", lambda r: str(r["version"]), right=True),
    Column("SIZE", lambda r: size(r["size_bytes"]), right=True),
    Column("OWN", lambda r: size(r["own_bytes"]) if "own_bytes" in r else "", right=True),
    Column("SHARED", lambda r: size(r["shared_bytes"]) if "shared_bytes" in r else "", right=True),
    Column("CHANGED", lambda r: moment(r["time_s"])),
    Column("NOTES", lambda r: ", ".join(_notes(r))),
)
_VERSION_COLUMNS = (
    Column("VERSION", lambda r: str(r["version"]), right=True, keep=True),
    Column("PUBLISHED", lambda r: moment(r["time_s"])),
    Column("CHANGED", lambda r: "" if r["changed_bytes"] is None else size(r["changed_bytes"]), right=True),
    Column("SIZE", lambda r: size(r["size_bytes"]), right=True),
    Column("TAGS", lambda r: ", ".join(r["tags"])),
    Column("NOTE", lambda r: r["note"]),
)
_DIFF_COLUMNS = (
    Column("FROM BYTE", lambda r: str(r["offset"]), right=True, keep=True),
    Column("DIFFERS", lambda r: size(r["size_bytes"]), right=True),
)
_DAMAGE_COLUMNS = (
    Column("IMAGES", lambda r: ", ".join(r.images)),
    Column("PROBLEM", lambda r: r.problem),
    Column("OBJECT", lambda r: r.key),
)


def _data_bytes(snapshot: Snapshot) -> int:
    return sum(size_bytes for _, size_bytes in snapshot.extents())


def _say_what_is_left_out(images: Library, reference: str) -> None:
    """Versions have nothing of what was written since to the image's disk."""
    if "@" not in reference and (left := images.modified_bytes(reference)):
        say(f"without the {size(left)} modified since; luc image commit {reference} publishes them")


def _notes(row: dict[str, Any]) -> list[str]:
    tags = [f"{tag}@{number}" for tag, number in row["tags"].items()]
    about = row["about"]
    needs = "memory_min_mib" in about and f"needs {about['memory_min_mib']} MiB of memory"
    kinds = {"vm": "disk of a VM", "aside": "set aside", "memory": "memory of a VM", "job": "file of a job"}
    kept = kinds.get(about.get("of", ""), "")
    return [note for note in (row["serving"] and "served", kept, *_boots(about), needs, *tags) if note]


def _boots(about: dict[str, str]) -> list[str]:
    """What the import found, unless that is an ordinary disk for a BIOS."""
    marks = {
        "CD": "cd" in about,
        "UEFI": about.get("firmware", "bios") != "bios",
        "Windows": "clock" in about,
    }
    return [mark for mark, found in marks.items() if found]


@image.command(epilog=examples("luc image build mini"))
def build(
    name: Annotated[str, typer.Argument(help="What to build: mini, a tiny Linux for labs and tests.")],
) -> None:
    """Build an image from Debian's own packages, if it is not there or its sources have changed."""
    if name != "mini":
        raise InputError(f"luc cannot build an image named {name!r}", hint="luc image build mini")
    from lucos.images.mini import install_mini

    with library() as images:
        version = install_mini(images, progress=say)
    print(f"mini@{version.number} is built")


@image.command(
    "import",
    epilog=examples(
        "luc image import debian-12.qcow2 --name debian",
        "luc image import https://cloud.example.org/debian-12.qcow2 --checksums SHA512SUMS",
        "luc image import appliance.ova --codec zstd",
        "luc image import /backup/disk.img --name old --format raw",
    ),
)
def import_(
    file: Annotated[
        str,
        typer.Argument(
            help="A raw, qcow2, vmdk, vdi, vhdx, VHD, OVA or ISO file, packed or not; its URL; or a device."
        ),
    ],
    name: Annotated[str, typer.Option(help="The image's name. Default: the file's name.")] = "",
    format: Annotated[
        str, typer.Option(help="raw, qcow2, vmdk, vdi or vhdx. Default: detect the format.")
    ] = "",
    codec: Annotated[str, typer.Option(help="How to compress it: none, lz4 or zstd.")] = "none",
    as_version: Annotated[
        bool, typer.Option("--as-version", help="Make it the next version of the image of that name.")
    ] = False,
    checksums: Annotated[
        str, typer.Option(help="A list to compare the file with, as SHA256SUMS: a file, or beside FILE.")
    ] = "",
) -> None:
    """Make an image from a disk file or a URL.

    The boot disk of an OVA becomes NAME, further disks NAME-2 and so on.
    Repeat the command to resume an interrupted download.
    """
    from lucos.images.formats import open_disks
    from lucos.images.formats.fetching import name_in, opened

    title = name_in(file)
    with library(*[name] * as_version) as images, byte_bar(title) as progress, ExitStack() as held:
        name = name or _name_of(Path(title))
        if as_version:
            images.catalogue.get(name)
        else:
            images.check_free(name)
        path = held.enter_context(opened(file, images.downloads_dir, progress, checksums))
        disks = open_disks(path, format, progress)
        for left in (disk.snapshots for disk in disks if disk.snapshots):
            say(f"its present state is read, without its snapshots: {one_line(', '.join(left))}")
        note = f"from {title}"
        if as_version:
            if len(disks) > 1:
                raise InputError("it has several disks, and a version has one", file=file)
            version = images.put(name, disks[0], note=note, about={}, codec=codec, progress=progress)
            print(f"imported {name}@{version.number}: {size(version.size_bytes)}")
            return
        added = images.add(name, disks, codec=codec, note=note, progress=progress)
        for found in added:
            disk = images.open(found.name)
            sizes = f"{size(disk.size_bytes)}, of it {size(_data_bytes(disk))} data"
            print(f"imported {found.name}: {sizes}", *_boots(found.about), sep=", ")


def _name_of(file: Path) -> str:
    """disk.img.xz is called disk."""
    packed = file.suffix.lower() in (".xz", ".gz", ".zst", ".bz2", ".zip") and Path(file.stem).suffix
    return Path(file.stem).stem if packed else file.stem


@image.command(
    epilog=examples(
        "luc image export debian debian.qcow2",
        "luc image export debian@2 disk.img",
        "luc image export debian /dev/vg/web --force",
        "luc image export debian - | ssh h7 'cat > debian.img'",
    )
)
def export(
    reference: Reference,
    file: Annotated[
        Path,
        typer.Argument(help="The file to write; its ending says the format. Or a device, or - for a pipe."),
    ],
    format: Annotated[str, typer.Option(help="raw, qcow2, vmdk, vdi or vhdx.")] = "",
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file or a device.")] = False,
) -> None:
    """Write a version as a disk file that any hypervisor boots."""
    from lucos.images.formats import export_disk, export_to_pipe
    from lucos.images.formats.qemu import check_format

    piped = str(file) == "-"
    if piped and sys.stdout.isatty():
        raise InputError("a terminal cannot show a disk", hint=f"luc image export {reference} - > FILE")
    with library(reference) as images, byte_bar(file.name) as progress:
        disk = images.open(reference)
        if piped:
            check_format(format or "raw")
            export_to_pipe(disk, sys.stdout.buffer, format, progress=progress)
        else:
            export_disk(disk, file, format, force=force, progress=progress)
        _say_what_is_left_out(images, reference)
    if piped:
        return
    taken_bytes = disk.size_bytes if file.is_block_device() else file.stat().st_blocks * 512
    print(f"wrote {one_line(str(file))}, {size(taken_bytes)} on disk")


@image.command("ls", epilog=examples("luc image ls", "luc image ls --all --room", "luc image ls -o json"))
def image_ls(
    everything: Annotated[
        bool, typer.Option("--all", "-a", help="Also list the disks and memory of VMs.")
    ] = False,
    room: Annotated[
        bool, typer.Option("--room", help="Measure exclusive and shared space. This takes a while.")
    ] = False,
    output: Output = Format.TABLE,
) -> None:
    """List the images of this host's LUC. Outside a LUC, list the images of this machine."""
    from lucos.images.blobs.room import room_of

    with library() as images:
        found = [*images.catalogue.all()]
        shown = [image for image in found if everything or "of" not in image.about]
        rows = [_image_row(images, image) for image in shown]
        if room:
            taken = room_of(images.blobs, found)
            rows = [row | taken[row["name"]]._asdict() for row in rows]
    empty = "no image; luc image import FILE makes one of a disk file, luc image build mini a tiny Linux"
    show_rows(rows, _IMAGE_COLUMNS, output, empty=empty)
    if hidden := len(found) - len(shown):
        say(f"and {hidden} with disks and memory of VMs: luc image ls --all")


def _image_row(images: Library, found: Named) -> dict[str, Any]:
    latest = images.blobs.latest(found.blob)
    return {
        "name": found.name,
        "version": latest.number,
        "size_bytes": latest.size_bytes,
        "time_s": latest.time_s,
        "tags": images.catalogue.tags(found),
        "about": found.about,
        "serving": (serving := images.serving(found.name)) and serving.uri,
    }


@image.command(epilog=examples("luc image info debian", "luc image info debian@2 -o json"))
def info(reference: Reference, output: Output = Format.TABLE) -> None:
    """Show the details of an image or of one version."""
    with library(reference, older_will_do=True) as images:
        found, version = images.catalogue.resolve(reference)
        snapshot = images.blobs.open(version.blob, version.number)
        facts = {
            "name": found.name,
            "version": version.number,
            "size_bytes": version.size_bytes,
            "data_bytes": _data_bytes(snapshot),
            "time_s": version.time_s,
            "note": version.note,
            "tags": images.catalogue.tags(found),
            "about": found.about,
            "codec": version.codec,
            "chunk_bytes": version.chunk_bytes,
            "blob": found.blob,
            "serving": (serving := images.serving(found.name)) and serving.uri,
            "modified_bytes": images.modified_bytes(found.name),
        }
    show(facts, output, lambda: _disk_lines(facts))


def _disk_lines(facts: dict[str, Any]) -> list[str]:
    pairs = {
        "size": f"{size(facts['size_bytes'])}, of it {size(facts['data_bytes'])} data",
        "changed": moment(facts["time_s"]),
        "note": facts["note"],
        "tags": ", ".join(f"{tag}@{number}" for tag, number in facts["tags"].items()),
        "about": ", ".join(f"{key}: {value}" for key, value in facts["about"].items()),
        "served at": facts["serving"],
        "kept as": f"chunks of {size(facts['chunk_bytes'])}, packing {facts['codec']}, blob {facts['blob']}",
    }
    if facts["modified_bytes"]:
        pairs["modified"] = f"{size(facts['modified_bytes'])}, not committed"
    return fact_lines(f"{facts['name']}@{facts['version']}", pairs)


@image.command(epilog=examples("luc image clone debian web", "luc image clone debian@2 web"))
def clone(
    source: Reference,
    name: Annotated[str, typer.Argument(help="The new image's name.")],
) -> None:
    """Copy an image instantly, without using more space."""
    with library(source) as images:
        found = images.clone(source, name)
        _say_what_is_left_out(images, source)
    print(f"cloned {found.image.name}@{found.version.number} as {name}")


@image.command(epilog=examples("luc image revert web@3", "luc image revert web"))
def revert(reference: Reference, yes: Yes = False) -> None:
    """Make a version the latest again, and discard changes that were not committed.

    Later versions stay: luc image log lists them.
    """
    name = reference.partition("@")[0]
    with library(name) as images:
        images.catalogue.resolve(reference)
        lost = "? uncommitted changes to its disk are lost" if images.has_disk(name) else "?"
        confirm(f"revert {name} to {reference}{lost}", yes)
        version = images.revert(reference)
    print(f"{name}@{version.number} is the latest version")


@image.command(epilog=examples("luc image log debian", "luc image log debian -o json"))
def log(
    name: Annotated[str, typer.Argument(help="The image.")],
    output: Output = Format.TABLE,
) -> None:
    """List an image's versions, the latest first."""
    with library(name, older_will_do=True) as images:
        found = images.catalogue.get(name)
        tags = images.catalogue.tags(found)
        rows = [
            {
                "version": version.number,
                "time_s": version.time_s,
                "changed_bytes": images.changed_bytes(version),
                "size_bytes": version.size_bytes,
                "tags": [tag for tag, number in tags.items() if number == version.number],
                "note": version.note,
            }
            for version in images.blobs.log(found.blob)
        ]
    show_rows(rows, _VERSION_COLUMNS, output)


@image.command(epilog=examples("luc image diff debian@1 debian@2", "luc image diff debian web -o json"))
def diff(
    before: Reference,
    after: Reference,
    output: Output = Format.TABLE,
) -> None:
    """List where two versions differ."""
    with library(before, after) as images:
        found = images.diff(before, after)
        rows = [{"offset": offset, "size_bytes": size_bytes} for offset, size_bytes in found]
    show_rows(rows, _DIFF_COLUMNS, output, empty="they are the same")
    if rows and output is Format.TABLE:
        print(f"\n{size(sum(row['size_bytes'] for row in rows))} in all")


@image.command(epilog=examples("luc image tag debian stable", "luc image tag debian@2 stable"))
def tag(
    reference: Reference,
    tag: Annotated[str, typer.Argument(help="The version's new name; NAME@TAG stands for it.")],
) -> None:
    """Give a version a name.

    A tag that another version has moves here; luc image rm NAME@TAG removes it.
    """
    with library(reference) as images:
        found = images.catalogue.resolve(reference)
        images.catalogue.tag(reference, tag)
    print(f"{found.image.name}@{tag} is version {found.version.number}")


@image.command(epilog=examples("luc image rm web", "luc image rm web@3 --yes", "luc image rm web@stable"))
def rm(reference: Reference, yes: Yes = False) -> None:
    """Remove an image, one of its versions, or a tag.

    Clones and other versions stay. luc image gc frees the room.
    """
    name, at, which = reference.partition("@")
    with library() as images:
        found = images.catalogue.resolve(reference)
        if at and not which.isdecimal():
            images.catalogue.untag(name, which)
            print(f"removed the tag {which}; {name}@{found.version.number} stays")
        elif at:
            if images.blobs.node and found.image.about.get("of") == "vm":
                _check_in_no_checkpoint(f"{name}@{found.version.number}")
            confirm(f"remove version {which} of {name}?", yes)
            images.drop(reference)
            print(f"removed {reference}")
        else:
            images.check_unused(found.image)
            lost = ", and what was modified on its disk since" if images.has_disk(name) else ""
            confirm(f"remove {name} with all its versions{lost}?", yes)
            images.remove(name)
            print(f"removed {name}")
            if not yes:  # scripts expect no other output
                say("luc image gc frees its room")


def _check_in_no_checkpoint(version: str) -> None:
    from lucos.api import requests
    from lucos.api.client import Client

    for each in Client("").call(requests.Checkpoints()):
        if version in each.images.values():
            hint = f"luc checkpoints {each.ve} --rm {each.number} deletes that"
            raise Refused(f"checkpoint {each.number} of {each.ve} needs {version}", hint=hint)


@image.command(epilog=examples("luc image gc", "luc image gc --orphans"))
def gc(
    orphans: Annotated[
        bool, typer.Option("--orphans", help="Also give up what only disks of removed hosts need.")
    ] = False,
    yes: Yes = False,
) -> None:
    """Free the space of removed images. Other images can stay in use."""
    with library() as images:
        if orphans:
            release_orphans(images, yes)
        with working("looking for unused data"):
            done = images.collect()
        nameless = images.blobs.node and any(not pin.size_bytes for pin in images.blobs.records.list("pins/"))
    print(f"gave back {size(done.size_bytes)}" if done.objects else "nothing to give back")
    if done.waiting_for:
        hosts = ", ".join(sorted({writer.where for writer in done.waiting_for}))
        say(f"an image is being written on {hosts}, so some data was kept: run luc image gc again later")
    if nameless:
        say("disks of an earlier release keep data: once all hosts are upgraded, run luc image gc --orphans")


@image.command(epilog=examples("luc image verify", "luc image verify --repair"))
def verify(
    repair: Annotated[
        bool,
        typer.Option("--repair", help="Remove what is damaged. Then import the same files again."),
    ] = False,
    output: Output = Format.TABLE,
) -> None:
    """Read back all images and list what is damaged.

    Exits with 6 if anything is.
    """
    from lucos.images.blobs.repair import repair as make_good
    from lucos.images.blobs.verify import verify as read_all

    with library() as images, working("reading all images"):
        found = read_all(images.blobs)
        if repair and found.damages:
            make_good(images.blobs, found.damages)
    healthy = f"read {size(found.size_bytes)} in {found.objects:,} objects: all is whole"
    show_rows(found.damages, _DAMAGE_COLUMNS, output, empty=healthy)
    if lost := {name for damage in found.damages for name in damage.images}:
        raise OperationFailed(
            f"damaged: {', '.join(sorted(lost))}",
            hint="import the same files again" if repair else "luc image verify --repair",
        )


add_to(image)
