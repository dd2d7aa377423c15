"""The operations, as docs/reference/hypervisors.md describes them."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

from lucos.hypervisors.command import plain_qemu
from lucos.hypervisors.command.plain_qemu import Failure, run
from lucos.hypervisors.xen import domains
from lucos.hypervisors.xen.formats import GRUB, Json, parse_info, usage_of
from lucos.hypervisors.xen.keeper import EVENTS, RESETS, Keeper
from lucos.hypervisors.xen.memory import abort, progress, send

_PACKAGES = {GRUB: "grub-xen-host", "/usr/libexec/xen-qemu-system-i386": "qemu-system-xen"}
_KEEPER = "keeper"


def _info() -> dict[str, str]:
    return parse_info(run("xl", "info"))


def _faults() -> Iterator[tuple[str, str]]:
    try:
        options = _info()["xen_commandline"]
    except (Failure, OSError) as error:
        yield f"this host does not run on Xen: {error}", "apt install xen-system-amd64; reboot"
        return
    if "dom0_mem=" not in options:
        fix = "add dom0_mem=4G,max:4G to GRUB_CMDLINE_XEN in /etc/default/grub; update-grub; reboot"
        yield "dom0 has all memory, so none is free for guests", fix
    for file, package in _PACKAGES.items():
        if not os.path.exists(file):
            yield f"{file} is absent", f"apt install {package}"
    if run("systemctl", "show", "--property=LoadState", "--value", "xendomains").strip() == "loaded":
        yield (
            "xendomains would save and restore the cluster's guests at a reboot",
            "systemctl mask xendomains",
        )


def check(_request: Json) -> Json:
    return {"findings": [{"status": "error", "text": text, "fix": fix} for text, fix in _faults()]}


def describe(_request: Json) -> Json:
    info = _info()
    return {
        "protocol": 1,
        "name": "xen",
        "version": info["xen_version"],
        "abilities": ["suspend", "reset"],
        "machine_type": f"pv-{info['xen_major']}.{info['xen_minor']}",
        "bare_metal": True,
    }


def usage(_request: Json) -> Json:
    return usage_of(_info(), domains.listed())


def start(request: Json) -> Json:
    os.umask(0o077)
    if not request["memory_from"]:
        domains.build(request)
    keeper = Keeper(request)
    if not (pid := os.fork()):
        with Path(request["folder"], _KEEPER).open("w") as file:
            print(os.getpid(), file=file, flush=True)
            os.lockf(file.fileno(), os.F_LOCK, 0)
            os.setsid()
            keeper.live()
    return {"pid": pid, "console": keeper.console}


def watch(request: Json) -> None:
    with socket.socket(socket.AF_UNIX) as line:
        line.connect(f"{request['folder']}/{EVENTS}")
        print('{"event": "watching"}', flush=True)
        for event in line.makefile():
            print(event, end="", flush=True)
    raise Failure("the VM's process has ended")


def resume(request: Json) -> None:
    domains.set_paused(request, paused=False)


def pause(request: Json) -> None:
    domains.set_paused(request, paused=True)


def shutdown(request: Json) -> None:
    """`xl shutdown` would wait for an answer, and fail while the guest boots."""
    with domains.locked(request, domains.TURN):
        run("xenstore-write", f"/local/domain/{domains.require(request).id}/control/shutdown", "poweroff")


def reset(request: Json) -> None:
    with socket.socket(socket.AF_UNIX) as line:
        line.connect(f"{request['folder']}/{RESETS}")
        if not line.recv(1):
            raise Failure("its new domain could not be built", "the end of its console log says why")


def clean(request: Json) -> None:
    Path(request["folder"]).mkdir(exist_ok=True)
    plain_qemu.kill_holder(f"{request['folder']}/{_KEEPER}")
    with domains.locked(request, domains.BUILDING):
        Path(request["folder"], "xl.cfg").unlink(missing_ok=True)  # an xl that still waits for the lock fails
        domains.destroy(request)


if __name__ == "__main__":
    _LIFE = (start, watch, resume, pause, shutdown, reset, clean)
    sys.exit(plain_qemu.main((check, describe, usage, *_LIFE, send, progress, abort)))
