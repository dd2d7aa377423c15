"""Commands on labs (several hosts on this machine), and the demo that uses one."""

from __future__ import annotations

import os
from enum import StrEnum
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from lucos.cli.commands.hosts.driver import Driver, Program
from lucos.cli.commands.simulation.sim import Port, report_link
from lucos.cli.options import Format, Output, group, memory_option
from lucos.cli.output.columns import mib, state_style
from lucos.cli.output.render import Column, rows_for_people, say, show, show_rows
from lucos.cli.signatures import command
from lucos.common.errors import InputError

if TYPE_CHECKING:
    from lucos.lab import LabState
    from lucos.resources.schedulers.strategies import SchedulerSettings

app = typer.Typer()
lab = group("Labs: several hosts on this one machine, with real guests. Root only.", "luc lab up --hosts 4")
app.add_typer(lab, name="lab")

Name = Annotated[str, typer.Option("--name", envvar="LUC_LAB", help="The lab.")]
Host = Annotated[str, typer.Argument(help="A host of the lab: h1, h2, ...")]


class Registry(StrEnum):
    SQLITE = "sqlite"
    ETCD = "etcd"


class Part(StrEnum):
    AGENT = "agent"
    LIBVIRTD = "libvirtd"
    ETCD = "etcd"


_HOST_COLUMNS = (
    Column("HOST", lambda r: r.name, keep=True),
    Column("SITE", lambda r: r.site),
    Column("STATUS", lambda r: r.status, lambda r: state_style(r.status)),
    Column("ADDRESS", lambda r: r.address),
    Column("AGENT", lambda r: str(r.pids.get("agent", "-")), right=True),
    Column("GUESTS", lambda r: str(len(r.guests)), right=True),
    Column("SOCKET", lambda r: r.socket),
)


def _same(name: str) -> str:
    """The --name option that later commands need for this lab."""
    return "" if name == "lab" else f" --name {name}"


def _show(state: LabState, output: Format) -> None:
    head = (
        f"lab {state.name}: {len(state.hosts)} hosts, each {state.cpus:g} cores and {mib(state.memory_mib)}"
    )
    if state.sites > 1:
        head += f", on {state.sites} sites {state.rtt_ms:g} ms apart"
    if state.autonomous:
        head += f"; autonomous: {', '.join(state.autonomous)}"
    if state.registry == "etcd":
        members = [host.name for host in state.hosts if "etcd" in host.pids]
        head += f"; etcd runs on {', '.join(members) or 'none'}"
    show(state, output, lambda: [head, "", *rows_for_people(state.hosts, _HOST_COLUMNS)])


@command(lab, "luc lab up --hosts 4 --sites 2 --rtt-ms 10", "luc lab up --scheduler queue")
def up(
    nodes: Annotated[int, typer.Option("--hosts", help="The number of hosts.")] = 4,
    sites: Annotated[int, "The number of sites."] = 1,
    rtt_ms: Annotated[float, "Round trip between two sites, in milliseconds."] = 0.0,
    cpus: Annotated[float, "Cores that the VMs of one host share."] = 0.5,
    memory_mib: Annotated[int, memory_option("Memory that the VMs of one host share.")] = 1024,
    registry: Annotated[
        Registry, "Records in one SQLite file, or in etcd on the first three hosts."
    ] = Registry.SQLITE,
    scheduler: Annotated[str, "The scheduler, as scheduler.strategy names it."] = "dvms",
    queue_policy: Annotated[
        str, "The queue scheduler's policy, such as fcfs or mine.py:Policy."
    ] = "consolidation",
    table: Annotated[str, "The CSV file of a policy of your own."] = "",
    driver: Driver = "",
    program: Program = "",
    nat: Annotated[bool, "Put the last site behind NAT, with h1 as its relay."] = False,
    autonomous: Annotated[
        list[str] | None,
        typer.Option(metavar="SITE", help="An autonomous site, such as s2; may be repeated. Implies etcd."),
    ] = None,
    name: Name = "lab",
    output: Output = Format.TABLE,
) -> None:
    """Start a lab: hosts with a libvirtd and an agent each."""
    from lucos.lab import lab_together, lab_up

    state = lab_up(
        name,
        nodes=nodes,
        sites=sites,
        rtt_ms=rtt_ms,
        cpus=cpus,
        memory_mib=memory_mib,
        registry=registry.value,
        nat=nat,
        autonomous=autonomous or (),
        scheduler=_scheduler(scheduler, queue_policy, table),
        driver=driver,
        program=program,
        say=say,
    )
    lab_together(state)
    _show(state, output)


def _scheduler(strategy: str, queue_policy: str, table: str) -> SchedulerSettings:
    """Scheduler settings with copies of the policy's files: lab hosts reject user-writable files."""
    from msgspec.structs import replace

    from lucos.lab import QUICK_QUEUE
    from lucos.policies.runner import try_policy
    from lucos.policies.settings import OwnPolicySettings
    from lucos.policies.source import with_copies
    from lucos.resources.schedulers.queue import decide
    from lucos.resources.schedulers.strategies import SchedulerSettings

    queue = replace(QUICK_QUEUE, policy=replace(QUICK_QUEUE.policy, policy=queue_policy))
    if queue != QUICK_QUEUE and strategy != "queue":
        raise InputError("--queue-policy needs the scheduler queue", hint="add --scheduler queue")
    decide((), {}, queue.policy, 0.0)  # raises for an unknown policy name
    settings = SchedulerSettings(strategy, queue=queue)
    settings = replace(settings, policy=with_copies(settings.own_policy, OwnPolicySettings(table), Path))
    if table and not settings.own_policy:
        raise InputError("only a policy of your own reads --table", hint="add --scheduler mine.py:Policy")
    if settings.own_policy and (error := try_policy(settings.own_policy, settings.policy).error):
        raise InputError(error)
    return settings


@command(lab, "luc lab ls", "luc lab ls mylab --format json", name="ls")
def lab_ls(
    name: Annotated[str, typer.Argument(help="Show the hosts of this lab.", show_default=False)] = "",
    output: Output = Format.TABLE,
) -> None:
    """List labs, or the hosts of one."""
    from lucos.lab import lab_list, lab_state

    if name:
        _show(lab_state(name), output)
        return
    columns = (Column("LAB", str, keep=True),)
    show_rows(lab_list(), columns, output, empty="no lab; luc lab up starts one")


@command(lab, "luc lab web")
def web(port: Port = 0, name: Name = "lab") -> None:
    """Serve the lab's web UI to a local browser, until ctrl-C."""
    from lucos.lab.page import serve_page

    serve_page(name, port, report_link)


@command(lab, "luc lab shell h1")
def shell(host: Host, name: Name = "lab") -> None:
    """Open a shell inside a host."""
    from lucos.lab import lab_shell_argv

    argv = lab_shell_argv(name, host)
    os.environ.pop("LUC_SOCKET", None)  # the host has its own /run, and there its own agent
    os.execvp(argv[0], argv)


@command(
    lab,
    "luc lab cut h3",
    "luc lab cut s2",
    "luc lab cut h1 h2 --from-site s2",
    "luc lab cut h1 --from h2 --oneway",
)
def cut(
    hosts: Annotated[list[str], "The hosts or sites to cut off."],
    peers: Annotated[
        list[str] | None, typer.Option("--from", help="Only from this host; may be repeated.")
    ] = None,
    from_site: Annotated[str, "Only from the hosts of this site."] = "",
    oneway: Annotated[bool, "Drop only what the hosts send."] = False,
    name: Name = "lab",
) -> None:
    """Cut hosts or sites off the network, from all others or from some."""
    from lucos.lab import lab_cut

    lab_cut(name, hosts, peers=peers or (), from_site=from_site, oneway=oneway)
    print(f"{', '.join(hosts)} cut; luc lab heal{_same(name)} ends it")


@command(lab, "luc lab heal")
def heal(name: Name = "lab") -> None:
    """Heal all network partitions."""
    from lucos.lab import lab_heal

    lab_heal(name)
    print("all cuts are healed")


@command(lab, "luc lab kill h2", "luc lab kill h1 --only etcd")
def kill(
    host: Host, only: Annotated[Part | None, "Kill only this process."] = None, name: Name = "lab"
) -> None:
    """Kill a host as a power cut would: its agent, libvirtd and guests, or one part of it."""
    from lucos.lab import kill_agent, kill_etcd, kill_libvirtd, lab_kill

    if only is None:
        lab_kill(name, host)
        print(f"{host} is dead; luc lab revive {host}{_same(name)} starts it again, with the VMs left on it")
    else:
        {Part.AGENT: kill_agent, Part.LIBVIRTD: kill_libvirtd, Part.ETCD: kill_etcd}[only](name, host)
        print(f"{only.value} of {host} is dead; luc lab revive {host}{_same(name)} starts it again")


@command(lab, "luc lab revive h2")
def revive(host: Host, name: Name = "lab") -> None:
    """Restart a killed host, or its killed processes."""
    from lucos.lab import lab_revive, lab_seen

    lab_revive(name, host)
    print(f"{host} is back" if lab_seen(name, host) else f"{host} runs, but no other host sees it")


@command(lab, "luc lab down")
def down(name: Annotated[str, typer.Argument(envvar="LUC_LAB", help="The lab to remove.")] = "lab") -> None:
    """Remove a lab with its hosts and VMs. Its images and stored disks stay in the image store."""
    from lucos.lab import lab_down

    lab_down(name, say=say)


@command(lab, "luc lab campaign --faults 12", "luc lab campaign --seed 7 --report campaign.json")
def campaign(
    faults: Annotated[int, typer.Option(help="The number of faults to inject.", min=1)] = 60,
    seed: Annotated[int, "The random seed for the order of the faults."] = 1,
    report: Annotated[Path | None, "Write what happened as JSON."] = None,
) -> None:
    """Inject faults into a new lab while VEs run, and check that nothing is lost. Takes 30 s per fault."""
    import_module("lucos.lab.campaign").run_campaign(seed, faults, report, say)


@command(app, "luc demo", "luc demo --simulated --report demo-report.json")
def demo(
    simulated: Annotated[bool, "Without root or QEMU."] = False,
    report: Annotated[Path | None, "Also write the report as JSON."] = None,
) -> None:
    """Show an overload, a drain, a failover and a cut-off site, in a lab that is removed afterwards."""
    import_module("lucos.lab.demo").run_demo(simulated=simulated, report=report)
