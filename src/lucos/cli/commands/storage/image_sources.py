"""`luc image fetch` and `luc image source`: the catalogue of published images."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.cli.commands.storage.image_sites import update_offer
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import group
from lucos.cli.output.render import Column, working
from lucos.cli.signatures import command

source = group("The catalogue of images that hosts download by name.", "luc image source ls")

Name = Annotated[str, typer.Argument(help="NAME:RELEASE, such as debian:13.")]
_COLUMNS = (
    Column("SOURCE", lambda r: r.name, keep=True),
    Column("IMAGE", lambda r: r.image),
    Column("URL", lambda r: r.url),
)


def fetch(
    cli: PlainCli,
    name: Name,
    update: Annotated[bool, "Store the publisher's latest build as the next version."] = False,
) -> None:
    """Download and verify an image of the catalogue. Repeat the command to resume."""
    with working(f"fetching {name}") as tell:
        image = cli.call(requests.FetchImage(name, update), on_event=tell)
    stored = f"{image.image}@{image.version}"
    if image.changed:
        print(f"downloaded and verified {stored}")
        update_offer(cli.client, image.image)
    else:
        print(
            f"{stored} is up to date" if update else f"{stored} is stored; --update looks for a newer build"
        )


@command(source, "luc image source ls")
def ls(cli: Cli) -> None:
    """List the catalogue."""
    cli.show_rows(cli.call(requests.Sources()), _COLUMNS)


@command(source, "luc image source add base:2 https://images.example.org/base.qcow2 --checksums SHA256SUMS")
def add(
    cli: PlainCli,
    name: Name,
    url: Annotated[str, typer.Argument(help="The image's URL. Default: the built-in URL.")] = "",
    checksums: Annotated[str, "A checksum list (an https URL, or a name beside URL), or the checksum."] = "",
) -> None:
    """Add a source, or change its URL. All users can start VMs from a source."""
    added = cli.call(requests.AddSource(name, url, checksums))
    print(f"added {added.name}; luc image fetch {added.name} --update downloads it now")


@command(source, "luc image source rm rocky:9")
def rm(cli: PlainCli, name: Name) -> None:
    """Remove a source from the catalogue. A downloaded image stays."""
    cli.call(requests.RemoveSource(name))
    print(f"removed {name.lower()}")
