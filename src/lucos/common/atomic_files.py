"""Atomic, durable replacement of small files."""

from __future__ import annotations

import os
from pathlib import Path


def write_durably(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Replace `path` by `content`; after a crash the file is the old one or the new one, never a mixture.

    `mode` is the most that the file may allow.
    """
    draft = path.with_name(path.name + ".tmp")
    draft.unlink(missing_ok=True)
    with open(draft, "wb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
        file.write(content)
        file.flush()
        os.fdatasync(file.fileno())
    rename_durably(draft, path)


def rename_durably(path: Path, to: Path) -> None:
    """Rename a file or folder, and flush the change to disk before returning."""
    path.rename(to)
    sync_folder(to.parent)


def sync_folder(path: Path) -> None:
    """Flush a folder's entries to disk with fsync."""
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
