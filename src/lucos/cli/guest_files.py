"""Copies files to and from guests, as pieces of a tar archive. Calls block."""

from __future__ import annotations

import hashlib
import posixpath
import re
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
from typing import NamedTuple, Self

import msgspec

from lucos.api import requests
from lucos.api.client import Client
from lucos.common.errors import InputError, LucError, OperationFailed
from lucos.hypervisors.common.guest import powershell
from lucos.model.vm.guest_commands import FilePiece, Shell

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


class _Lines(NamedTuple):
    """The steps of a copy in one shell. `unpack` and `pack` run after `enter`; `pack` prints a size."""

    shell: Shell
    quote: Callable[[str], str]
    temporary: str
    make: str
    remove: str
    enter: str
    unpack: str
    pack: str


_SH = _Lines(
    "sh",
    quote,
    "/var/tmp",
    make="mkdir -p -m 700 {folder}",
    remove="rm -rf {folder}",
    enter="cd {folder} && ",
    unpack="echo '{md5}  archive' | md5sum -c && tar -xzof archive && rm archive && cp -R {copy} {path}",
    # cp also reads files of /proc, which have no size, and logs that grow meanwhile.
    pack="cp -RH {path} copy && tar -cf archive copy && rm -r copy && wc -c <archive",
)
_POWERSHELL = _Lines(
    "powershell",
    powershell.quote,
    "/Windows/Temp",  # on the system's drive, where the agent starts
    make="$null = New-Item -ItemType Directory -ErrorAction Stop {folder}",
    remove="Remove-Item -Recurse -Force {folder}",
    enter="$ErrorActionPreference = 'Stop'; Set-Location {folder}; ",
    unpack="if ((Get-FileHash -Algorithm MD5 archive).Hash -ne '{md5}') {{ throw 'damaged archive' }}; "
    "tar -xzf archive; if ($LASTEXITCODE) {{ exit 1 }}; Remove-Item archive; "
    "Copy-Item -Recurse -Force -LiteralPath {copy} -Destination {path}",
    pack="Copy-Item -Recurse -Force -LiteralPath {path} -Destination copy; "
    "tar --format pax -cf archive copy; if ($LASTEXITCODE) {{ exit 1 }}; (Get-Item archive).Length",
)


def is_windows(path: str) -> bool:
    return bool(re.match(r"[A-Za-z]:[/\\]", path))


class Copied(msgspec.Struct):
    """The VMs that are `done`, the error of each that `failed`, and the special files `left_out`."""

    done: list[str] = []
    failed: dict[str, str] = {}
    left_out: list[Path] = []


class _Guests:
    """The VMs of one copy, each with a temporary `folder`. A VM that has `failed` does not stop the rest."""

    def __init__(self, client: Client, target: str, path: str, timeout_s: float) -> None:
        self.lines = _POWERSHELL if is_windows(path) else _SH
        self._client, self._target, self._timeout_s = client, target, timeout_s
        self.folder = f"{self.lines.temporary}/luc-cp-{secrets.token_hex(8)}"
        self.piece_bytes = PIECE_MIN_BYTES
        self.failed: dict[str, str] = {}

    def __enter__(self) -> Self:
        self.vms = [*self._ask(self.lines.make.format(folder=self.folder), [], b"", self.failed)]
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(LucError):
            if self.vms:
                self._ask(self.lines.remove.format(folder=self.folder), self.vms, b"", {})

    def run(
        self, line: str, data: bytes = b"", vms: list[str] | None = None, piece: FilePiece | None = None
    ) -> dict[str, bytes]:
        """Run `line` in the folder of each VM that has not failed. Returns the output by VM."""
        vms = [vm for vm in vms or self.vms if vm not in self.failed]
        line = self.lines.enter.format(folder=self.folder) + line
        with self._client.transferring():
            return self._ask(line, vms, data, self.failed, piece) if vms else {}

    def pass_piece(
        self, data: bytes = b"", at: int = 0, count_bytes: int = 0, vms: list[str] | None = None
    ) -> dict[str, bytes]:
        """Append `data` to the archive, or read from it."""
        began_s = time.monotonic()
        if self.lines is _POWERSHELL:
            printed = self.run("", data, vms, FilePiece(f"{self.folder}/archive", at, count_bytes))
        else:  # the mini guest's agent reads no files
            blocks = (
                f"bs={PIECE_MIN_BYTES} skip={at // PIECE_MIN_BYTES} count={count_bytes // PIECE_MIN_BYTES}"
            )
            printed = self.run("cat >>archive" if data else f"dd if=archive {blocks}", data, vms)
        took_s = time.monotonic() - began_s
        if took_s < QUICK_S:
            self.piece_bytes = min(2 * self.piece_bytes, PIECE_MAX_BYTES)
        elif took_s > 3 * QUICK_S:
            self.piece_bytes = max(self.piece_bytes // 2, PIECE_MIN_BYTES)
        return printed

    def _ask(
        self, line: str, vms: list[str], data: bytes, failed: dict[str, str], piece: FilePiece | None = None
    ) -> dict[str, bytes]:
        request = requests.Exec(
            self._target,
            line,
            self._timeout_s,
            data=data,
            binary=True,
            vms=tuple(vms),
            shell=self.lines.shell,
            piece=piece,
        )
        results = self._client.call(request)
        for ran in results:
            if ran.code != 0:
                text = ran.error or ran.err.strip().partition("\n")[0][:200]
                text += _STAGED if "No space left" in text else ""
                failed[ran.vm] = text or f"exit code {ran.code} without a message: {_FULL}"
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
    with tempfile.TemporaryFile() as file, _Guests(client, target, path, timeout_s) as guests:

        def bounded(member: tarfile.TarInfo) -> tarfile.TarInfo:
            if file.tell() + member.size > ARCHIVE_BYTES_MAX:
                raise InputError(_TOO_LARGE, file=str(source))
            return member

        # Only pax tells Windows that names are in UTF-8.
        lines, form = guests.lines, tarfile.PAX_FORMAT if is_windows(path) else tarfile.GNU_FORMAT
        with tarfile.open(fileobj=file, mode="w:gz", compresslevel=1, format=form) as archive:
            archive.add(source.resolve(), f"files/{name}", filter=bounded)
        total, digest = file.tell(), hashlib.md5(usedforsecurity=False)
        file.seek(0)
        while (piece := file.read(guests.piece_bytes)) and guests.pass_piece(piece):
            digest.update(piece)
            progress("sending", file.tell(), total)
        copy = lines.quote(f"files/{name}")
        done = guests.run(lines.unpack.format(md5=digest.hexdigest(), copy=copy, path=lines.quote(path)))
    return Copied([*done], guests.failed)


def file_name(name: str) -> str:
    """Check a name from an agent before it becomes a file name. Other sites are not trusted."""
    if name in ("", ".", "..") or "/" in name:
        raise OperationFailed(f"the agent sent the invalid name {name!r}")
    return name


def copy_from(
    client: Client,
    target: str,
    path: str,
    destination: Path,
    timeout_s: float = 300.0,
    progress: Progress = lambda *_: None,
) -> Copied:
    """Copy `path` from the VMs of `target`. With several VMs, each gets a folder in `destination`."""
    path = posixpath.normpath(path.replace("\\", "/") if is_windows(path) else path)
    if "/" not in path or not (name := posixpath.basename(path)):
        raise InputError("name a file or folder below /", hint="luc image export writes whole disks")
    with tempfile.TemporaryDirectory() as folder, _Guests(client, target, path, timeout_s) as guests:
        several = len(guests.vms) + len(guests.failed) > 1
        packed = guests.run(guests.lines.pack.format(path=guests.lines.quote(path)))
        sizes = {vm: int(size) for vm, size in packed.items() if size.strip().isdigit() and len(size) < 20}
        sizes = {file_name(vm): size for vm, size in sizes.items() if 0 < size <= ARCHIVE_BYTES_MAX}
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
    """Fetch the archives from all guests in lockstep, each into a file named after its VM."""
    at = 0
    while vms := [vm for vm, size in sizes.items() if size > at and vm not in guests.failed]:
        piece_bytes = guests.piece_bytes
        together = ANSWER_BYTES_MAX // piece_bytes
        for first in range(0, len(vms), together):
            pieces = guests.pass_piece(at=at, count_bytes=piece_bytes, vms=vms[first : first + together])
            for vm, piece in pieces.items():
                if len(piece) != min(piece_bytes, sizes[vm] - at):
                    guests.failed[vm] = "the guest sent incomplete data; run luc cp again"
                with (folder / file_name(vm)).open("ab") as file:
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
