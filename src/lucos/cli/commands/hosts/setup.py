"""Commands that make a host part of a cluster: init, join, invite, agent."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from lucos.agent import admin
from lucos.api import requests
from lucos.api.answers import Invitation
from lucos.api.client import Client, find_login
from lucos.cli.backup_access import KeyFile, access_to
from lucos.cli.commands.hosts.driver import Driver, Program
from lucos.cli.invocation import Cli
from lucos.cli.options import CONFIG, DIRECTORY, RestartVms, Socket, Yes, confirm, group, tags_of
from lucos.cli.output.columns import moment
from lucos.cli.output.render import say
from lucos.cli.signatures import OptionGroup, command
from lucos.cli.site_choice import SELECTED
from lucos.common.errors import InputError, LucError, Refused
from lucos.common.plain import listed, one_line, plain
from lucos.model.site_selector import selector_of

app = typer.Typer()
cluster = group("Create, join, leave, upgrade or recover a cluster.", "luc cluster create")
app.add_typer(cluster, name="cluster")


Node = Annotated[
    str, typer.Option("--host", help="This host's name in the cluster.", show_default="its host name")
]
Listen = Annotated[
    str,
    typer.Option(
        help="The IP address at which other hosts reach this one.", show_default="detected automatically"
    ),
]
Site = Annotated[str, typer.Option(help="The site of this host.")]
MigrationAddress = Annotated[
    str, typer.Option(help="The IP address for incoming migrations.", show_default="that of --listen")
]
StorageAddress = Annotated[
    str, typer.Option(help="The IP address for disks and images.", show_default="that of --listen")
]
Lan = Annotated[
    list[str] | None,
    typer.Option(help="NAME=INTERFACE: a LAN that VMs can be on, at this bridge, interface or VLAN."),
]


class _Host(OptionGroup):
    def __init__(
        self,
        node: Node = "",
        listen: Listen = "",
        site: Site = "",
        migration_address: MigrationAddress = "",
        storage_address: StorageAddress = "",
        lan: Lan = None,
        driver: Driver = "",
        program: Program = "",
    ) -> None:
        self.options = admin.HostOptions(
            node=node,
            listen=listen,
            site=site,
            migration_address=migration_address,
            storage_address=storage_address,
            lans=tuple(lan or ()),
            driver=driver,
            program=program,
        )


@command(app, "luc agent --config /etc/luc/agent.toml")
def agent(config: Annotated[Path, "The configuration that luc cluster create wrote."] = CONFIG) -> None:
    """Run this host's agent until SIGTERM or ctrl-C."""
    admin.run_agent(config)


@command(
    cluster,
    "luc cluster create",
    "luc cluster create --site paris --listen 192.0.2.1 --migration-address 198.51.100.1",
    name="create",
)
def init(
    host: _Host,
    seed: Annotated[
        list[str] | None, "ADDRESS:PORT of a member, for a host that has copies of ca.* and keyring."
    ] = None,
    directory: Annotated[
        Path | None, typer.Option(help="Only write the files, into this folder.", show_default=str(DIRECTORY))
    ] = None,
    from_backup: Annotated[
        str,
        typer.Option(metavar="ADDRESS", help="Restore the cluster from its backup in this folder or bucket."),
    ] = "",
    backup: Annotated[str, typer.Option(help="The id of that backup.", show_default="the newest")] = "",
    key_file: KeyFile = None,
) -> None:
    """Create a cluster on this host, and print the join command for other hosts.

    On a host that is already a member, it only prints the join command again. Without systemd, or with --seed
    or --directory, it only writes keys and configuration.
    """
    options = host.options
    if (backup or key_file) and not from_backup:
        raise InputError("--backup and --key-file go with --from-backup", hint="add --from-backup ADDRESS")
    if from_backup and (seed or directory or not admin.has_systemd()):
        raise InputError("--from-backup starts the services: it needs systemd, and no --seed or --directory")
    if seed or directory or not admin.has_systemd():
        target = admin.write_files(directory or DIRECTORY, options, seed or (), print)
        print(f"wrote {target}; start the agent with: luc agent --config {target}")
        return
    socket = (
        _init_from_backup(from_backup, backup, key_file, options)
        if from_backup
        else admin.init(DIRECTORY, options, print)
    )
    _check()
    try:
        print(join_line(_invite(socket)))
    except Refused as error:  # this host joined an existing cluster, and is not a voter
        print(f"to add another host: {error.hint}")


@command(
    cluster,
    "luc cluster join 192.0.2.1 TOKEN",
    "luc cluster join h1:7410 TOKEN --site paris --lan office=eth1",
    "luc cluster join 192.0.2.1 TOKEN --site lyon --autonomous",
)
def join(
    address: Annotated[str, "The host that printed this line, with :PORT if not 7410."],
    token: Annotated[str, "The join token."],
    host: _Host,
    nat: Annotated[bool, "This host is behind NAT: ADDRESS relays for it. --autonomous detects NAT."] = False,
    witness: Annotated[bool, "Only vote in the registry: no VMs, images or CA key."] = False,
    autonomous: Annotated[bool, "Start a new --site that keeps working without its uplink."] = False,
    tag: Annotated[list[str] | None, "A tag of the new site. The invitation must have it."] = None,
) -> None:
    """Join this host to a cluster. luc cluster invite on another host prints the full command."""
    options, site = host.options, host.options["site"]
    tags = _site_tags(tag, autonomous=autonomous)
    if autonomous and witness:
        hint = "join the site's first host with --autonomous, then invite the witness from that host"
        raise InputError("a witness cannot start an autonomous site", hint=hint)
    if autonomous:
        _join_site(
            admin.init_site(DIRECTORY, options, address, token, print, tags), address, token, site, tags
        )
        return
    admin.join(DIRECTORY, options, address, token, print, nat=nat, witness=witness)
    if site and not witness:
        _explain_site(site)
    _check()


def _site_tags(typed: list[str] | None, *, autonomous: bool) -> tuple[str, ...]:
    if typed and not autonomous:
        raise InputError("--tag is for autonomous sites", hint="add --autonomous; luc host tag tags a host")
    return tags_of(typed)


def _show_tags(socket: str, site: str, wanted: tuple[str, ...]) -> None:
    (joined,) = Client(socket).call(requests.SelectSites(selector_of([site.lower()])))
    if joined.tags:
        print(f"its tags: {', '.join(joined.tags)}")
    if missing := sorted({*wanted} - {*joined.tags}):  # a repeated join may have another invitation
        hint = f"on the inviting host: luc site tag {site} {' '.join(missing)}"
        raise Refused(f"{site} has joined without the tag {listed(missing)}", hint=hint)


def _join_site(socket: str, address: str, token: str, site: str, tags: tuple[str, ...]) -> None:
    try:
        texts = Client(socket).call(requests.SiteJoin(address, token))
    except LucError:
        say(f"the join of {site} is incomplete: repeat this command to continue")
        raise
    print(f"{site} is an autonomous site now")
    for text in texts:
        print(plain(text))
    _show_tags(socket, site, tags)
    _check()
    with suppress(Refused):  # this host has no CA key
        print(f"to add hosts to {site}: {join_line(_invite(socket))}")


def _explain_site(site: str) -> None:
    with suppress(LucError):
        hosts = Client(admin.agent_socket(CONFIG)).call(requests.Nodes(quick=True))
        if any(host.site != site and not host.witness for host in hosts):
            say(one_line(f"{site} shares a registry with other sites: VMs fail over, but a cut can stop it"))
            say("a new site that joins with --autonomous works alone; failover stays in that site")


@command(cluster, "luc cluster invite", "luc cluster invite --site lyon --autonomous --tag shop")
def invite(
    cli: Cli,
    site: Annotated[str, typer.Option(help="The site of the new hosts.", show_default="this host's")] = "",
    autonomous: Annotated[bool, "For the first host of a new autonomous --site."] = False,
    tag: Annotated[list[str] | None, "Tag each site that joins with this token. May be repeated."] = None,
) -> None:
    """Print the join command for new hosts. Its token is valid for an hour."""
    if autonomous and not site:
        raise InputError("an autonomous site needs a name", hint="add --site NAME")
    tags = _site_tags(tag, autonomous=autonomous)
    if not (cli.socket or Client.default_site or os.environ.get("LUC_SOCKET") or find_login()):
        admin.share(DIRECTORY, say)
    invitation = cli.call(requests.Invite(tags))
    invitation = replace(invitation, site=site or invitation.site)
    if tags:
        say(f"each autonomous site that joins with this token is tagged {', '.join(tags)}")
    cli.show(invitation, lambda: [join_line(invitation, autonomous=autonomous)])


@command(cluster, "luc cluster leave", "luc cluster leave --yes --images")
def leave(
    yes: Yes = False,
    images: Annotated[bool, "Delete the images that this host keeps, too."] = False,
    force: Annotated[bool, "Leave even if the cluster is unreachable, or needs this host's images."] = False,
) -> None:
    """Remove this host from its cluster: stop its services, delete its keys.

    Run luc host drain first. The command waits until the cluster has a copy of all disks of this host.
    """
    if force:
        from lucos.cli.commands.hosts.node import print_losses

        try:
            print_losses(Client(""), "", "stays on its drive, and is lost to the cluster")
        except LucError:
            say(
                "the cluster does not answer: the disks on this host stay on its drive, and are lost "
                "to the cluster"
            )
    confirm("take this host out of its cluster?", yes)
    admin.leave(DIRECTORY, print, force=force, images=images)


@command(
    cluster,
    "luc cluster upgrade",
    "luc cluster upgrade ./luc_*.deb",
    "luc cluster upgrade --to 0.5.0 --reboot",
    "luc cluster upgrade luc.deb --ignore clock",
)
def upgrade(
    file: Annotated[
        list[Path] | None,
        typer.Argument(help="A .deb package; of several, the newest. Default: from this host's apt sources."),
    ] = None,
    to: Annotated[
        str, typer.Option(metavar="VERSION", help="Take this release or version from apt, not the newest.")
    ] = "",
    reboot: Annotated[bool, "Afterwards drain and reboot each host."] = False,
    downtime: Annotated[
        bool, "With --reboot: also reboot hosts that their site needs. VMs pause meanwhile."
    ] = False,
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

    def tell(line: str) -> None:
        say(one_line(line))

    if file and to:
        raise InputError("--to chooses a version from apt's sources", hint="omit either --to or the file")
    if Client.default_site:  # this site leads, and sends the package
        only, Client.default_site = [*(only or ()), Client.default_site], ""
    only = [*(only or ()), *(site.name for site in SELECTED.get())]
    checks = tuple(check.strip().lower() for each in ignore or () for check in each.split(","))
    try:
        print(
            admin.upgrade(
                file or (), socket, tell, reboot, checks, timeout_s, only, restart_vms, downtime, to
            )
        )
    except KeyboardInterrupt:
        say(
            "interrupted; a host that has started its upgrade continues, or stays drained. The same "
            "command does the rest"
        )
        raise


@command(cluster, "luc cluster recover", "luc cluster recover --yes")
def recover(
    yes: Yes = False,
    config: Annotated[Path, "The configuration of this host."] = CONFIG,
    witness_retired: Annotated[bool, "The witness has left the cluster, or was erased."] = False,
) -> None:
    """Make this host the registry's only voter, after a permanent loss of quorum.

    VEs and VMs stay as this host has recorded them. Other hosts become voters automatically.
    The lost hosts must be off: VMs that still run there would run twice (split brain).
    """
    question = "are the other voters permanently off?"
    admin.recover_registry(config, lambda: confirm(question, yes), witness_retired=witness_retired)
    print("the registry works again; luc host rm HOST takes each lost host out")


def _init_from_backup(address: str, backup: str, key_file: Path | None, options: admin.HostOptions) -> str:
    """Create the cluster from a backup. Returns the socket of the new agent."""
    from lucos.environments.backups.retention import describe

    access = access_to(address, key_file)
    row = admin.put_authority(DIRECTORY, access, backup)
    print(one_line(f"restoring the backup {describe(row)}"))
    socket = admin.init(DIRECTORY, options, print)
    ves = Client(socket).call(requests.RestoreLuc(access, row.id))
    print(f"the cluster has the rules, users, tokens, targets and schedules of {moment(row.time_s)}")
    print("the cluster has new keys, and accepts none of the old hosts")
    if ves:
        print(one_line(f"it had the VEs {listed(ves, 50)}; luc backup restore VE brings each back"))
    return socket


def _invite(socket: str) -> Invitation:
    return Client(socket).call(requests.Invite())


def join_line(invitation: Invitation, *, autonomous: bool = False) -> str:
    # The short form of luc cluster join: provisioning scripts parse this line.
    words = ["luc", "join", invitation.address, invitation.token]
    if invitation.site:
        words += ["--site", shlex.quote(invitation.site)]
    if autonomous:
        words.append("--autonomous")
    where = "the site's first host" if autonomous else "each other host"
    return (
        f"on {where}, within {round(invitation.valid_s / 60)} minutes, type:\n  {one_line(' '.join(words))}"
    )


def _check() -> None:
    from lucos.cli.commands.hosts.doctor import check_after_setup

    check_after_setup(CONFIG)
