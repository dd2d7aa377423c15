"""`luc doctor`: prints faults, and the commands that repair them."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from lucos import __version__
from lucos.agent import admin
from lucos.api import requests
from lucos.api.answers import Finding, Status
from lucos.api.client import Client, find_login
from lucos.cli.commands.placement.losses import examine_losses
from lucos.cli.invocation import Cli
from lucos.cli.options import CONFIG
from lucos.cli.output.render import paint, say
from lucos.cli.signatures import command
from lucos.common.errors import LucError, OperationFailed, UnknownObject
from lucos.common.plain import counted, one_line

app = typer.Typer()

PING_S = 10.0
ANSWER_S = 60.0

_STYLES = {Status.OK: "green", Status.WARNING: "yellow", Status.ERROR: "red"}


@command(app, "luc doctor", "luc doctor --all", "luc doctor --burn-in", "luc doctor --all --bundle")
def doctor(
    cli: Cli,
    everyone: Annotated[bool, typer.Option("--all", help="Let every host check itself too.")] = False,
    bundle: Annotated[bool, "Also write a support archive, without secrets, to this folder."] = False,
    burn_in: Annotated[bool, "Also migrate a test guest through all hosts, and measure speeds."] = False,
    config: Annotated[Path, "The configuration of this host's agent."] = CONFIG,
) -> None:
    """Check this host and its connections to others, and name the command that repairs each fault.

    It needs neither an agent nor a registry. It exits with 6 if it finds an error.
    """
    asked = cli.client.path if Client.default_site else cli.socket or find_login()
    findings = examine(config, asked, everyone=everyone)
    if burn_in:
        findings += _burn_in(asked or admin.agent_socket(config))
    cli.show(findings, lambda: [*lines(findings), "", summary(findings)])
    if bundle:
        from lucos.cli.support_bundle import write_bundle

        own = admin.agent_socket(config)
        is_local = asked in ("", own) and not Client.default_site
        path = write_bundle(findings, asked or own, config if is_local else None)
        say(f"wrote {path}: it has names and addresses, but no keys, passwords or VE files")
    if any(finding.status is Status.ERROR for finding in findings):
        raise typer.Exit(OperationFailed.exit_code)


def _burn_in(socket: str) -> list[Finding]:
    from lucos.cli.commands.hosts.burn_in import BurnIn
    from lucos.cli.commands.storage.image import build_mini
    from lucos.cli.image_client import ImageClient

    try:
        Client(socket).call(requests.ImageInfo("mini"))
    except UnknownObject:
        with ImageClient() as images:
            build_mini(images)
    return BurnIn(Client(socket), say).run()


def check_after_setup(config: Path) -> None:
    """Print failed checks and a summary, at the end of `luc cluster create` and `luc cluster join`."""
    admin.await_peers(config, say)
    findings = examine(config)
    for line in lines([finding for finding in findings if finding.status is not Status.OK]):
        say(line)
    say(f"luc doctor: {summary(findings)}")


def examine(config: Path, socket: str = "", *, everyone: bool = False) -> list[Finding]:
    """Run the agent's checks, which cover other hosts. Without an agent, run only local checks."""
    own = admin.agent_socket(config)
    try:
        client = Client(socket or own)
        running = client.call(requests.Ping(), answer_timeout_s=PING_S)
        found = client.call(requests.Doctor(everyone), answer_timeout_s=ANSWER_S)
    except LucError:
        if Client.default_site or socket not in ("", own):
            raise
        if everyone:
            say("warning: --all needs this host's agent, so only this host is checked")
        return admin.examine(config)
    agent = admin.judge_version(str(running["version"]), __version__)
    return [
        msgspec.structs.replace(agent, node=str(running["node"]), check="agent"),
        *found,
        *examine_losses(client, str(running["node"])),
    ]


def lines(findings: Sequence[Finding]) -> list[str]:
    """One line for each finding, followed by a line with its fix."""
    hosts = max((len(finding.node) for finding in findings), default=0)
    checks = max((len(finding.check) for finding in findings), default=0)
    told = []
    for finding in findings:
        status = paint(f"{finding.status:<7}", _STYLES[finding.status], sys.stdout)
        told.append(f"{finding.node:<{hosts}}  {finding.check:<{checks}}  {status}  {one_line(finding.text)}")
        if finding.fix:
            fix = f"{paint('to repair:', 'cyan', sys.stdout)} {one_line(finding.fix)}"
            told.append(f"{'':<{hosts + checks + 11}}  {fix}")
    return told


def summary(findings: Sequence[Finding]) -> str:
    """`15 checks: 1 error, 2 warnings`."""
    counts = Counter(finding.status for finding in findings)
    wrong = [counted(counts[status], status) for status in (Status.ERROR, Status.WARNING) if counts[status]]
    return f"{counted(len(findings), 'check')}: {', '.join(wrong) or 'all is well'}"
