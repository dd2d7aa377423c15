"""Commands on the disk that an image has on this machine: serve, commit, prefetch.

They are no operations of the API: the disk is a folder here, and this process serves it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from lucos.cli.commands.storage.image_sites import update_offer
from lucos.cli.image_client import ImageClient
from lucos.cli.output.columns import size
from lucos.cli.output.render import byte_bar, say
from lucos.cli.signatures import command
from lucos.common.errors import InputError

if TYPE_CHECKING:
    from lucos.disks.mirrors import Mirror
    from lucos.storage.library import Library

Reference = Annotated[str, typer.Argument(help="NAME, NAME@VERSION or NAME@TAG.")]


@contextmanager
def library(reference: str) -> Iterator[Library]:
    with ImageClient() as images:
        yield images.library(reference)


def add_to(image: typer.Typer) -> None:
    command(
        image,
        "luc image serve web --nbd unix:/run/web.sock",
        "luc image serve web --nbd tcp:127.0.0.1:10809 --read-only",
        "luc image serve web --fuse /mnt/images",
    )(serve)
    command(image, "luc image commit web", 'luc image commit web --note "with nginx"')(commit)
    command(image, "luc image prefetch web")(prefetch)


def serve(
    reference: Reference,
    nbd: Annotated[str, "Where to listen: unix:PATH or tcp:HOST:PORT."] = "",
    fuse: Annotated[Path | None, "Serve it as a file in this folder."] = None,
    read_only: Annotated[bool, "Refuse writes."] = False,
) -> None:
    """Serve an image as an NBD disk or as a file, until ctrl-C.

    Writes are kept locally, and are still there when the image is served again.
    luc image commit publishes them as the next version, even while the image is served.
    NAME@VERSION and NAME@TAG are read-only.
    """
    if bool(nbd) == bool(fuse):
        raise InputError("give either --nbd or --fuse", hint="luc image serve --help has examples")
    with library(reference) as images, images.disk(reference, read_only=read_only) as (name, mirror):
        if fuse:
            _serve_file(images, name, mirror, fuse)
        else:
            _serve_nbd(images, name, mirror, nbd)
        if "@" not in name and mirror.modified_bytes:
            say(f"{size(mirror.modified_bytes)} modified; luc image commit {name} publishes it")


def _serve_nbd(images: Library, name: str, mirror: Mirror, address: str) -> None:
    from lucos.actors.process import termination_event
    from lucos.disks.nbd.server import Export, NbdServer

    ended = termination_event()
    with (
        closing(NbdServer([Export("", mirror, read_only="@" in name)], address)) as server,
        images.answering(name, mirror, server.uri),
    ):
        _print_served(name, server.uri)
        ended.wait()


def _serve_file(images: Library, name: str, mirror: Mirror, folder: Path) -> None:
    """Serve the image through FUSE. Its other versions appear beside it, read-only."""
    from lucos.disks.fuse.filesystem import DISK, mount

    image = images.catalogue.get(name.partition("@")[0])
    place = f"{image.name}/{name.partition('@')[2] or DISK}"
    with images.answering(name, mirror, str(folder / place)):
        mount(
            folder,
            images.blobs,
            {image.name: image.blob},
            images.mounts_dir / name,
            disks={place: mirror},
            mounted=lambda: _print_served(name, str(folder / place)),
        )


def _print_served(name: str, where: str) -> None:
    print(where, flush=True)
    say(f"serving {name} to read{'' if '@' in name else ' and write'}; ctrl-C ends it")


def commit(
    name: Annotated[str, "The image."],
    note: Annotated[str, "A few words on what is new, for luc image log."] = "",
) -> None:
    """Publish the changes to an image's disk as its next version.

    The image may be in use by a running guest. The version is crash-consistent.
    """
    with library(name) as images:
        before = images.catalogue.resolve(name).version
        with byte_bar(name) as progress:
            version = images.commit(name, note, progress)
        if version.number == before.number:
            print(f"nothing was modified since {name}@{version.number}")
            return
        changed = images.blobs.changed_bytes(images.blobs.snapshot(before), images.blobs.snapshot(version))
        print(f"committed {name}@{version.number}: {size(changed)} changed")
    update_offer(ImageClient().agent_at(""), name)


def prefetch(reference: Reference) -> None:
    """Fetch all of an image now, so that its guest waits for nothing."""
    with library(reference) as images, byte_bar(reference) as progress:
        images.prefetch(reference, progress)
    print(f"all of {reference} is on this machine")
