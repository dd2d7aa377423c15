"""Durable state of actors: one file each, replaced as a whole."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import quote

from lucos.actors.durable import write_durably


class ActorStore:
    """The last saved state of each actor of a node, in `directory`."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory

    def load(self, actor: str) -> bytes | None:
        try:
            return self._path(actor).read_bytes()
        except FileNotFoundError:
            return None

    def save(self, actor: str, state: bytes) -> None:
        write_durably(self._path(actor), state)

    def _path(self, actor: str) -> Path:
        return self._directory / f"{quote(actor, safe='')}.state"
