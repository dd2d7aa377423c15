"""The agent's entry point to this package. It imports the other modules lazily."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from lucos.agent.context import AgentContext
from lucos.monitoring.overview.messages import LOADS

if TYPE_CHECKING:
    from lucos.monitoring.overview.answers import Answers
    from lucos.monitoring.overview.watcher import Watcher


class OverviewService:
    def __init__(self, agent: AgentContext, *, simulated: bool = False) -> None:
        self._agent, self._simulated = agent, simulated
        self._watcher: Watcher | None = None
        self._recording: asyncio.Task[None] | None = None

    def answers(self, owner: str, names: Mapping[str, float]) -> Answers:
        from lucos.monitoring.overview.answers import Answers
        from lucos.monitoring.overview.census import Owner
        from lucos.monitoring.overview.watcher import Watcher

        self._watcher = self._watcher or Watcher(self._agent)
        return Answers(self._watcher, Owner(owner, names) if owner else None, simulated=self._simulated)

    def record_while(self, wanted: Callable[[], bool]) -> None:
        """Start recording the load history once `wanted()` is true. Call periodically."""
        if self._recording is None and wanted():
            from lucos.monitoring.overview.recorder import Recorder

            recorder = Recorder(self._agent, Path(self._agent.config.agent.state_dir) / "loads.msgpack")
            self._agent.runtime.register_port(LOADS, recorder.receive)
            self._recording = asyncio.create_task(recorder.record(wanted))

    async def close(self) -> None:
        if self._watcher:
            await self._watcher.close()
        if self._recording:
            self._recording.cancel()
            await asyncio.gather(self._recording, return_exceptions=True)
