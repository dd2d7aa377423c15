"""The port `agent`: a host's versions and drives, and its guests' unsaved data and migration progress."""

from __future__ import annotations

from collections.abc import Callable

import lucos
from lucos.control.calls import Handlers, sending_as, serve
from lucos.control.components import AgentComponents
from lucos.control.queries.data_at_risk import AskRisk, risk_of
from lucos.control.queries.description import AGENT, AskDrives, Describe, Description, Drives
from lucos.model import Detail
from lucos.monitoring.migration_progress import AskProgress, progress_of
from lucos.resources.host.symptoms import Space


class StatusPort:
    def __init__(self, agent: AgentComponents, facts: Callable[[], dict[str, Detail]]) -> None:
        self._facts = facts
        self.drives: tuple[Space, ...] = ()
        handlers: Handlers = {
            Describe: self._describe,
            AskDrives: lambda request, _: Drives(request.call_id, self.drives),
            AskRisk: lambda request, _: risk_of(agent.hypervisor, request),
            AskProgress: lambda request, _: progress_of(agent.hypervisor, request),
        }
        self.receive = serve(sending_as(agent, AGENT), handlers)

    def _describe(self, request: Describe, _sender: str) -> Description:
        return Description(request.call_id, {"luc": lucos.__version__, **self._facts()})
