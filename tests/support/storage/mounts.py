"""File systems that a test mounts for a while."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest


@contextmanager
def mounted(folder: Path, *what: str | Path, lazy: bool = False) -> Iterator[Path]:
    if os.geteuid():
        pytest.skip("only root mounts file systems")
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", *what, folder], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", *(["--lazy"] if lazy else []), folder], check=True)


def tmpfs(folder: Path, size_bytes: int) -> AbstractContextManager[Path]:
    """Unmounts lazily: the mount namespace of a parallel test can keep a loop device on the tmpfs."""
    return mounted(folder, "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", lazy=True)
