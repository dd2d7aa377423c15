"""A host's grant: its membership in one partition."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from lucos.common.recent import put_recent
from lucos.resources.schedulers.dvms.messages import Isp

ENDED = 2**60
REMEMBERED_MAX = 512


class Phase(StrEnum):
    GROWING = "growing"
    APPLYING = "applying"


class Grant(msgspec.Struct):
    """The partition that this host belongs to. `expires_s` applies to members, not to the leader."""

    isp: Isp
    version: int
    leader: str
    members: tuple[str, ...]
    phase: Phase
    expires_s: float
    since_s: float


class Versions(dict[Isp, int]):
    """The highest version of each ISP that this host has seen lately."""

    def remember(self, isp: Isp, version: int) -> None:
        put_recent(self, isp, max(version, self.get(isp, 0)), REMEMBERED_MAX)
