"""Messages that ask a host for its history of loads."""

from __future__ import annotations

from lucos.actors import Message

LOADS = "loads"


class AskLoads(Message, frozen=True):
    """The `span` up to the Unix time `until_s`, of a `vm` or else of the host; answered by `Loads`.

    `vm` is as `subject_of` gives it.
    """

    call_id: int
    vm: str
    span: str
    until_s: float


class Loads(Message, frozen=True):
    """For each step the values of a `Load`, or none."""

    call_id: int
    steps: list[tuple[float, ...]]
