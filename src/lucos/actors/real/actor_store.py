"""Durable state of actors: one file each, replaced as a whole."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from lucos.common.atomic_files import write_durably


class ActorStore:
    """The last saved state of each actor of a host, in `directory`.

    While that drive is full or read-only, states go to `spare`, which is in memory (/run). There they survive
    an agent restart, but not a reboot. If the agent exited instead, its VMs would lose their leases.
    """

    def __init__(self, directory: Path, spare: Path | None = None) -> None:
        if spare and not directory.exists():  # the host has left its cluster since
            shutil.rmtree(spare, ignore_errors=True)
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._spare = spare
        self._spared = {path.name: path for path in spare.glob("*.state")} if spare else {}

    def load(self, actor: str) -> bytes | None:
        name = _name(actor)
        try:
            return self._spared.get(name, self._directory / name).read_bytes()
        except FileNotFoundError:
            return None

    def save(self, actor: str, state: bytes) -> None:
        name = _name(actor)
        if name in self._spared:  # first, as `load` prefers it after a crash
            write_durably(self._spared[name], state)
        try:
            self._write(name, state)
        except OSError:
            if self._spare is None:
                raise
            self._spare.mkdir(0o700, exist_ok=True)
            write_durably(self._spare / name, state)
            self._spared[name] = self._spare / name

    def catch_up(self) -> None:
        """Move the states in `spare` to the drive, if it is writable again."""
        for name, path in [*self._spared.items()]:
            with suppress(OSError):
                self._write(name, path.read_bytes())

    def _write(self, name: str, state: bytes) -> None:
        write_durably(self._directory / name, state)
        if spared := self._spared.pop(name, None):
            spared.unlink(missing_ok=True)


def _name(actor: str) -> str:
    return f"{quote(actor, safe='')}.state"
