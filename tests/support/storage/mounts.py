"""File systems that a test mounts for a while."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest


@contextmanager
def mounted(folder: Path, *what: str | Path, lazy: bool = False) -> Iterator[Path]:
    folder.mkdir(exist_ok=True)
    try:
        subprocess.run(["mount", *what, folder], check=True, capture_output=True)
    except subprocess.CalledProcessError as error:
        pytest.skip(f"nothing can be mounted here: {error.stderr!r}")
    try:
        yield folder
    finally:
        subprocess.run(["umount", *(["--lazy"] if lazy else []), folder], check=True)


def loop_backing(folder: Path, *options: str) -> AbstractContextManager[Path]:
    """A tmpfs for the files of loop devices.

    A mount namespace that another test creates meanwhile keeps such a device, and so the tmpfs, busy.
    """
    return mounted(folder, "-t", "tmpfs", *options, "tmpfs", lazy=True)
