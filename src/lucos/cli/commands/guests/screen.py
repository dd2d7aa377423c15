"""`luc screen`: a VM's graphical console in a VNC viewer, or as a screenshot."""

from __future__ import annotations

import os
import select
import shutil
import socket as sockets
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from lucos.api.client import Client
from lucos.cli.invocation import PlainCli
from lucos.cli.output.render import say
from lucos.cli.signatures import command
from lucos.cli.ve_files import user_of_sudo
from lucos.common.errors import InputError, LucError, OperationFailed, Unreachable
from lucos.common.plain import one_line
from lucos.common.retries import Attempts, retry
from lucos.screens.relay import Relay
from lucos.screens.rfb import Screen

app = typer.Typer()

SILENCE_S = 30.0
# How long a VM may be missing from all hosts at the end of a migration.
MIGRATION_GAP_S = 15.0
RETRY_S = 0.2
# This viewer accepts a unix socket. A TCP port would expose the console to all local users.
VIEWER = "xtigervncviewer"


@command(app, "luc screen web1", "luc screen web1 -o shot.png")
def screen(
    cli: PlainCli,
    vm: Annotated[str, "The VM."],
    file: Annotated[
        Path | None, typer.Option("-o", "--output", help="Write a PNG screenshot to this file; - is a pipe.")
    ] = None,
) -> None:
    """Open a VM's graphical console (VNC). The session survives live migrations.

    Without a desktop, luc prints an ssh command that forwards the console to your own machine.
    """
    client = cli.client
    if file is not None:
        _write_picture(client, vm, file)
        return
    _open(client, vm).socket.close()
    with (
        tempfile.TemporaryDirectory(prefix="luc-screen-") as folder,
        sockets.socket(sockets.AF_UNIX) as server,
    ):
        path = f"{folder}/vnc"
        server.bind(path)
        server.listen()
        if user := user_of_sudo():
            for each in (path, folder):
                os.chown(each, user.pw_uid, user.pw_gid)
        desktop = os.environ.get("DISPLAY")
        if desktop and shutil.which(VIEWER):
            _show(client, vm, server)
            return
        say("no viewer here (apt install tigervnc-viewer)" if desktop else "no desktop here")
        say(f"on your own machine type: ssh -N -L 5900:{path} {sockets.gethostname()}")
        say("then open localhost:5900 in a VNC viewer; ctrl-C ends it")
        while True:
            _serve(client, vm, server)


def _write_picture(client: Client, vm: str, file: Path) -> None:
    piped = str(file) == "-"
    if sys.stdout.isatty() if piped else file.suffix.lower() != ".png":
        raise InputError(
            "-o takes the name of a PNG file, or - for a pipe", hint=f"luc screen {vm} -o shot.png"
        )
    opened = _open(client, vm)
    try:
        with opened.socket:
            picture = opened.picture()
    except OSError as error:
        raise _broken(vm, error) from None
    if piped:
        sys.stdout.buffer.write(picture.png())
        return
    try:
        file.write_bytes(picture.png())
    except OSError as error:
        raise InputError(f"cannot write: {error.strerror}", file=str(file)) from None
    print(f"wrote {one_line(str(file))}, {picture.width} x {picture.height} pixels")


def _show(client: Client, vm: str, server: sockets.socket) -> None:
    with subprocess.Popen([VIEWER, "-Log=*:stderr:0", server.getsockname()]) as viewer:
        try:
            while not select.select([server], [], [], RETRY_S)[0]:
                if viewer.poll() is not None:
                    hint = f"luc screen {vm} -o shot.png needs no viewer"
                    raise OperationFailed(f"{VIEWER} ended before it showed the screen", hint=hint)
            _serve(client, vm, server)
        finally:
            viewer.terminate()


def _serve(client: Client, vm: str, server: sockets.socket) -> None:
    with server.accept()[0] as viewer:
        Relay(viewer, lambda: _follow(client, vm)).run(one_line(vm))


def _follow(client: Client, vm: str) -> Screen:
    return retry(lambda: _open(client, vm), LucError, Attempts(RETRY_S, MIGRATION_GAP_S))


def _open(client: Client, vm: str) -> Screen:
    line, buffered = client.screen(vm)
    line.settimeout(SILENCE_S)
    try:
        return Screen(line, buffered)
    except OSError as error:
        raise _broken(vm, error) from None


def _broken(vm: str, error: OSError) -> Unreachable:
    return Unreachable(f"the graphical console of {vm}: {error}", hint="luc ps shows whether the VM runs")
