"""A policy's validated answer, as schedulers receive it."""

from __future__ import annotations

import msgspec


class Verdict(msgspec.Struct, frozen=True):
    """A validated decision with each place expanded to hosts, or an `error`.

    `version` identifies the contents of the policy's files; it is empty if they cannot be read.
    """

    run: tuple[str, ...] = ()
    places: dict[str, tuple[str, ...]] = {}
    error: str = ""
    version: str = ""
