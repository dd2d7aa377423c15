"""`luc launch`: starts one VM from options instead of a VE file."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from lucos.api import requests
from lucos.cli.commands.vms.lifecycle import begin
from lucos.cli.commands.vms.setting_options import SettingOptions
from lucos.cli.invocation import Cli
from lucos.cli.options import NewTags, WaitS, Watch, device_counts, device_option, mib_of, tags_of
from lucos.cli.output.render import say
from lucos.cli.restart_option import RestartCommand, Restarts
from lucos.cli.signatures import command
from lucos.cli.ve_files import read_as_typed
from lucos.common.errors import AlreadyExists, InputError

app = typer.Typer()

_KEYS = ("id_ed25519.pub", "id_ecdsa.pub", "id_rsa.pub", "authorized_keys")


@command(
    app,
    "luc launch debian:13 web --cpus 2 --memory 2g --disk 20g --publish 443:8443",
    "luc launch debian:13 dns --publish 53 --publish 53/udp --ipv6",
    "luc launch debian:13 files --lan office --restart",
    "luc launch mini try --tag test",
    cls=RestartCommand,
)
def launch(
    cli: Cli,
    image: Annotated[str, "From luc image ls, or luc image source ls."],
    name: Annotated[str, "The VM's name."],
    cpu: Annotated[
        int | None, typer.Option("--cpus", min=1, help="Virtual CPUs. Default: 1, or as the template.")
    ] = None,
    memory: Annotated[str, "Such as 512m or 2g. Default: as suits the image."] = "",
    disk: Annotated[str, "Such as 20g. Default: the size of the image."] = "",
    publish: Annotated[
        list[str] | None, "Forward a port of all hosts to the VM: 443, 80:8080 or 53/udp. May be repeated."
    ] = None,
    ipv6: Annotated[bool, "The published ports also take IPv6."] = False,
    lan: Annotated[str, "Put it on this LAN of the hosts."] = "",
    pool: Annotated[str, "The storage pool for its disk."] = "",
    device: Annotated[list[str] | None, device_option("Give it host devices, such as a100=2.")] = None,
    *,
    options: SettingOptions,
    restart: Restarts = None,
    tag: NewTags = None,
    watch: Watch = False,
    timeout_s: WaitS = None,
) -> None:
    """Start one VM. If its image has cloud-init, your ssh keys are installed.

    luc info NAME --file prints the equivalent VE file; luc apply changes the VM.
    """
    keys = _own_keys()
    request = requests.Launch(
        image,
        name,
        cpu,
        memory_mib=mib_of(memory, "--memory") if memory else None,
        disk_gib=-(-mib_of(disk, "--disk") // 1024) if disk else 0,
        publish=tuple(publish or ()),
        ipv6=ipv6,
        lan=lan,
        pool=pool,
        devices=device_counts(device),
        restart=restart,
        ssh_keys=tuple(keys),
        tags=tags_of(tag),
        timeout_s=timeout_s,
        **options.fields,
    )
    try:
        begin(cli, request, name, watch)
    except AlreadyExists as error:
        if " has an image " in error.message:
            raise
        hint = f"choose another name; luc info {name} shows that one"
        raise AlreadyExists(error.message, hint=hint) from None
    if not keys:
        say(f"you have no ssh key here: ssh-keygen makes one; luc console {name} needs none")
        say("without a key, cloud-init does not run, so a cloud image has no login and may have no network")


def _own_keys() -> list[str]:
    """The invoking user's public ssh keys, and the keys in that user's authorized_keys."""
    found: dict[str, None] = {}
    for name in _KEYS:
        try:
            text = read_as_typed(Path("~/.ssh", name))
        except InputError:
            continue
        lines = (line.strip() for line in text.split("\n"))
        found.update(dict.fromkeys(line for line in lines if line and not line.startswith("#")))
    return list(found)
