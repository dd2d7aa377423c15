"""Finds, builds and destroys the domain of a VM."""

from __future__ import annotations

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from lucos.hypervisors.command.plain_qemu import Failure, kill_holder, plug, run
from lucos.hypervisors.xen.formats import PREFIX, Domain, Json, configuration, parse_domains, uuid_of

TURN, BUILDING = "turn", "building"
"""Locks: for looking at a domain and then changing it; and for an `xl` that may still create one."""
_LOGS = Path("/var/log/xen")


@contextmanager
def locked(request: Json, name: str) -> Iterator[int]:
    """Hold a lock of the VM. A child that gets the descriptor holds it even if this process is killed."""
    with Path(request["folder"], name).open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield file.fileno()


def listed(*names: str) -> list[Domain]:
    return [*parse_domains(run("xl", "list", "-v", *names))]


def find(request: Json) -> Domain | None:
    """None only if Xen has listed all domains. The last known ID saves that on a host with hundreds."""
    uuid = uuid_of(request)
    with suppress(Failure, OSError, StopIteration):
        return next(each for each in listed(Path(request["folder"], "id").read_text()) if each.uuid == uuid)
    return next((each for each in listed() if each.uuid == uuid), None)


def require(request: Json) -> Domain:
    if (domain := find(request)) is None:
        raise Failure(f"{request['name']} has no domain", "xl list")
    return domain


def set_paused(request: Json, *, paused: bool) -> None:
    with locked(request, TURN):
        if (domain := require(request)).paused != paused:  # Xen counts pauses
            run("xl", "pause" if paused else "unpause", domain.id)


def build(request: Json, memory: int | None = None) -> Domain:
    """Create the domain, paused. `memory` is a pipe with its saved memory."""
    folder = Path(request["folder"])
    (file := folder / "xl.cfg").write_text(configuration(request))
    # With -o, QEMU does not inherit the lock.
    xl = ("flock", "-o", str(folder / BUILDING), "xl")
    try:
        if memory is None:
            run(*xl, "create", "-p", "-e", str(file))
        else:
            run(*xl, "restore", "-p", "-e", str(file), f"/dev/fd/{memory}", fds=(memory,))
    except Failure as failure:
        log = _LOGS / f"qemu-dm-{PREFIX}{request['name']}.log"
        cause = log.read_text()[-400:] if log.exists() else ""
        raise Failure(f"{cause}xl{str(failure).removeprefix('flock')}") from None
    domain = require(request)
    (folder / "id").write_text(domain.id)
    for number, nic in enumerate(request["vm"]["cards"]):
        if nic["tap"]:
            run("ip", "link", "set", f"vif{domain.id}.{number}", "name", nic["tap"])
            plug(nic)
        run("xenstore-write", f"backend/vif/{domain.id}/{number}/hotplug-status", "connected")
    return domain


def destroy(request: Json) -> None:
    """Returns only if Xen no longer has the domain."""
    kill_holder(f"{request['folder']}/pid")  # at xl's signal, QEMU would wait for the disk service
    if domain := find(request):
        run("xl", "destroy", domain.id)
        if find(request):
            raise Failure(f"Xen still has domain {domain.id}", f"xl destroy {domain.id}")
    with suppress(Failure, FileNotFoundError):  # xl does not know the disks
        run("xenstore-rm", f"backend/qdisk/{Path(request['folder'], 'id').read_text()}")
    for log in _LOGS.glob(f"qemu-*-{PREFIX}{request['name']}.log"):
        log.unlink(missing_ok=True)
