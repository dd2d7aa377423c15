"""Messages that ask an agent for its hypervisor, versions, memory use and drives."""

from __future__ import annotations

from lucos.actors import Message
from lucos.model import Detail
from lucos.resources.host.symptoms import Space

AGENT = "agent"


class Describe(Message, frozen=True):
    call_id: int


class Description(Message, frozen=True):
    call_id: int
    facts: dict[str, Detail]


class AskDrives(Message, frozen=True):
    call_id: int


class Drives(Message, frozen=True):
    call_id: int
    drives: tuple[Space, ...]
