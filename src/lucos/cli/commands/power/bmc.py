"""The group luc host bmc."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.answers import BmcRow
from lucos.cli.commands.hosts.alert import read_secret
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import Yes, confirm, group
from lucos.cli.output.render import Column, say
from lucos.cli.signatures import command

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


@command(
    bmc,
    "luc host bmc set h6 redfish://10.0.9.6 --user luc",
    "luc host bmc set h7 ipmi://10.0.9.7 --user luc --secret-file password.txt",
    "luc host bmc set h8 wol://eno1",
    name="set",
)
def set_bmc(
    cli: Cli,
    host: Host,
    address: Annotated[str, "redfish://ADDRESS, ipmi://ADDRESS or wol://NIC."],
    user: Annotated[str, "A BMC user with the Operator role."] = "",
    secret_file: Annotated[Path | None, "A file with the password. Default: a prompt, or stdin."] = None,
    fingerprint: Annotated[
        str, typer.Option(help="The SHA-256 of the Redfish certificate.", show_default="ask")
    ] = "",
    force: Annotated[bool, "Accept another UUID, or a NIC that ethtool cannot arm."] = False,
    yes: Yes = False,
) -> None:
    """Check a host's BMC from another host, and store it."""
    doing = f"checking the BMC of {host}"
    if not fingerprint and (fingerprint := cli.act(requests.BmcCertificate(host, address), doing)):
        confirm(f"trust the certificate of {address}, with SHA-256 {fingerprint}?", yes)
    password = read_secret("the password", secret_file) if user or secret_file else ""
    row = cli.act(requests.SetBmc(host, address, user, password, fingerprint, force), doing)
    doubt = (
        f"not verified that it wakes {host}; while you can reach its power button, "
        f"try luc host power off {host}, then luc host power on {host}"
    )
    cli.show(row, lambda: [_reading(row), *([] if row.verified else [doubt])])


@command(bmc, "luc host bmc ls", name="ls")
def list_bmcs(cli: Cli) -> None:
    """List the stored BMCs, without contacting them."""
    cli.show_rows(cli.call(requests.Bmcs()), _COLUMNS, empty="no BMC")


@command(bmc, "luc host bmc check h6", name="check")
def check_bmc(cli: Cli, host: Host) -> None:
    """Log in to a host's BMC, and show the power state and the watts."""
    row = cli.act(requests.CheckBmc(host), f"checking the BMC of {host}")
    cli.show(row, lambda: [_reading(row)])


@command(bmc, "luc host bmc rm h6", name="rm")
def remove_bmc(cli: PlainCli, host: Host) -> None:
    """Remove a host's BMC and its password."""
    cli.call(requests.RemoveBmc(host))
    say(f"removed the BMC of {host}")
