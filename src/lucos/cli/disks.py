"""Commands on the disk that an image has on this machine: serve, commit, prefetch."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from lucos.cli.options import CONFIG, confirm, examples
from lucos.cli.render import byte_bar, say, working
from lucos.cli.rows import size
from lucos.errors import EnvironmentMissing, InputError, LucError, Refused
from lucos.model.volume import may_be_volume
from lucos.plain import counted

if TYPE_CHECKING:
    from lucos.images.library import Library
    from lucos.images.mirrors import Mirror

Reference = Annotated[str, typer.Argument(help="NAME, NAME@VERSION or NAME@TAG.")]


@contextmanager
def library(*references: str, older_will_do: bool = False) -> Iterator[Library]:
    """The images of this host's LUC; where there is none, or with `LUC_STATE`, those of this machine.

    Those of the `references` that are the disks of stopped VMs are brought up to date first.
    """
    from lucos.images.stores import StoreFailed

    try:
        images = _open_library()
    except StoreFailed as error:
        raise EnvironmentMissing(error.message, hint="LUC_STATE names another folder for images") from None
    with closing(images):
        for reference in filter(may_be_volume, references if images.blobs.node else ()):
            _bring_up_to_date(images, reference, older_will_do=older_will_do)
        yield images


def _bring_up_to_date(images: Library, name: str, *, older_will_do: bool) -> None:
    from lucos.api import requests
    from lucos.cli.control import act
    from lucos.images.serving.lives import Lives

    lives = Lives(images.blobs)
    try:
        act(requests.Store(name), f"bringing {name} to the store", False, "")
    except LucError as error:
        if not older_will_do and (isinstance(error, Refused) or lives.has_newer(name)):
            raise
    if lives.has_newer(name):
        say(f"{name} is as it was last stored, without what its VM has written since")


def _open_library() -> Library:
    from lucos.images.library import Library, default_state_dir

    if os.path.exists(CONFIG) and not os.environ.get("LUC_STATE"):
        if os.access(CONFIG, os.R_OK):
            from lucos.agent.config import load_config
            from lucos.agent.disks import open_images

            return open_images(load_config(CONFIG))
        say("these are images of your own; the LUC's need root: sudo luc image ...")
    return Library(default_state_dir())


def release_orphans(images: Library, yes: bool) -> None:
    """Release the pins of disks on hosts that are in the LUC no more."""
    from lucos.agent.config import load_config
    from lucos.agent.disks import member_names
    from lucos.images.blobs.pins import orphans

    if not images.blobs.node:
        raise InputError(
            "--orphans: these images belong to no LUC", hint="run it as root on a host of the LUC"
        )
    if pins := orphans(images.blobs, lambda: member_names(load_config(CONFIG))):
        hosts = ", ".join(sorted({host or "hosts of an earlier release" for host in pins.values()}))
        disks = counted(len(pins), "disk")
        confirm(f"give up the data of {disks} outside this LUC ({hosts})? that cannot be undone", yes)
        images.blobs.records.delete(pins)
        print(f"gave up {disks}")


def add_to(image: typer.Typer) -> None:
    image.command(
        epilog=examples(
            "luc image serve web --nbd unix:/run/web.sock",
            "luc image serve web --nbd tcp:127.0.0.1:10809 --read-only",
            "luc image serve web --fuse /mnt/images",
        )
    )(serve)
    image.command(epilog=examples("luc image commit web", 'luc image commit web --note "with nginx"'))(commit)
    image.command(epilog=examples("luc image prefetch web"))(prefetch)


def serve(
    reference: Reference,
    nbd: Annotated[str, typer.Option(help="Where to listen: unix:PATH or tcp:HOST:PORT.")] = "",
    fuse: Annotated[Path | None, typer.Option(help="Serve it as a file in this folder.")] = None,
    read_only: Annotated[bool, typer.Option("--read-only", help="Refuse writes.")] = False,
) -> None:
    """Serve an image as a disk to VMs and tools that speak NBD, or as a file, until ctrl-C.

    What is written stays here: serving the image again goes on from there, and
    luc image commit publishes it as the next version, also meanwhile.
    NAME@VERSION and NAME@TAG cannot be written.
    """
    if bool(nbd) == bool(fuse):
        raise InputError("an image is served in one way at a time", hint="give either --nbd or --fuse")
    with library(reference) as images, images.disk(reference, read_only=read_only) as (name, mirror):
        if fuse:
            _serve_file(images, name, mirror, fuse)
        else:
            _serve_nbd(images, name, mirror, nbd)
        if "@" not in name and mirror.modified_bytes:
            say(f"{size(mirror.modified_bytes)} modified; luc image commit {name} publishes it")


def _serve_nbd(images: Library, name: str, mirror: Mirror, address: str) -> None:
    from lucos.actors.process import asked_to_end
    from lucos.images.serving.nbd import Export, NbdServer

    ended = asked_to_end()
    with (
        closing(NbdServer([Export("", mirror, read_only="@" in name)], address)) as server,
        images.answering(name, mirror, server.uri),
    ):
        _say_served(name, server.uri)
        ended.wait()


def _serve_file(images: Library, name: str, mirror: Mirror, folder: Path) -> None:
    """The image's other versions are there too, to read."""
    from lucos.images.serving.fuse import DISK, mount

    image = images.catalogue.get(name.partition("@")[0])
    place = f"{image.name}/{name.partition('@')[2] or DISK}"
    with images.answering(name, mirror, str(folder / place)):
        mount(
            folder,
            images.blobs,
            {image.name: image.blob},
            images.mounts_dir / name,
            disks={place: mirror},
            mounted=lambda: _say_served(name, str(folder / place)),
        )


def _say_served(name: str, where: str) -> None:
    print(where, flush=True)
    say(f"serving {name} to read{'' if '@' in name else ' and write'}; ctrl-C ends it")


def commit(
    name: Annotated[str, typer.Argument(help="The image.")],
    note: Annotated[str, typer.Option(help="A few words on what is new, for luc image log.")] = "",
) -> None:
    """Publish what was modified on an image's disk as its next version.

    It may be served meanwhile, and its guest may run.
    The version is what the disk would be after a loss of power at that moment.
    """
    with library(name) as images, working(f"committing {name}"):
        before = images.catalogue.resolve(name).version
        version = images.commit(name, note)
        if version.number == before.number:
            print(f"nothing was modified since {name}@{version.number}")
            return
        changed = sum(size_bytes for _, size_bytes in images.diff(f"{name}@{before.number}", name))
        print(f"committed {name}@{version.number}: {size(changed)} changed")


def prefetch(reference: Reference) -> None:
    """Fetch all of an image now, so that its guest waits for nothing."""
    with library(reference) as images, byte_bar(reference) as progress:
        images.prefetch(reference, progress)
    print(f"all of {reference} is on this machine")
