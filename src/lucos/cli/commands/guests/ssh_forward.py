"""Commands that reach VMs through the agents: ssh and forward."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import socket as sockets
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.client import Client
from lucos.cli.invocation import PlainCli
from lucos.cli.output.render import say
from lucos.cli.signatures import command
from lucos.cli.site_runs import current_run, once_for_all_sites
from lucos.cli.streams import READ_BYTES, pump, write_all
from lucos.common.child_processes import run_program
from lucos.common.errors import EnvironmentMissing, InputError, LucError, Refused
from lucos.common.plain import one_line

app = typer.Typer()

INPUT_BYTES_MAX = 64 * 2**20
_WORDS = {"ignore_unknown_options": True, "allow_interspersed_args": False}


@command(
    app,
    "luc ssh web1",
    "luc ssh anna@shop.web1 uptime",
    "luc ssh web1 journalctl -f",
    context_settings=_WORDS,
)
def ssh(
    cli: PlainCli,
    vm: Annotated[str, "The VM, or USER@VM."],
    command: Annotated[list[str] | None, typer.Argument(help="The command to run in the VM.")] = None,
) -> None:
    """Log in to a VM with ssh, even if it has no uplink. The session survives migrations.

    USER defaults to cloud-init.user of the VE file.
    """
    user, _, name = vm.rpartition("@")
    if current_run():
        words = ssh_command(cli.client, name, user, "BatchMode=yes")
        ran = run_program(*words, *(command or ()), input=_piped_input(), check=False)
        sys.stdout.write(ran.stdout)
        sys.stderr.write(ran.stderr)
        raise typer.Exit(ran.returncode)
    words = ssh_command(cli.client, name, user)
    sys.stdout.flush()
    os.execvp("ssh", [*words, *(command or ())])


@once_for_all_sites
def _piped_input() -> bytes:
    data = b"" if sys.stdin.isatty() else sys.stdin.buffer.read(INPUT_BYTES_MAX + 1)
    if len(data) > INPUT_BYTES_MAX:
        why = f"the input for several sites has at most {INPUT_BYTES_MAX >> 20} MiB"
        raise InputError(why, hint="luc cp copies larger files")
    return data


def ssh_command(client: Client, name: str, user: str, *more: str) -> list[str]:
    """The ssh command line for a VM, with the extra ssh options in `more`."""
    if not shutil.which("ssh"):
        raise EnvironmentMissing("the program ssh is absent", hint="apt-get install openssh-client")
    login = client.call(requests.Login(name))
    keys = login.host_key, *login.other_host_keys
    if client.site and not re.fullmatch(
        r"\w[\w.-]*:[\w.-]*:[\w+/= @.-]*", f"{login.vm}:{login.user}:{' '.join(keys)}"
    ):
        raise Refused(f"the site {client.site} sent an invalid VM name, user or host key")
    vm = f"{client.site}/{login.vm}" if client.site else login.vm
    proxy = shlex.join(
        [sys.executable, "-m", "lucos.cli", "forward", "--socket", client.path, "-", f"{vm}:22"]
    )
    options = [f"ProxyCommand={proxy.replace('%', '%%')}", f"HostKeyAlias={vm}", *more]
    if login.host_key:
        known_hosts = r"\n".join(f"{vm} {key}" for key in keys)
        options += [f"KnownHostsCommand=/bin/echo -e {known_hosts}", "StrictHostKeyChecking=yes"]
    if user or login.user:
        options.append(f"User={user or login.user}")
    arguments = [word for option in options for word in ("-o", option)]
    return ["ssh", *arguments, "--", login.vm]


@command(app, "luc forward 8080 web1:80", "luc forward 0.0.0.0:5432 shop.db:5432", "luc forward - web1:22")
def forward(
    cli: PlainCli,
    here: Annotated[str, "A local PORT or ADDRESS:PORT, or - for one connection on stdin and stdout."],
    there: Annotated[str, "VM:PORT"],
) -> None:
    """Connect a port of this machine with a port of a VM, until ctrl-C.

    With ProxyCommand luc forward - %h:%p in ~/.ssh/config, programs such as scp and rsync find VMs, too.
    """
    vm, port = _place(there, "VM:PORT")
    client = cli.client
    if here == "-":
        line, buffered = client.connect(vm, port)
        with line:
            _carry(line, buffered, lambda: os.read(0, READ_BYTES), partial(write_all, 1))
        return
    full = client.call(requests.Login(vm)).vm
    address, own = _place(here if ":" in here else f"127.0.0.1:{here}", "PORT or ADDRESS:PORT")
    try:
        server = sockets.create_server((address, own))
    except OSError as error:
        hint = "choose another port" if own else ""
        raise Refused(f"cannot listen at {address}:{own}: {error.strerror}", hint=hint) from None
    with server:
        say(f"{address}:{server.getsockname()[1]} leads to port {port} of {full}; ctrl-C ends it")
        while True:
            caller = server.accept()[0]
            threading.Thread(target=_serve, args=(client, caller, full, port), daemon=True).start()


def _place(text: str, what: str) -> tuple[str, int]:
    name, _, port = text.rpartition(":")
    if not name or not port.isdecimal() or int(port) > 65535:
        raise InputError(f"{text!r} is not {what}", hint="luc forward 8080 web1:80")
    return name, int(port)


def _serve(client: Client, caller: sockets.socket, vm: str, port: int) -> None:
    with caller:
        try:
            line, buffered = client.connect(vm, port)
        except LucError as error:
            say(one_line(error.message))
            return
        with line:
            _carry(line, buffered, lambda: caller.recv(READ_BYTES), caller.sendall)


def _carry(
    line: sockets.socket, buffered: bytes, read: Callable[[], bytes], write: Callable[[bytes], object]
) -> None:
    with suppress(OSError):  # treat a broken connection as closed
        pump(line, buffered, iter(read, b""), write, half_close=True)
