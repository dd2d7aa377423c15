"""To whom a node has granted itself."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from lucos.resources.schedulers.dvms.messages import Isp

ENDED = 2**60
REMEMBERED_MAX = 512


class Phase(StrEnum):
    GROWING = "growing"
    APPLYING = "applying"


class Grant(msgspec.Struct):
    """To whom this node has granted itself. `expires_s` counts for members; a leader ends its own."""

    isp: Isp
    version: int
    leader: str
    members: tuple[str, ...]
    phase: Phase
    expires_s: float
    since_s: float


class Versions(dict[Isp, int]):
    """The highest version of each ISP that this node has seen lately."""

    def remember(self, isp: Isp, version: int) -> None:
        self[isp] = max(version, self.pop(isp, 0))
        if len(self) > REMEMBERED_MAX:
            del self[next(iter(self))]
