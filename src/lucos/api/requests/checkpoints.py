"""Requests about checkpoints."""

from __future__ import annotations

from lucos.api.answers import (
    CheckpointRow,
    Outcome,
)
from lucos.api.requests.base import Request
from lucos.model.tags import Tags


class Checkpoint(Request[list[Outcome]], frozen=True):
    target: str = ""
    note: str = ""
    memory: bool = False
    tags: Tags = ()


class Checkpoints(Request[list[CheckpointRow]], frozen=True):
    """Without `ve`, lists the checkpoints of all VEs."""

    ve: str = ""


class Forget(Request[None], frozen=True):
    ve: str
    checkpoint: int


class Restore(Request[list[Outcome]], frozen=True):
    """`checkpoint`: 0 is the newest."""

    ve: str
    checkpoint: int = 0
