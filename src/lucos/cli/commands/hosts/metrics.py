"""The command luc metrics."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.client import Client
from lucos.cli.options import Format, Socket, examples
from lucos.cli.output.render import show

app = typer.Typer()


@app.command(epilog=examples("luc metrics", "luc metrics --targets"))
def metrics(
    targets: Annotated[
        bool, typer.Option("--targets", help="List all hosts instead, for Prometheus's file_sd_configs.")
    ] = False,
    socket: Socket = "",
) -> None:
    """Print the metrics of this host and its VMs, as Prometheus reads them."""
    if targets:
        show(Client(socket).call(requests.ScrapeTargets()), Format.JSON, list)
    else:
        sys.stdout.buffer.write(Client(socket).call(requests.Metrics()).encode())
