"""Messages that ask an agent for its hypervisor, versions, memory use and drives."""

from __future__ import annotations

from lucos.actors import Answer, Ask
from lucos.model import Detail
from lucos.resources.host.symptoms import Space

AGENT = "agent"


class Describe(Ask["Description"], frozen=True):
    pass


class Description(Answer, frozen=True):
    facts: dict[str, Detail]


class AskDrives(Ask["Drives"], frozen=True):
    pass


class Drives(Answer, frozen=True):
    drives: tuple[Space, ...]
