"""Describes another storage host. The simulator imports this module, so it needs nothing from Linux."""

from __future__ import annotations

import msgspec

from lucos.model.ready import ready


@ready
class Peer(msgspec.Struct, frozen=True):
    """Another host: where its `ChunkServer` is, and how far away. One that `leaves` takes no replica."""

    name: str
    host: str
    port: int
    distance_s: float = 0.0
    site: str = ""
    leaves: bool = False

    @property
    def address(self) -> str:
        return f"{self.host}:{self.port}"
