"""The agent's entry point to this package. It imports the other modules lazily."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from lucos.control.agent import AgentContext

if TYPE_CHECKING:
    from lucos.monitoring.overview.answers import Answers
    from lucos.monitoring.overview.watcher import Watcher


class OverviewService:
    def __init__(self, agent: AgentContext, *, simulated: bool = False) -> None:
        self._agent, self._simulated = agent, simulated
        self._watcher: Watcher | None = None

    def answers(self, owner: str, names: Mapping[str, Mapping[str, float]]) -> Answers:
        from lucos.monitoring.overview.answers import Answers
        from lucos.monitoring.overview.census import Owner
        from lucos.monitoring.overview.watcher import Watcher

        self._watcher = self._watcher or Watcher(self._agent)
        return Answers(self._watcher, Owner(owner, names) if owner else None, simulated=self._simulated)

    async def close(self) -> None:
        if self._watcher:
            await self._watcher.close()
