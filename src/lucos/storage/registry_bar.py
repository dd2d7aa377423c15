"""Keeps a host's disk service away from the registry while the host's records move to another registry."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from lucos.actors.ports import RegistryReply

if TYPE_CHECKING:
    from lucos.actors.real.threaded_registry import Connection
    from lucos.actors.records import Request

BAR = "registry.barred"
"""A file in the state folder. While the file exists, only the endpoints on its lines may be used."""


@dataclass
class BarredConnection:
    """Checks before and after each request, so each confirmed write precedes the bar."""

    connection: Connection
    endpoints: Sequence[str]
    bar: Path

    def answer(self, request: Request, until_s: float) -> RegistryReply:
        if self._is_allowed():
            reply = self.connection.answer(request, until_s)
            if self._is_allowed():
                return reply
        return RegistryReply(request.call_id, False, error="this site is moving to its own registry")

    def close(self) -> None:
        self.connection.close()

    def _is_allowed(self) -> bool:
        try:
            return {*self.endpoints} <= {*self.bar.read_text().splitlines()}
        except FileNotFoundError:
            return True
