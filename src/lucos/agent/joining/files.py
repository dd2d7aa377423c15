"""The files of /etc/luc, which take effect together: written to a folder beside them, then moved.

The move begins when the configuration is in that folder, and an interrupted one is finished the next time.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from lucos.actors.durable import write_durably
from lucos.errors import EnvironmentMissing

CONFIG = "agent.toml"
# The configuration comes last: with it this host is a member.
OURS = ("ca.pem", "ca.key", "keyring", "host.pem", "host.key", CONFIG)
_DRAFT = ".new"


class Draft:
    """The future files of `directory`. Raises `EnvironmentMissing` if they cannot be written."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.folder = directory / _DRAFT
        finish(directory)
        try:
            # Users find that this host is a member, and read nothing.
            directory.mkdir(mode=0o711, parents=True, exist_ok=True)
            self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        except OSError as error:
            raise unwritable(error) from None

    def clear(self) -> None:
        """Forget what an earlier try has left."""
        for path in self.folder.iterdir():
            path.unlink()

    def write(self, name: str, content: bytes) -> None:
        write_durably(self.folder / name, content)

    def commit(self, config: str) -> Path:
        """Have all take effect; the path of the configuration."""
        self.write(CONFIG, config.encode())
        finish(self._directory)
        return self._directory / CONFIG


def finish(directory: Path) -> None:
    """Finish a move that was interrupted."""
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
    shutil.rmtree(directory / _DRAFT, ignore_errors=True)


def unwritable(error: OSError) -> EnvironmentMissing:
    return EnvironmentMissing(
        f"cannot write {error.filename}: {error.strerror}", hint="run as root, or choose --directory"
    )
