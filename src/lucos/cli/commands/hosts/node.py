"""Commands on hosts and on virtual environments as a whole: node, ve."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from lucos.agent import admin
from lucos.api import requests
from lucos.api.answers import DrainReport
from lucos.api.client import Client
from lucos.cli.commands.hosts.exposed_secrets import print_exposed_secrets
from lucos.cli.commands.hosts.keys import announce_ca_rotation, follow_change, print_client_steps
from lucos.cli.commands.hosts.rules import DryRun, change_rules
from lucos.cli.commands.power.bmc import bmc
from lucos.cli.commands.power.host_power import power
from lucos.cli.commands.vms.lifecycle import Selection, rm, run
from lucos.cli.commands.vms.status import find_info, show_info
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import (
    CONFIG,
    AddedTags,
    Local,
    RemovedTags,
    RestartVms,
    Tagged,
    WaitS,
    Watch,
    Yes,
    confirm,
    group,
    tags_of,
)
from lucos.cli.output.columns import NODE_COLUMNS, VE_COLUMNS, disks_copied
from lucos.cli.output.other_sites import rows_of_sites, site_columns
from lucos.cli.output.render import say, warn
from lucos.cli.signatures import command
from lucos.common.errors import InputError, LucError, OperationFailed
from lucos.common.plain import one_line
from lucos.model.rules.script import RulesChange

app = typer.Typer()
node = group("Hosts: list, drain, reboot, remove.", "luc host ls")
ve = group("Virtual environments.", "luc ve ls")
app.add_typer(node, name="host")
node.add_typer(power, name="power")
node.add_typer(bmc, name="bmc")
app.add_typer(ve, name="ve")


Ve = Annotated[str, typer.Argument(help="The VE.")]
Node = Annotated[str, typer.Argument(help="The host.")]


@command(node, "luc host ls", "luc host ls --format yaml", name="ls")
def node_ls(cli: Cli, local: Local = False) -> None:
    """List hosts: their state, their load, and what is wrong."""
    own, others = requests.Nodes(), requests.SiteNodes()
    rows = rows_of_sites(cli.client, lambda it: it.call(own, on_event=warn), others, warn, local=local)
    cli.show_rows(rows, site_columns(NODE_COLUMNS), empty="no host")


@command(node, "luc host show h2", name="show")
def host_show(cli: Cli, name: Node) -> None:
    """Show the details of a host, and its VMs."""
    show_info(cli, "host", name)


@command(ve, "luc ve ls", "luc ve ls --tag prod", name="ls")
def ve_ls(cli: Cli, tag: Tagged = None, local: Local = False) -> None:
    """List virtual environments, their running VMs, and the disk space of their stopped VMs."""
    own, others = requests.Ves(tags_of(tag)), requests.SiteVes(tags_of(tag))
    rows = rows_of_sites(cli.client, lambda it: it.call(own), others, warn, local=local)
    cli.show_rows(rows, site_columns(VE_COLUMNS), empty="no VE; luc run FILE starts one")


@command(ve, "luc ve show shop", name="show")
def ve_show(cli: Cli, name: Ve) -> None:
    """Show the details of a VE, and its VMs."""
    show_info(cli, "ve", name)


command(ve, "luc ve create shop.luc", name="create")(run)


@command(ve, "luc ve rm shop", name="rm")
def ve_rm(cli: Cli, name: Ve, yes: Yes = False) -> None:
    """Delete a VE with its disks and checkpoints. luc rm has more options."""
    rm(cli, Selection(find_info(cli, "ve", name).name), yes=yes)


@command(ve, "luc ve tag shop prod team=web", "luc ve tag shop --remove prod", name="tag")
def ve_tag(cli: Cli, name: Ve, tags: AddedTags = None, remove: RemovedTags = None) -> None:
    """Add or remove tags of a VE. With --tag, commands such as luc ps and luc stop select by them."""
    outcome = cli.act(requests.TagVe(name, tags_of(tags), tags_of(remove)), f"tagging {name}")
    cli.show(outcome, lambda: [f"{outcome.vm} {outcome.note}"])


@command(node, "luc host tag h2 gpu rack=r1", "luc host tag h2 --remove gpu", name="tag")
def node_tag(
    cli: Cli,
    name: Node,
    tags: AddedTags = None,
    remove: RemovedTags = None,
    yes: Yes = False,
    dry_run: DryRun = False,
) -> None:
    """Add or remove tags of a host, after showing the plan. In rules, $tag.gpu is the hosts tagged gpu."""
    change = RulesChange(host=name.lower(), add=tags_of(tags), remove=tags_of(remove))
    change_rules(cli, change, yes, dry_run, False)


@command(node, "luc host drain h2", "luc host drain h2 --timeout 120 --watch")
def drain(
    cli: Cli,
    name: Node,
    wait: Annotated[bool, "Wait until no VMs or disks are left on the host."] = True,
    restart_vms: RestartVms = False,
    timeout_s: WaitS = None,
    watch: Watch = False,
) -> None:
    """Live-migrate all VMs off a host, and place no new VMs on it."""
    request = requests.Drain(name, wait, timeout_s, restart_vms)
    report = cli.act(request, f"draining {name}", watch)
    cli.show(report, lambda: _drain_lines(report, waited=wait))
    if report.stuck:
        raise OperationFailed(
            f"could not leave {report.node}: {', '.join(report.stuck)}",
            hint=(
                "VMs migrate when other hosts have capacity and the rules allow it, disks when they "
                f"can be copied; luc host undrain {report.node} lets it take VMs again"
            ),
        )


def _drain_lines(report: DrainReport, *, waited: bool) -> list[str]:
    lines = [f"{vm} left {report.node}" for vm in report.moved]
    lines += disks_copied(report.disk_mib, "copied")
    lines += [f"{vm} stays on {report.node}: {why}" for vm, why in report.stuck.items()]
    if waited and not report.stuck:
        lines.append(f"{report.node} is empty; luc host undrain {report.node} lets it take VMs again")
    return lines or [f"{report.node} is draining"]


@command(node, "luc host undrain h2")
def undrain(cli: PlainCli, name: Node) -> None:
    """Let a drained host take VMs again."""
    cli.call(requests.Undrain(name))
    print(f"{name} takes VMs again")


@command(node, "luc host reboot h2", "luc host reboot h1 --downtime --yes")
def reboot(
    cli: PlainCli,
    name: Node,
    downtime: Annotated[bool, "Reboot even if VMs or the registry must wait for the host."] = False,
    restart_vms: RestartVms = False,
    ignore: Annotated[
        list[str] | None, typer.Option(metavar="CHECK", help="A check of luc doctor that may fail.")
    ] = None,
    yes: Yes = False,
) -> None:
    """Drain a host, reboot it, and let it take VMs again once it is healthy."""
    request = partial(requests.RestartHost, name, tuple(ignore or ()), downtime, restart_vms=restart_vms)
    say(one_line(cli.call(request(dry_run=True))))
    confirm(f"reboot {name}?", yes)
    print(one_line(cli.act(request(), f"rebooting {name}", watch=True)))


@command(node, "luc host set-site lyon", name="set-site")
def set_site(
    site: Annotated[str, "The site that this host is in."],
    yes: Yes = False,
    config: Annotated[Path, "The configuration of this host."] = CONFIG,
) -> None:
    """Correct this host's site. Its agent restarts, and its VMs keep running."""
    print(admin.set_site(config, site, partial(confirm, yes=yes)))


@command(node, "luc host readdress 192.0.2.7", "luc host readdress h1=192.0.2.7 h2=192.0.2.8 h3=192.0.2.9")
def readdress(
    addresses: Annotated[
        list[str] | None,
        typer.Argument(help="This host's new IP address, or HOST=ADDRESS for each renumbered host."),
    ] = None,
    migration_address: Annotated[
        str | None, 'The new address for incoming migrations; "" for the main address.'
    ] = None,
    storage_address: Annotated[
        str | None, 'The new address for disks and images; "" for the main address.'
    ] = None,
    cancel: Annotated[bool, "Withdraw a change that still waits."] = False,
    yes: Yes = False,
    config: Annotated[Path, "The configuration of this host."] = CONFIG,
) -> None:
    """Change this host's IP address in the cluster, before or after its network settings have changed.

    If the host does not have the address yet, the change waits for it. Repeat an interrupted command.
    """
    if not cancel:
        admin.readdress(
            config, addresses or (), migration_address, storage_address, partial(confirm, yes=yes)
        )
    elif addresses or migration_address is not None or storage_address is not None:
        raise InputError("--cancel takes no address", hint="luc host readdress --cancel")
    else:
        print(admin.cancel_readdress(config))


@command(node, "luc host stop-agent --yes --socket /run/luc/agent.sock", name="stop-agent")
def leave(cli: PlainCli, yes: Yes = False) -> None:
    """Stop the agent. To remove its host from the cluster, use luc cluster leave."""
    confirm(f"take the host of {cli.client.path} out of the cluster?", yes)
    cli.call(requests.Leave())
    print("the host left")


def print_losses(client: Client, node: str, fate: str) -> bool:
    """Print the data that exists only on this host. Returns whether there is any."""
    losses = client.call(requests.Losses(node))
    if losses:
        say(f"only {node or 'this host'} has this data, which {fate}:")
    for loss in losses:
        say(f"  {one_line(loss)}")
    return bool(losses)


@command(node, "luc host rm h3 --yes", name="rm")
def remove(cli: PlainCli, name: Node, yes: Yes = False) -> None:
    """Remove a permanently lost host, and rotate all keys. If the host returns, it must join again."""
    lost = print_losses(cli.client, name, "goes with it, unless it joins again with its disks")
    announce_ca_rotation(cli.client)
    confirm(
        f"is {name} permanently off{', and is that given up' if lost else ''}? all hosts then forget it", yes
    )
    # Another host may first have to replace it as a voter.
    cli.call(requests.Remove(name))
    print(f"{name} is out of the cluster", flush=True)
    try:
        if follow_change(cli.client):
            print(f"all keys have changed: {name} can no longer connect to the cluster as a host", flush=True)
            print_client_steps(cli.client)
    except LucError as error:
        say(f"warning: {error.message}" + (f"\nhint: {error.hint}" if error.hint else ""))
    finally:
        print_exposed_secrets(cli.client, name)
