"""The agent's entry point to this package. It imports the other modules lazily."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from lucos.control.components import AgentComponents

if TYPE_CHECKING:
    from lucos.monitoring.overview.answers import Answers
    from lucos.monitoring.overview.other_sites import SiteReader
    from lucos.monitoring.overview.watcher import Watcher


class OverviewService:
    def __init__(self, agent: AgentComponents, *, simulated: bool = False) -> None:
        self._agent, self._simulated = agent, simulated
        self._watcher: Watcher | None = None
        self._sites: SiteReader | None = None

    def answers(
        self, owner: str, names: Mapping[str, Mapping[str, float]], accounts: Iterable[tuple[str, float]] = ()
    ) -> Answers:
        from lucos.monitoring.overview.answers import Answers
        from lucos.monitoring.overview.census import Owner
        from lucos.monitoring.overview.other_sites import SiteReader
        from lucos.monitoring.overview.watcher import Watcher

        self._watcher = self._watcher or Watcher(self._agent)
        self._sites = self._sites or SiteReader(self._agent)
        confined = Owner(owner, names, frozenset(accounts)) if owner else None
        return Answers(self._watcher, self._sites, confined, simulated=self._simulated)

    async def close(self) -> None:
        if self._watcher:
            await self._watcher.close()
        if self._sites:
            await self._sites.close()
