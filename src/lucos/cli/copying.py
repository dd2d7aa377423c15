"""`luc cp`: files to and from guests, as pieces of a tar archive in the commands of `luc exec`."""

from __future__ import annotations

import hashlib
import posixpath
import re
import secrets
import shutil
import tarfile
import tempfile
import time
from base64 import b64decode, encodebytes
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path, PurePosixPath
from shlex import quote
from typing import Annotated

import typer

from lucos.agent import requests
from lucos.agent.client import Client
from lucos.cli.executing import named
from lucos.cli.options import Socket, TimeoutS, examples
from lucos.cli.render import byte_bar, say
from lucos.errors import InputError, LucError, OperationFailed
from lucos.plain import one_line

app = typer.Typer()

# Pieces grow while guests pass them within `QUICK_S`: the agent of a slow guest must still answer in time.
PIECE_MIN_BYTES, PIECE_MAX_BYTES = 4 * 1024, 512 * 1024
QUICK_S = 1.0
# With twice as much, a command gets stuck between libvirt and qemu-guest-agent.
SEND_MAX_BYTES = 64 * 1024
ARCHIVE_BYTES_MAX = 2**30
_TOO_LARGE = "too large: luc cp copies up to 1 GiB; luc forward --help shows how scp reaches VMs"
_IN_GUEST = re.compile(r"([^/:]+):(.*)", re.DOTALL)
Progress = Callable[[str, int, int], None]


class _Guests:
    """The VMs of one copy. Each has a `folder` for it. Those that have `failed` do not stop the others."""

    def __init__(self, client: Client, target: str, timeout_s: float) -> None:
        self._client, self._target, self._timeout_s = client, target, timeout_s
        self.folder = f"/var/tmp/luc-cp-{secrets.token_hex(8)}"
        self.archive = f"{self.folder}/archive"
        self.piece_bytes = PIECE_MIN_BYTES
        self.failed: dict[str, str] = {}

    def run(self, line: str, vm: str = "") -> dict[str, str]:
        """What it printed in each VM that has not failed."""
        request = requests.Exec(vm or self._target, line, self._timeout_s)
        results = self._client.call(request, answer_timeout_s=None)
        for ran in results:
            if ran.code != 0:
                self.failed.setdefault(ran.vm, ran.error or ran.err.strip().partition("\n")[0][:200])
        return {ran.vm: ran.out for ran in results if ran.vm not in self.failed}

    def pass_piece(self, line: str, vm: str = "") -> dict[str, str]:
        began_s = time.monotonic()
        printed = self.run(line, vm)
        took_s = time.monotonic() - began_s
        if took_s < QUICK_S:
            self.piece_bytes = min(2 * self.piece_bytes, PIECE_MAX_BYTES)
        elif took_s > 3 * QUICK_S:
            self.piece_bytes = max(self.piece_bytes // 2, PIECE_MIN_BYTES)
        return printed


@app.command(epilog=examples("luc cp site/ 'shop.web*:/var/www'", "luc cp shop:/var/log/syslog logs"))
def cp(
    source: Annotated[str, typer.Argument(help="A file or folder here, or VMS:PATH as for luc exec.")],
    destination: Annotated[str, typer.Argument(help="Its new name, or a folder to put it in.")],
    timeout_s: TimeoutS = 300.0,
    socket: Socket = "",
) -> None:
    """Copy a file or folder to the guests of VMs, or from them.

    It needs no network, but qemu-guest-agent in the guest. From several VMs, each gets DESTINATION/VM.
    """
    fetched, sent = _IN_GUEST.fullmatch(source), _IN_GUEST.fullmatch(destination)
    there = fetched or sent
    if not there or (fetched and sent):
        raise InputError("exactly one side must be VM:PATH", hint="write ./a:b for a file here with a colon")
    target, path = there.groups()
    if not path.startswith("/"):
        raise InputError("a path in a guest begins with /", hint=f"such as {target}:/srv/{path}")
    guests = _Guests(Client(socket), target, timeout_s)
    try:
        with byte_bar(source) as progress:
            guests.run(f"mkdir -p -m 700 {guests.folder}")
            if sent:
                done = _send(guests, Path(source), path, progress)
            else:
                if destination.endswith("/"):
                    Path(destination).mkdir(exist_ok=True)
                done = _fetch(guests, posixpath.normpath(path), Path(destination), progress)
    except OSError as error:
        raise InputError(str(error.strerror), file=str(error.filename or "")) from None
    finally:
        failed = dict(guests.failed)
        with suppress(LucError):
            guests.run(f"rm -rf {guests.folder}")
    if done:
        print(f"copied {'to' if sent else 'from'} {named(done)}")
    if failed:
        raise OperationFailed("\n".join(f"failed for {vm}: {why}" for vm, why in failed.items()))


def _send(guests: _Guests, source: Path, path: str, progress: Progress) -> list[str]:
    name = posixpath.basename(posixpath.abspath(source))
    with tempfile.TemporaryFile() as file:

        def bounded(member: tarfile.TarInfo) -> tarfile.TarInfo:
            if file.tell() + member.size > ARCHIVE_BYTES_MAX:
                raise InputError(_TOO_LARGE, file=str(source))
            return member

        with tarfile.open(fileobj=file, mode="w:gz", compresslevel=1, format=tarfile.GNU_FORMAT) as archive:
            archive.add(source.resolve(), f"files/{name}", filter=bounded)
        total, digest = file.tell(), hashlib.sha256()
        file.seek(0)
        while piece := file.read(min(guests.piece_bytes, SEND_MAX_BYTES)):
            digest.update(piece)
            if not guests.pass_piece(f"base64 -d >>{guests.archive} <<'.'\n{encodebytes(piece).decode()}.\n"):
                return []
            progress("sending", file.tell(), total)
    whole = f"cd {guests.folder} && echo '{digest.hexdigest()}  archive' | sha256sum -c"
    return list(guests.run(f"{whole} && tar -xzof archive && cp -R files/{quote(name)} {quote(path)}"))


def _fetch(guests: _Guests, path: str, destination: Path, progress: Progress) -> list[str]:
    name = posixpath.basename(path)
    if not name:
        raise InputError("name a file or folder below /", hint="luc image export writes whole disks")
    # cp also reads files of /proc, which have no size, and logs that grow meanwhile.
    steps = (f"cd {guests.folder}", f"cp -RH {quote(path)} copy", "tar -cf archive copy", "wc -c <archive")
    sizes = guests.run(" && ".join(steps))
    several = len(sizes) + len(guests.failed) > 1
    for vm, size in sizes.items():
        if several:
            (destination / vm).mkdir(parents=True, exist_ok=True)
        place = destination / vm if several else destination
        try:
            _receive(guests, vm, int(size), place / name if place.is_dir() else place, progress)
        except (ValueError, tarfile.TarError) as error:
            guests.failed.setdefault(vm, str(error))
    return [vm for vm in sizes if vm not in guests.failed]


def _receive(guests: _Guests, vm: str, total: int, place: Path, progress: Progress) -> None:
    if total > ARCHIVE_BYTES_MAX:
        raise ValueError(_TOO_LARGE)
    with tempfile.TemporaryFile() as file:
        guests.piece_bytes = PIECE_MIN_BYTES
        while file.tell() < total:
            end = min(file.tell() + guests.piece_bytes, total)
            skip, count = file.tell() // PIECE_MIN_BYTES, guests.piece_bytes // PIECE_MIN_BYTES
            line = f"dd if={guests.archive} bs={PIECE_MIN_BYTES} skip={skip} count={count} | base64"
            file.write(b64decode(guests.pass_piece(line, vm).get(vm, "")))
            if file.tell() != end:
                raise ValueError("a piece is missing")
            progress(f"fetching from {vm}", file.tell(), total)
        file.seek(0)
        with tarfile.open(fileobj=file, mode="r:") as archive:
            unpack(archive, place)


def unpack(archive: tarfile.TarFile, place: Path) -> None:
    """A guest wrote the archive, so it gets only plain files and folders, and only below `place`."""
    for member in archive:
        path = place.joinpath(*PurePosixPath(member.name).parts[1:])
        if not path.resolve().is_relative_to(place.resolve()):
            raise ValueError(f"{member.name} would lie outside {place}")
        if member.isdir():
            path.mkdir(member.mode & 0o755 | 0o700, exist_ok=True)
        elif member.isreg() and not member.issparse() and (data := archive.extractfile(member)):
            path.touch(member.mode & 0o755 | 0o600)
            with path.open("wb") as file:
                shutil.copyfileobj(data, file)
        else:
            say(one_line(f"left out {path}: it is a link or a special file"))
