"""What a scheduler gets of a policy's answer."""

from __future__ import annotations

import msgspec


class Verdict(msgspec.Struct, frozen=True):
    """A decision whose names all exist, with the hosts of each place; or the `error` in its place.

    `version` tells the policy's files apart; it is empty if they cannot be read.
    """

    run: tuple[str, ...] = ()
    places: dict[str, tuple[str, ...]] = {}
    error: str = ""
    version: str = ""
