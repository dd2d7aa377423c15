"""The small disks from which cloud-init reads in a guest."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from lucos.common.child_processes import run_program

SEED = ".seed"
"""Suffix that turns the name of a guest's disk into the name of its cloud-init disk and file."""


def seed_disk(files: Mapping[str, str], folder: Path) -> bytes:
    """A FAT file system of a floppy's size, called `cidata`. Raises `EnvironmentMissing` without mtools.

    It is made in `folder`: the system takes /tmp away from a service that outlives the unit that started it.
    """
    absent = "VMs with [cloud-init] need it on their hosts: apt-get install mtools"
    with tempfile.TemporaryDirectory(prefix="seed-", dir=folder) as name:
        work = Path(name)
        for file, text in files.items():
            (work / file).write_text(text, encoding="utf-8")
        run = partial(run_program, cwd=work, timeout_s=300, install_hint=absent)
        run("mformat", "-C", "-i", "disk", "-v", "cidata", "-f", "1440", "::")
        run("mcopy", "-i", "disk", *files, "::")
        return (work / "disk").read_bytes()
