"""`luc deploy`: many VMs from one file, on real or simulated hosts."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from lucos.api import requests
from lucos.cli.invocation import Cli
from lucos.cli.options import ForAll, Watch, memory_option
from lucos.cli.output.render import say, working
from lucos.cli.signatures import command
from lucos.cli.ve_files import packed
from lucos.common.errors import InputError, OperationFailed
from lucos.common.plain import counted, listed, one_line
from lucos.environments.vefile.options import reading_of
from lucos.model import Outcome

app = typer.Typer()


@command(app, "luc deploy storm.luc --watch", "luc deploy storm.luc --simulated --count 5000 --hosts 500")
def deploy(
    cli: Cli,
    file: Annotated[Path, "The VE file (.luc)."],
    watch: Watch = False,
    count: Annotated[int | None, typer.Option(min=1, help="Override each count in the file.")] = None,
    simulated: Annotated[bool, "Deploy on simulated hosts."] = False,
    hosts: Annotated[
        int | None,
        typer.Option(min=1, max=2000, help="The number of simulated hosts.", show_default="1 for 20 VMs"),
    ] = None,
    cores: Annotated[
        float | None,
        typer.Option("--cpus", min=0.1, max=1024, help="Cores per simulated host.", show_default="8"),
    ] = None,
    memory_mib: Annotated[
        int | None, memory_option("Memory per simulated host; 32g by default.", 1, 2**24)
    ] = None,
    for_all: ForAll = False,
) -> None:
    """Start many VMs, a few at a time on each host, and wait until their guests answer.

    A VM that fails is retried on other hosts, and the deployment continues.
    """
    if not simulated and (hosts or cores or memory_mib):
        raise InputError("--hosts, --cpus and --memory describe simulated hosts", hint="add --simulated")
    name, described, notes, _ = packed(file, for_all=for_all)
    for path in notes:
        say(f"{name}: its VMs get what is in {one_line(path)}")
    with working("deploying", watch=watch) as tell:
        if simulated:
            from lucos.environments.vefile.reader import parse_fleet
            from lucos.simulator.fleets import deploy_simulated, simulated_hosts, unplugged

            reading = reading_of(described)
            fleet = parse_fleet(described.text, file=described.name, reading=reading, count=count or 0)
            for note in (*reading.notes, *reading.warnings):
                say(one_line(note))
            luc = simulated_hosts(hosts or -(-len(fleet.ve.vms) // 20), cores or 8, memory_mib or 32768)
            outcomes = deploy_simulated(luc, unplugged(fleet), tell)
        else:
            request = requests.Deploy(file=described, count=count or 0)
            try:
                outcomes = cli.call(request, on_event=tell)
            except KeyboardInterrupt:
                say(f"no more VMs start; if some are up, they stay until luc rm {name}")
                raise
    cli.show(outcomes, lambda: _summary(name, outcomes, "simulated host" if simulated else "host"))
    if failed := sum(not outcome.ok for outcome in outcomes):
        hint = f"luc start {name} tries them again"
        raise OperationFailed(f"{failed:,} of {len(outcomes):,} VMs did not start", hint=hint)


def _summary(name: str, outcomes: list[Outcome], host: str) -> list[str]:
    up = [outcome for outcome in outcomes if outcome.ok]
    alike: dict[str, list[str]] = {}
    for outcome in outcomes:
        alike.setdefault(outcome.error or outcome.note, []).append(outcome.vm)
    hosts, took_s = counted(len({each.node for each in up}), host), max(each.duration_s for each in up)
    return [
        *(f"{listed(vms)}: {one_line(why)}" for why, vms in alike.items() if why),
        f"{name}: {counted(len(up), 'VM')} up on {hosts} after {took_s:.1f} s",
    ]
