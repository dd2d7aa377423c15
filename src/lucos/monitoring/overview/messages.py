"""Messages that ask a host for its history of loads."""

from __future__ import annotations

from lucos.actors import Answer, Ask

LOADS = "loads"


class AskLoads(Ask["Loads"], frozen=True):
    """The `span` up to the Unix time `until_s`, of a `vm` or else of the host.

    `vm` is as `subject_of` gives it.
    """

    vm: str
    span: str
    until_s: float


class Loads(Answer, frozen=True):
    """For each step the values of a `Load`, or none."""

    steps: list[tuple[float, ...]]
