"""`luc cluster upgrade`: a rolling upgrade of the cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from lucos.agent import admin
from lucos.cli.commands.vms.device_options import RestartVms
from lucos.cli.options import Socket
from lucos.cli.output.render import say
from lucos.cli.signatures import command
from lucos.common.plain import one_line

app = typer.Typer()


@command(
    app,
    "luc cluster upgrade ./luc_*.deb",
    "luc cluster upgrade luc.deb --reboot",
    "luc cluster upgrade luc.deb --ignore clock",
)
def upgrade(
    file: Annotated[list[Path], "The .deb package of LUC OS. Of several, the newest is used."],
    reboot: Annotated[bool, "Afterwards drain and reboot each host."] = False,
    restart_vms: RestartVms = False,
    ignore: Annotated[
        list[str] | None,
        typer.Option(metavar="CHECK", help="Continue even if this check of luc doctor fails."),
    ] = None,
    timeout_s: Annotated[
        float | None,
        typer.Option(
            "--health-timeout",
            min=1,
            help="Seconds in which a host must be healthy; 300, and 1800 after a reboot.",
        ),
    ] = None,
    only: Annotated[
        list[str] | None,
        typer.Option(metavar="SITE", help="Upgrade only this autonomous site. May be repeated."),
    ] = None,
    socket: Socket = "",
) -> None:
    """Upgrade one host at a time, this one last, while the VMs run (rolling upgrade).

    The upgrade stops at the first host that does not come back healthy. Repeat the command to continue.
    Autonomous sites take turns, this one last. Other sites need luc site login.
    """
    checks = tuple(check.strip().lower() for each in ignore or () for check in each.split(","))
    try:
        print(
            admin.upgrade(
                file,
                socket,
                lambda line: say(one_line(line)),
                reboot,
                checks,
                timeout_s,
                only or (),
                restart_vms,
            )
        )
    except KeyboardInterrupt:
        say(
            "interrupted; a host that has started its upgrade continues, or stays drained. The same "
            "command does the rest"
        )
        raise
