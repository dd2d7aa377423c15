"""Messages to the power service of a host."""

from __future__ import annotations

from typing import Self

from lucos.actors import Answer, Ask
from lucos.common.errors import LucError
from lucos.common.jsonlines import Failure

POWER_SERVICE = "power"


class FollowPower(Ask["PowerAnswer"], frozen=True):
    """Act on your power record now, and report your `progress`."""


class CheckShutdown(Ask["PowerAnswer"], frozen=True):
    """Fails if the host knows of a reason to stay on."""


class UseSwitch(Ask["PowerAnswer"], frozen=True):
    """Report whether `host` `was_on`. With `switch_on`, then switch it on if needed."""

    host: str
    switch_on: bool = False


class PowerAnswer(Answer, frozen=True):
    progress: str = ""
    was_on: bool | None = None
    failure: Failure | None = None

    @classmethod
    def of_error(cls, call_id: int, error: LucError) -> Self:
        return cls(call_id, failure=Failure.of(error))

    def as_error(self) -> LucError | None:
        return self.failure.error() if self.failure else None
