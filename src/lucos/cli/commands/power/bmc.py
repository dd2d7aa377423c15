"""The group luc host bmc."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.answers import BmcRow
from lucos.api.client import Client
from lucos.cli.commands.hosts.alert import read_secret
from lucos.cli.commands.vms.lifecycle import act
from lucos.cli.options import Format, Output, Socket, Yes, confirm, examples, group
from lucos.cli.output.render import Column, say, show, show_rows

bmc = group("The BMCs that switch hosts on: Redfish, IPMI or Wake-on-LAN.", "luc host bmc ls")

Host = Annotated[str, typer.Argument(help="The host.")]

_COLUMNS: tuple[Column, ...] = (
    Column("HOST", lambda row: row.node),
    Column("ADDRESS", lambda row: row.address),
    Column("USER", lambda row: row.user),
    Column("VERIFIED", lambda row: "yes" if row.verified else "no"),
    Column("ERROR", lambda row: row.error),
)


def _reading(row: BmcRow) -> str:
    if row.on is None:
        return f"{row.node}: {row.address} is in reach; Wake-on-LAN reports no power state"
    meter = "no power meter" if row.watts is None else f"{row.watts:.0f} W"
    return f"{row.node}: {row.address} answers: power is {'on' if row.on else 'off'}, {meter}"


@bmc.command(
    "set",
    epilog=examples(
        "luc host bmc set h6 redfish://10.0.9.6 --user luc",
        "luc host bmc set h7 ipmi://10.0.9.7 --user luc --secret-file password.txt",
        "luc host bmc set h8 wol://eno1",
    ),
)
def set_bmc(
    host: Host,
    address: Annotated[str, typer.Argument(help="redfish://ADDRESS, ipmi://ADDRESS or wol://NIC.")],
    user: Annotated[str, typer.Option(help="A BMC user with the Operator role.", show_default=False)] = "",
    secret_file: Annotated[
        Path | None, typer.Option(help="A file with the password. Default: a prompt, or stdin.")
    ] = None,
    fingerprint: Annotated[
        str, typer.Option(help="The SHA-256 of the Redfish certificate.", show_default="ask")
    ] = "",
    force: Annotated[
        bool, typer.Option("--force", help="Accept another UUID, or a NIC that ethtool cannot arm.")
    ] = False,
    yes: Yes = False,
    output: Output = Format.TABLE,
    socket: Socket = "",
) -> None:
    """Check a host's BMC from another host, and store it."""
    doing = f"checking the BMC of {host}"
    if not fingerprint and (fingerprint := act(requests.BmcCertificate(host, address), doing, False, socket)):
        confirm(f"trust the certificate of {address}, with SHA-256 {fingerprint}?", yes)
    password = read_secret("the password", secret_file) if user or secret_file else ""
    row = act(requests.SetBmc(host, address, user, password, fingerprint, force), doing, False, socket)
    doubt = (
        f"not verified that it wakes {host}; while you can reach its power button, "
        f"try luc host power off {host}, then luc host power on {host}"
    )
    show(row, output, lambda: [_reading(row), *([] if row.verified else [doubt])])


@bmc.command("ls", epilog=examples("luc host bmc ls"))
def list_bmcs(output: Output = Format.TABLE, socket: Socket = "") -> None:
    """List the stored BMCs, without contacting them."""
    show_rows(Client(socket).call(requests.Bmcs()), _COLUMNS, output, empty="no BMC")


@bmc.command("check", epilog=examples("luc host bmc check h6"))
def check_bmc(host: Host, output: Output = Format.TABLE, socket: Socket = "") -> None:
    """Log in to a host's BMC, and show the power state and the watts."""
    row = act(requests.CheckBmc(host), f"checking the BMC of {host}", False, socket)
    show(row, output, lambda: [_reading(row)])


@bmc.command("rm", epilog=examples("luc host bmc rm h6"))
def remove_bmc(host: Host, socket: Socket = "") -> None:
    """Remove a host's BMC and its password."""
    Client(socket).call(requests.RemoveBmc(host))
    say(f"removed the BMC of {host}")
