"""The command luc metrics."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from lucos.api import requests
from lucos.cli.invocation import PlainCli
from lucos.cli.options import Format
from lucos.cli.output.render import show
from lucos.cli.signatures import command

app = typer.Typer()


@command(app, "luc metrics", "luc metrics --targets")
def metrics(
    cli: PlainCli,
    targets: Annotated[bool, "List all hosts instead, for Prometheus's file_sd_configs."] = False,
) -> None:
    """Print the metrics of this host and its VMs, as Prometheus reads them."""
    if targets:
        show(cli.call(requests.ScrapeTargets()), Format.JSON, list)
    else:
        sys.stdout.buffer.write(cli.call(requests.Metrics()).encode())
