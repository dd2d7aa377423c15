"""The port `agent`: a host's versions and drives, and its guests' unsaved data and migration progress."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

import lucos
from lucos.actors import Message
from lucos.control.components import AgentComponents
from lucos.control.queries.data_at_risk import AskRisk, risk_of
from lucos.control.queries.description import AGENT, AskDrives, Describe, Description, Drives
from lucos.model import Detail
from lucos.monitoring.migration_progress import AskProgress, progress_of
from lucos.resources.host.symptoms import Space


class StatusPort:
    def __init__(self, agent: AgentComponents, facts: Callable[[], dict[str, Detail]]) -> None:
        self._agent, self._facts = agent, facts
        self.drives: tuple[Space, ...] = ()

    def receive(self, message: Message, sender: str) -> None:
        reply = partial(self._agent.runtime.deliver, sender, sender=AGENT)
        if isinstance(message, Describe):
            reply(Description(message.call_id, {"luc": lucos.__version__, **self._facts()}))
        elif isinstance(message, AskDrives):
            reply(Drives(message.call_id, self.drives))
        elif isinstance(message, AskRisk):
            risk = asyncio.ensure_future(risk_of(self._agent.hypervisor, message))
            risk.add_done_callback(lambda done: reply(done.result()))
        elif isinstance(message, AskProgress):
            progress = asyncio.ensure_future(progress_of(self._agent.hypervisor, message))
            progress.add_done_callback(lambda done: reply(done.result()))
