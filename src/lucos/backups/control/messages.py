"""Messages between the agents about backups. None has a secret: each host reads those in the registry."""

from __future__ import annotations

from typing import Self

from lucos.actors import Answer, Ask, Message
from lucos.common.errors import LucError
from lucos.common.jsonlines import Failure
from lucos.model import Event

BACKUPS = "backups"


class ProbeTarget(Ask["BackupsTold"], frozen=True):
    """Whether the receiver can open a target."""

    target: str


class AskBackups(Ask["BackupsTold"], frozen=True):
    """Carry out a request (JSON) for a host that does not reach the target."""

    id: str
    user: str
    op: str
    request: bytes


class AbortBackups(Message, frozen=True):
    id: str


class BackupsTold(Answer, frozen=True):
    result: bytes = b"null"
    error: Failure | None = None
    warnings: tuple[Event, ...] = ()

    @classmethod
    def of_error(cls, call_id: int, error: LucError) -> Self:
        return cls(call_id, error=Failure.of(error))

    def as_error(self) -> LucError | None:
        return self.error.error() if self.error else None
