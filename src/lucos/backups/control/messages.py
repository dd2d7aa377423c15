"""Messages between the agents about backups. None has a secret: each host reads those in the registry."""

from __future__ import annotations

from lucos.actors import Message
from lucos.common.jsonlines import Failure
from lucos.model import Event

BACKUPS = "backups"


class ProbeTarget(Message, frozen=True):
    """Whether the receiver can open a target; answered by `BackupsTold`."""

    call_id: int
    target: str


class AskBackups(Message, frozen=True):
    """Carry out a request (JSON) for a host that does not reach the target; answered by `BackupsTold`."""

    call_id: int
    id: str
    user: str
    op: str
    request: bytes


class AbortBackups(Message, frozen=True):
    id: str


class BackupsTold(Message, frozen=True):
    call_id: int
    result: bytes = b"null"
    error: Failure | None = None
    warnings: tuple[Event, ...] = ()
