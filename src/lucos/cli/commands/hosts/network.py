"""luc lan, and the group luc network, whose commands `lucos.api.requests.rules` declares."""

from __future__ import annotations

from typing import Annotated

import typer

from lucos.api import requests
from lucos.cli.invocation import Cli
from lucos.cli.options import group
from lucos.cli.output.render import Column, fact_lines, rows_for_people
from lucos.cli.signatures import command
from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.model.vm.lan_filter import VLAN_MAX

app = typer.Typer()
network = group("Networks that uplinks must not reach, and the pool of subnets.", "luc network show")
app.add_typer(network, name="network")
lan = group("The LANs and VLANs that VMs can be on.", "luc lan add office --interface bond0 --vlan 20")
app.add_typer(lan, name="lan")

Name = Annotated[str, typer.Argument(help="The name of the LAN.")]

_LANS = (
    Column("NAME", lambda r: r.name),
    Column("INTERFACE", lambda r: r.interface or ("by host" if r.managed else "in agent.toml")),
    Column("VLAN", lambda r: str(r.vlan or "")),
    Column("SITE", lambda r: r.site),
    Column("READY", lambda r: f"{sum(it.state == 'ready' for it in r.hosts)} of {len(r.hosts)} hosts"),
    Column("VMS", lambda r: str(len(r.vms))),
    Column("PROBLEMS", lambda r: listed([it.host for it in r.hosts if it.problem], 3)),
)
_HOSTS = (
    Column("HOST", lambda r: r.host),
    Column("INTERFACE", lambda r: r.interface + (" (agent.toml)" if r.local else "")),
    Column("STATE", lambda r: r.state),
)


def _lines(row: requests.LanRow) -> list[str]:
    facts = {"interface": row.interface, "vlan": str(row.vlan or ""), "site": row.site}
    facts |= {"vms": listed(row.vms, 20), **{f"on {it.host}": it.problem for it in row.hosts if it.problem}}
    return [*fact_lines(f"lan {row.name}", facts), "", *rows_for_people(row.hosts, _HOSTS)]


@command(
    lan,
    "luc lan add office --interface bond0 --vlan 20",
    "luc lan add dmz --interface eth1 --interface h3=eno2 --site paris",
)
def add(
    cli: Cli,
    name: Name,
    interface: Annotated[
        list[str] | None, "A NIC, bond or bridge. HOST=NAME is for one host, and HOST= leaves it out."
    ] = None,
    vlan: Annotated[int | None, typer.Option(min=1, max=VLAN_MAX, help="A VLAN on the interface.")] = None,
    site: Annotated[str, "Only for the hosts of this site."] = "",
) -> None:
    """Add a LAN to the running hosts, and to those that join later.

    If a host fails or is cut off, all hosts roll back. Repeat the command to retry, or to change one host.
    """
    hosts = dict(text.rpartition("=")[::2] for text in interface or ())
    if len(hosts) < len(interface or ()):
        raise InputError("--interface gives a host two interfaces", hint="write HOST=NAME for each exception")
    request = requests.AddLan(name, hosts.pop("", ""), vlan or 0, site, hosts)
    row = cli.act(request, f"adding {name}")
    cli.show(row, lambda: _lines(row))


@command(lan, "luc lan ls")
def ls(cli: Cli) -> None:
    """List the LANs."""
    rows = cli.act(requests.Lans(), "asking the hosts")
    cli.show_rows(rows, _LANS, empty="no LAN; luc lan add NAME --interface eth1 adds one")


@command(lan, "luc lan show office", name="show")
def show_lan(cli: Cli, name: Name) -> None:
    """Show a LAN's VMs, and its state on each host."""
    if not name:
        raise InputError("the name of the LAN is missing", hint="luc lan ls lists the LANs")
    (row,) = cli.act(requests.Lans(name), "asking the hosts")
    cli.show(row, lambda: _lines(row))


@command(lan, "luc lan rm office")
def rm(cli: Cli, name: Name) -> None:
    """Remove a LAN that no VM uses."""
    cli.act(requests.RemoveLan(name), f"removing {name}")
    cli.show({"removed": name}, lambda: [f"removed the LAN {name}"])
