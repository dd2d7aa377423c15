"""Reads VE files with the permissions of the calling user, even under sudo."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from lucos.api import requests
from lucos.api.client import Client
from lucos.cli.render import say
from lucos.environments.reading import Reading, read_file
from lucos.errors import InputError
from lucos.model import VirtualEnvironment, Vjob
from lucos.plain import one_line

if TYPE_CHECKING:
    import pwd


class Described(NamedTuple):
    """A VE, and the files whose text its VMs get."""

    ve: VirtualEnvironment
    files: tuple[str, ...]


def described_by(file: Path, *, for_all: bool = False) -> Described:
    """What a file describes. Its rules bind the VMs of other VEs only if they are `for_all`."""
    from lucos.environments.vefile import load_ve

    reading = Reading(read_as_typed, for_all)
    ve = load_ve(file, reading)
    _tell(reading)
    return Described(ve, tuple(str(path) for path in reading.files))


def jobs_of(
    file: Path, name: str, only: Sequence[int] = (), *, for_all: bool = False
) -> tuple[list[Vjob], list[str]]:
    """The same for the queue: one job, or those of an array (all, or `only` some), and their `input`."""
    from lucos.environments.vefile import load_vjob

    reading = Reading(read_as_typed, for_all)
    vjob = load_vjob(file, name, reading)
    _tell(reading)
    indexes = range(1, vjob.array_size + 1)
    if beyond := [index for index in only if index not in indexes]:
        has = f"has the jobs 1 to {vjob.array_size}" if indexes else "is no array"
        raise InputError(f"--only {beyond[0]}: {vjob.name} {has}", file=str(file))
    jobs = [
        replace(load_vjob(file, f"{vjob.name}-{index}", reading), array=vjob.name, index=index)
        for index in only or indexes
    ]
    return jobs or [vjob], reading.inputs


def warn_of_cpus(client: Client, ve: VirtualEnvironment) -> None:
    """Say so when a VM has more CPUs than any host. Such a VM runs, so its file stays valid."""
    largest = max(ve.vms, key=lambda vm: vm.cpu)
    if largest.cpu > 1 and largest.cpu > client.call(requests.Ping()).get("cpus", 0):
        rows = client.call(requests.Nodes())
        most = math.ceil(max((row.cpu_capacity_pct + row.cpu_others_pct for row in rows), default=0) / 100)
        if 0 < most < largest.cpu:
            slow = f"it runs more slowly than with cpu = {most}"
            say(f"warning: {largest.id} asks for {largest.cpu} CPUs, and the largest host has {most}; {slow}")


def _tell(reading: Reading) -> None:
    for note in reading.notes:
        say(f"{one_line(note)}; --rules-for-all has it bind them")


def read_as_typed(path: Path) -> str:
    """A VE file may come from anybody, so it names no file that only root may read to a user of sudo."""
    typing = user_of_sudo()
    if typing is None:
        return read_file(path)
    first, *rest = path.parts
    if first == "~":
        path = Path(typing.pw_dir, *rest)
    with _as_user(typing):
        try:
            return read_file(path)
        except InputError as error:
            hint = (
                f"files that a VE file names are read as {typing.pw_name}, who ran the command, not as root"
            )
            raise InputError(error.message, hint=hint) from None


def as_typed() -> AbstractContextManager[None]:
    """Read and write files with the rights of the user who typed the command."""
    typing = user_of_sudo()
    return _as_user(typing) if typing else nullcontext()


def user_of_sudo() -> pwd.struct_passwd | None:
    """Who typed `sudo luc`; None for others, and for root's shells, which sudo may have started, too."""
    command = os.environ.get("SUDO_COMMAND", "").partition(" ")[0]
    if os.geteuid() != 0 or os.path.basename(command) != "luc":
        return None
    try:
        import pwd

        return pwd.getpwuid(int(os.environ["SUDO_UID"]))
    except (KeyError, ValueError):
        return None


@contextmanager
def _as_user(user: pwd.struct_passwd) -> Iterator[None]:
    groups, gid = os.getgroups(), os.getegid()
    os.setgroups(os.getgrouplist(user.pw_name, user.pw_gid))
    os.setegid(user.pw_gid)
    os.seteuid(user.pw_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(gid)
        os.setgroups(groups)
