"""Copies files to and from guests, as pieces of a tar archive piped through commands. Calls block."""

from __future__ import annotations

import hashlib
import posixpath
import secrets
import shutil
import tarfile
import tempfile
import time
from base64 import b64decode
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path, PurePosixPath
from shlex import quote
from typing import Self

import msgspec

from lucos.agent import requests
from lucos.agent.client import Client
from lucos.errors import InputError, LucError

# Pieces grow while a transfer takes under `QUICK_S`, so that a slow guest agent does not time out.
PIECE_MIN_BYTES, PIECE_MAX_BYTES = 64 * 1024, 1024 * 1024
QUICK_S = 3.0
# The limit for one answer, over all guests.
ANSWER_BYTES_MAX = 32 * 1024 * 1024
ARCHIVE_BYTES_MAX = 2**30
_TOO_LARGE = "too large: luc cp copies up to 1 GiB; luc forward --help shows how scp reaches VMs"
_FULL = "/var/tmp or the memory of the guest may be full"
_STAGED = " (two copies must fit into its /var/tmp, too; the target may be incomplete)"
Progress = Callable[[str, int, int], None]


class Copied(msgspec.Struct):
    """The VMs that are `done`, the error of each that `failed`, and the special files `left_out`."""

    done: list[str] = []
    failed: dict[str, str] = {}
    left_out: list[Path] = []


class _Guests:
    """The VMs of one copy, each with a temporary `folder`. A VM that has `failed` does not stop the rest."""

    def __init__(self, client: Client, target: str, timeout_s: float) -> None:
        self._client, self._target, self._timeout_s = client, target, timeout_s
        self.folder = f"/var/tmp/luc-cp-{secrets.token_hex(8)}"
        self.piece_bytes = PIECE_MIN_BYTES
        self.failed: dict[str, str] = {}

    def __enter__(self) -> Self:
        self.vms = [*self._ask(f"mkdir -p -m 700 {self.folder}", [], b"", self.failed)]
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(LucError):
            if self.vms:
                self._ask(f"rm -rf {self.folder}", self.vms, b"", {})

    def run(self, line: str, data: bytes = b"", vms: list[str] | None = None) -> dict[str, bytes]:
        """Run `line` in the folder of each VM that has not failed. Returns the output by VM."""
        vms = [vm for vm in vms or self.vms if vm not in self.failed]
        return self._ask(f"cd {self.folder} && {line}", vms, data, self.failed) if vms else {}

    def pass_piece(self, line: str, data: bytes = b"", vms: list[str] | None = None) -> dict[str, bytes]:
        began_s = time.monotonic()
        printed = self.run(line, data, vms)
        took_s = time.monotonic() - began_s
        if took_s < QUICK_S:
            self.piece_bytes = min(2 * self.piece_bytes, PIECE_MAX_BYTES)
        elif took_s > 3 * QUICK_S:
            self.piece_bytes = max(self.piece_bytes // 2, PIECE_MIN_BYTES)
        return printed

    def _ask(self, line: str, vms: list[str], data: bytes, failed: dict[str, str]) -> dict[str, bytes]:
        request = requests.Exec(self._target, line, self._timeout_s, data=data, binary=True, vms=tuple(vms))
        results = self._client.call(request, answer_timeout_s=None)
        for ran in results:
            if ran.code != 0:
                said = ran.error or ran.err.strip().partition("\n")[0][:200]
                said += _STAGED if "No space left" in said else ""
                failed[ran.vm] = said or f"exit code {ran.code} without a message: {_FULL}"
        return {ran.vm: b64decode(ran.out) for ran in results if ran.code == 0}


def copy_to(
    client: Client,
    source: Path,
    target: str,
    path: str,
    timeout_s: float = 300.0,
    progress: Progress = lambda *_: None,
) -> Copied:
    """As `cp -R source path` into each VM of `target`. Raises `OSError` for local files."""
    name = posixpath.basename(posixpath.abspath(source))
    with tempfile.TemporaryFile() as file, _Guests(client, target, timeout_s) as guests:

        def bounded(member: tarfile.TarInfo) -> tarfile.TarInfo:
            if file.tell() + member.size > ARCHIVE_BYTES_MAX:
                raise InputError(_TOO_LARGE, file=str(source))
            return member

        with tarfile.open(fileobj=file, mode="w:gz", compresslevel=1, format=tarfile.GNU_FORMAT) as archive:
            archive.add(source.resolve(), f"files/{name}", filter=bounded)
        total, digest = file.tell(), hashlib.md5(usedforsecurity=False)
        file.seek(0)
        while (piece := file.read(guests.piece_bytes)) and guests.pass_piece("cat >>archive", piece):
            digest.update(piece)
            progress("sending", file.tell(), total)
        whole = f"echo '{digest.hexdigest()}  archive' | md5sum -c"
        done = guests.run(
            f"{whole} && tar -xzof archive && rm archive && cp -R files/{quote(name)} {quote(path)}"
        )
    return Copied([*done], guests.failed)


def copy_from(
    client: Client,
    target: str,
    path: str,
    destination: Path,
    timeout_s: float = 300.0,
    progress: Progress = lambda *_: None,
) -> Copied:
    """Copy `path` from the VMs of `target`. With several VMs, each gets a folder in `destination`."""
    path = posixpath.normpath(path)
    if not (name := posixpath.basename(path)):
        raise InputError("name a file or folder below /", hint="luc image export writes whole disks")
    with tempfile.TemporaryDirectory() as folder, _Guests(client, target, timeout_s) as guests:
        several = len(guests.vms) + len(guests.failed) > 1
        # cp also reads files of /proc, which have no size, and logs that grow meanwhile.
        packed = guests.run(
            f"cp -RH {quote(path)} copy && tar -cf archive copy && rm -r copy && wc -c <archive"
        )
        sizes = {vm: int(size) for vm, size in packed.items() if size.strip().isdigit() and len(size) < 20}
        sizes = {vm: size for vm, size in sizes.items() if 0 < size <= ARCHIVE_BYTES_MAX}
        guests.failed |= {vm: _TOO_LARGE for vm in packed if vm not in sizes}
        _receive(guests, sizes, Path(folder), progress)
        copied = Copied(failed=guests.failed)
        for vm in [vm for vm in sizes if vm not in guests.failed]:
            if several:
                (destination / vm).mkdir(parents=True, exist_ok=True)
            place = destination / vm if several else destination
            try:
                with tarfile.open(Path(folder, vm), mode="r:") as archive:
                    copied.left_out += unpack(archive, place / name if place.is_dir() else place)
                copied.done.append(vm)
            except (ValueError, tarfile.TarError) as error:
                copied.failed[vm] = str(error)
    return copied


def _receive(guests: _Guests, sizes: dict[str, int], folder: Path, progress: Progress) -> None:
    """Fetch the archives from all guests in step, each into a file named after its VM."""
    at = 0
    while vms := [vm for vm, size in sizes.items() if size > at and vm not in guests.failed]:
        piece_bytes = guests.piece_bytes
        blocks = f"bs={PIECE_MIN_BYTES} skip={at // PIECE_MIN_BYTES} count={piece_bytes // PIECE_MIN_BYTES}"
        together = ANSWER_BYTES_MAX // piece_bytes
        for first in range(0, len(vms), together):
            pieces = guests.pass_piece(f"dd if=archive {blocks}", vms=vms[first : first + together])
            for vm, piece in pieces.items():
                if len(piece) != min(piece_bytes, sizes[vm] - at):
                    guests.failed[vm] = "the guest sent incomplete data; run luc cp again"
                with (folder / vm).open("ab") as file:
                    file.write(piece)
        at += piece_bytes
        progress("fetching", sum(min(at, size) for size in sizes.values()), sum(sizes.values()))


def unpack(archive: tarfile.TarFile, place: Path, strip: int = 1) -> list[Path]:
    """Unpack a guest's untrusted archive: only plain files and folders, and only below `place`.

    Names lose their first `strip` parts. Returns what was left out.
    """
    left_out = []
    for member in archive:
        path = place.joinpath(*PurePosixPath(member.name).parts[strip:])
        if not path.resolve().is_relative_to(place.resolve()):
            raise ValueError(f"{member.name} would lie outside {place}")
        if not strip:
            path.parent.mkdir(parents=True, exist_ok=True)
        if member.isdir():
            path.mkdir(member.mode & 0o755 | 0o700, exist_ok=True)
        elif member.isreg() and not member.issparse() and (data := archive.extractfile(member)):
            path.touch(member.mode & 0o755 | 0o600)
            with path.open("wb") as file:
                shutil.copyfileobj(data, file)
        else:
            left_out.append(path)
    return left_out
