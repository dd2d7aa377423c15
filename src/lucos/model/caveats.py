"""Codes for the notes and risks on which programs act. The text beside a code is only for users."""

from __future__ import annotations

from enum import StrEnum


class Caveat(StrEnum):
    UNREPLICATED = "unreplicated"
    """The image store keeps one copy. Unlike other risks, this lasts until the configuration changes."""
    NO_FAILOVER_SPACE = "no-failover-space"
    NOT_FROZEN = "not-frozen"
    NICS_PENDING = "nics-pending"
    LOCKOUT = "lockout"
    """A firewall change may lock users out."""
    UNTIL_STOP = "until-stop"
    """A change is not seen as pending, because the host or the image chooses the new value."""
    OTHER = "other"

    @classmethod
    def _missing_(cls, _value: object) -> Caveat:
        """A later release may have more codes."""
        return cls.OTHER
