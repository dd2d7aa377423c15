"""Reads VE files with the permissions of the calling user, even under sudo."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from lucos.api.client import Client
from lucos.api.login import SCHEME
from lucos.cli.output.render import say
from lucos.cli.site_runs import once_for_all_sites
from lucos.common.errors import InputError, Unreachable
from lucos.common.plain import one_line
from lucos.environments.vefile.options import ReadOptions, read_file
from lucos.model.vefile import VeFile

if TYPE_CHECKING:
    import pwd


class Packed(NamedTuple):
    """A VE file for the agent, which checks it. The VMs get the text of the files in `told`."""

    name: str
    file: VeFile
    told: tuple[str, ...]
    inputs: list[str]


@once_for_all_sites
def packed(path: Path, *, for_all: bool = False) -> Packed:
    """Read a VE file and the files that it names. Its rules bind other VEs only if they are `for_all`."""
    from lucos.environments.vefile.reader import pack

    reading = ReadOptions(read_as_typed, for_all)
    name, file = pack(path, reading)
    # A file's name need not be UTF-8, but a request must be.
    file = replace(file, name=os.fsencode(file.name).decode(errors="replace"))
    return Packed(name, file, tuple(map(str, reading.files)), reading.inputs)


def is_for_each_site(file: VeFile) -> bool:
    from lucos.environments.vefile.each_site import is_template

    return is_template(file.text, file.name)


def client_for(file: VeFile | None, socket: str) -> Client:
    """A client for the agent that checks the file. Without an agent, report the file's own errors first."""
    try:
        client = Client(socket)
    except Unreachable:
        _check_without_agent(file)
        raise
    if not (client.path.startswith(SCHEME) or os.path.exists(client.path)):  # its first call will fail
        _check_without_agent(file)
    return client


def _check_without_agent(file: VeFile | None) -> None:
    if not file or is_for_each_site(file):
        return
    from lucos.environments.vefile.reader import check_without_hosts

    for warning in check_without_hosts(file):
        say(f"warning: {one_line(warning)}")


def read_as_typed(path: Path) -> str:
    """Read a file as the user who ran sudo, so that an untrusted VE file cannot include root's files."""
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
    """The user who ran `sudo luc`. None otherwise, even in a root shell that sudo started."""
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
