"""Writes the files of /etc/luc as one change: first into a draft folder, then moved into place.

The move begins once the configuration is in the draft. The next command finishes an interrupted move.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from lucos.common.atomic_files import write_durably
from lucos.common.errors import EnvironmentMissing

CONFIG = "agent.toml"
# The configuration is moved last, because its presence marks the host as a member.
OURS = ("ca.pem", "ca.key", "keyring", "host.pem", "host.key", CONFIG)
PAIR = ".pair"
"""Suffix of the symlink `.KEYNAME.pair` and its target folders, which hold a renewed certificate and key."""
_DRAFT = ".new"


class Draft:
    """A staging folder for the files of `directory`. Raises `EnvironmentMissing` if it is not writable."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.folder = directory / _DRAFT
        finish(directory)
        try:
            # Other users can see that the configuration exists, but cannot read or list anything.
            directory.mkdir(mode=0o711, parents=True, exist_ok=True)
            self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        except OSError as error:
            raise unwritable(error) from None

    def clear(self) -> None:
        """Delete the files of an earlier try."""
        for path in self.folder.iterdir():
            path.unlink()

    def write(self, name: str, content: bytes) -> None:
        write_durably(self.folder / name, content)

    def commit(self, config: str) -> Path:
        """Move all files into place, and return the configuration's path."""
        self.write(CONFIG, config.encode())
        finish(self._directory)
        return self._directory / CONFIG


def finish(directory: Path) -> None:
    """Finish an interrupted `Draft.commit`."""
    folder = directory / _DRAFT
    if not (folder / CONFIG).exists():
        return
    for name in OURS:
        if (folder / name).exists():
            os.replace(folder / name, directory / name)
    shutil.rmtree(folder)


def erase(directory: Path, *more: str) -> None:
    """Delete our files and `more`, the configuration first; others stay, and so does the directory."""
    (directory / CONFIG).unlink(missing_ok=True)
    for name in (*OURS, f"{CONFIG}.old", *more):
        (directory / name).unlink(missing_ok=True)
    for path in (directory / _DRAFT, *directory.glob(f".*{PAIR}*")):
        if path.is_symlink():
            path.unlink()
        else:
            shutil.rmtree(path, ignore_errors=True)


def unwritable(error: OSError) -> EnvironmentMissing:
    return EnvironmentMissing(
        f"cannot write {error.filename}: {error.strerror}", hint="run as root, or choose --directory"
    )
