"""Uploads the input of batch jobs, and downloads their output and results."""

from __future__ import annotations

import glob
import os
import sys
import tarfile
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from lucos.api import requests
from lucos.api.client import Client, OnEvent
from lucos.cli.guest_files import unpack
from lucos.cli.output.render import byte_bar, say
from lucos.cli.ve_files import as_typed, user_of_sudo
from lucos.common.errors import InputError, OperationFailed
from lucos.common.plain import amount, one_line, plain
from lucos.model import Event, VjobRow
from lucos.model.events import EventKind
from lucos.model.ve.vjob import GUEST_FILES, INPUT_BYTES_MAX, PIECE_BYTES

LIVE_BYTES = 64 * 1024


def upload(client: Client, file: Path, inputs: Sequence[str]) -> str:
    """Upload the `input` of a VE file as one archive. Returns the archive's name."""
    with as_typed():
        found = [
            sorted(glob.glob(each.replace("[", "[[]"), root_dir=file.parent)) or [each] for each in inputs
        ]
    inputs = list(dict.fromkeys(path for paths in found for path in paths))
    names = [_name_in_guest(file, each) for each in inputs]
    if twice := [name for name, count in Counter(names).items() if count > 1]:
        raise InputError(f"two inputs would be /job/{twice[0]}", file=str(file))
    total_bytes, typing = 0, user_of_sudo()

    def bounded(member: tarfile.TarInfo) -> tarfile.TarInfo:
        nonlocal total_bytes
        total_bytes += member.size + tarfile.BLOCKSIZE
        if total_bytes > INPUT_BYTES_MAX:
            why = f"too large: the input of a job has at most {INPUT_BYTES_MAX >> 20} MiB"
            raise InputError(why, file=str(file), hint="put large data into the image")
        return member

    with tempfile.TemporaryFile() as packed, byte_bar(str(file)) as progress, client.transferring():
        try:
            with (
                tarfile.open(
                    fileobj=packed, mode="w:gz", compresslevel=1, format=tarfile.GNU_FORMAT, dereference=True
                ) as archive,
                as_typed(),
            ):
                for each, name in zip(inputs, names, strict=True):
                    path = typing.pw_dir + each[1:] if typing and each.startswith("~/") else each
                    archive.add(file.parent / os.path.expanduser(path), name, filter=bounded)
        except OSError as error:
            hint = "input names files and folders, from the folder of the VE file"
            raise InputError(f"input {error.filename}: {error.strerror}", file=str(file), hint=hint) from None
        size_bytes, stored = packed.tell(), ""
        packed.seek(0)
        while piece := packed.read(PIECE_BYTES):
            stored = client.call(requests.Upload(piece, stored))
            progress("sending the input of", packed.tell(), size_bytes)
    return stored


def _name_in_guest(file: Path, path: str) -> str:
    """An input's path in the guest: relative if it is below the VE file's folder, otherwise its base name."""
    name = os.path.normpath(path)
    outside = name.partition("/")[0] in ("", "..", "~")
    return os.path.basename(os.path.abspath(file.parent / name)) if outside else name


def _pieces(client: Client, stored: str) -> Iterator[bytes]:
    offset, more = 0, bool(stored)
    while more:
        piece = client.call(requests.Download(stored, offset))
        offset, more = offset + len(piece), len(piece) == PIECE_BYTES
        yield piece


def download(client: Client, stored: str, folder: Path, tell: OnEvent) -> None:
    """Unpack the results of one VM."""
    with tempfile.TemporaryFile() as packed, client.transferring():
        for piece in _pieces(client, stored):
            packed.write(piece)
            tell(
                Event(
                    time.time(), "", EventKind.VM_PROGRESS, str(folder), f"received {amount(packed.tell())}"
                )
            )
        packed.seek(0)
        try:
            with tarfile.open(fileobj=packed, mode="r:") as archive, as_typed():
                folder.mkdir(parents=True, exist_ok=True)
                left_out = unpack(archive, folder, strip=0)
        except (ValueError, tarfile.TarError) as error:
            raise OperationFailed(f"the results for {folder} are damaged: {error}") from None
        except OSError as error:
            raise InputError(str(error.strerror), file=str(error.filename or folder)) from None
    for path in left_out:
        say(one_line(f"left out {path}: it is a link or a special file"))


def print_log(client: Client, row: VjobRow, *, titles: bool) -> None:
    """Stored output comes from the store, and that of a running command from its guest."""

    def show(vm: str, output: bytes) -> None:
        if titles:
            output = f"==> {vm} <==\n".encode() + output + (b"\n" if output[-1:] not in b"\n" else b"")
        if sys.stdout.isatty():
            print(plain(output.decode(errors="replace").replace("\r\n", "\n").replace("\r", "\n")), end="")
        else:
            sys.stdout.buffer.write(output)
        sys.stdout.flush()

    for vm, ended in sorted(row.exits.items()):
        show(vm, b"".join(_pieces(client, ended.log)))
    if row.state == "running" and len(row.exits) < row.vms:
        line = f"tail -c {LIVE_BYTES} {GUEST_FILES}{row.key}/log"
        up = client.call(requests.Ps(row.name))
        for ran in client.call(requests.Exec(f"{row.name}.*", line, 30.0)) if up else ():
            if ran.code != 0:
                say(f"{ran.vm} has not started its command, or does not answer")
            elif ran.vm not in row.exits:
                show(ran.vm, ran.out.encode())
