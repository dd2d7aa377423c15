"""Writes the names of VMs to /etc/hosts, where the C library and systemd-resolved find them.

Our lines carry a marker. Other lines are never changed.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Mapping
from pathlib import Path

from lucos.common.atomic_files import replacing

HOSTS = Path("/etc/hosts")
OURS = "# luc agent"
"""The marker at the end of our lines. The package's postrm uses it, too."""
OFF = "# no luc names"
"""If the file has this line, no names are written."""


def write_names(names: Mapping[str, str], hosts: Path = HOSTS) -> None:
    """Replace our lines in the file with these names (name -> address)."""
    before = hosts.read_bytes() if hosts.exists() else b""
    lines = before.decode(errors="surrogateescape").removesuffix("\n").split("\n")
    kept = [line for line in lines if not line.endswith(OURS)]
    if OFF not in kept:
        kept += [f"{address} {name} {OURS}" for name, address in names.items()]
    if kept != lines:
        text = "".join(f"{line}\n" for line in kept)
        _replace(hosts.resolve(), text.encode(errors="surrogateescape"))


def _replace(path: Path, content: bytes) -> None:
    """Replace the file atomically. Write in place if it is a mount point, as in containers."""
    try:
        with replacing(path, f"{path.name}.luc") as temporary, temporary.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
            if path.exists():
                shutil.copystat(path, temporary)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        path.write_bytes(content)
