"""`luc cp`: files to and from guests."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated

import typer

from lucos.cli.guest_files import copy_from, copy_to, is_windows
from lucos.cli.invocation import PlainCli
from lucos.cli.options import TimeoutS
from lucos.cli.output.render import byte_bar, say
from lucos.cli.signatures import command
from lucos.common.errors import InputError, OperationFailed
from lucos.common.plain import listed, one_line

app = typer.Typer()

_IN_GUEST = re.compile(r"([^/:]+):(.*)", re.DOTALL)


@command(app, "luc cp site/ 'shop.web*:/var/www'", "luc cp shop:/var/log/syslog logs")
def cp(
    cli: PlainCli,
    source: Annotated[str, "A local file or folder, or VMS:PATH as for luc exec."],
    destination: Annotated[str, "Its new name, or a folder to put it in."],
    timeout_s: TimeoutS = 300.0,
) -> None:
    """Copy a file or folder to or from guests.

    Needs qemu-guest-agent in the guest, but no network. Copies from several VMs go to DESTINATION/VM.
    """
    fetched, sent = _IN_GUEST.fullmatch(source), _IN_GUEST.fullmatch(destination)
    there = fetched or sent
    if not there or (fetched and sent):
        raise InputError("exactly one side must be VM:PATH", hint="write ./a:b for a file here with a colon")
    target, path = there.groups()
    if not (path.startswith("/") or is_windows(path)):
        raise InputError(
            "a path in a guest begins with /, or on Windows with a drive",
            hint=f"such as {target}:/srv/{path}",
        )
    try:
        with byte_bar(source) as progress:
            if sent:
                copied = copy_to(cli.client, Path(source), target, path, timeout_s, progress)
            else:
                if destination.endswith("/"):
                    Path(destination).mkdir(exist_ok=True)
                copied = copy_from(cli.client, target, path, Path(destination), timeout_s, progress)
    except OSError as error:
        raise InputError(str(error.strerror), file=str(error.filename or "")) from None
    for special in copied.left_out:
        say(one_line(f"left out {special}: it is a link or a special file"))
    if copied.done:
        print(f"copied {'to' if sent else 'from'} {listed(copied.done)}")
    alike: dict[str, list[str]] = {}
    for vm, why in copied.failed.items():
        alike.setdefault(why.removeprefix(f"{vm}: "), []).append(vm)
    if alike:
        raise OperationFailed("\n".join(f"failed for {listed(vms)}: {why}" for why, vms in alike.items()))
