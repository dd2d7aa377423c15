"""When a rollout may change a VE, and how it checks the guests afterwards."""

from __future__ import annotations

from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

AGENT, EXEC, NONE = "agent", "exec", "none"
MANAGED = "# Managed by rollout"
"""Starts the file that a site gets from a rollout."""

CheckText = Annotated[
    str,
    Meta(
        pattern=r"^(agent|none|exec:\s*\S[\s\S]*|tcp:[1-9][0-9]{0,4}|http:[1-9][0-9]{0,4}/[!-~]{0,200})\Z",
        max_length=4096,
        description="a health check: exec:COMMAND, tcp:PORT, http:PORT/PATH, agent or none",
        examples=["http:8080/up"],
    ),
]


class HealthCheck(NamedTuple):
    kind: str
    command: str = ""
    port: int = 0
    path: str = ""

    @classmethod
    def parse(cls, text: CheckText) -> HealthCheck:
        kind, _, argument = text.partition(":")
        if kind == EXEC:
            return cls(kind, argument)
        port, slash, path = argument.partition("/")
        return cls(kind, port=int(port or 0), path=slash + path)


class Update(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[update] of a VE file.

    `window`: when a change may start; without it, at any time.
    `timeout_s`: the time that the guests have to become healthy.
    `healthy_s`: the time for which all checks must then pass without a break.
    """

    window: Annotated[str, Meta(max_length=120)] = ""
    timeout_s: Annotated[float, Meta(ge=1, le=86_400)] = 300.0
    healthy_s: Annotated[float, Meta(ge=0, le=86_400)] = 30.0
