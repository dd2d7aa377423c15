"""The interface through which an agent's parts use the agent without importing it."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from lucos.actors.real import RealRuntime
    from lucos.common.errors import LucError
    from lucos.control.config import AgentConfig
    from lucos.control.roster import Roster
    from lucos.overlay import Member


class RegistryProbe(NamedTuple):
    works: bool
    voters: int
    unreachable: list[str]


class AgentContext(Protocol):
    config: AgentConfig
    node: str
    runtime: RealRuntime
    roster: Roster

    @property
    def whole(self) -> bool:
        """Whether `members` lists all hosts of the cluster, rather than a partial view."""

    def members(self) -> list[Member]: ...

    def present(self) -> list[str]: ...

    async def probe_registry(self, timeout_s: float) -> RegistryProbe: ...

    def refuse(self, error: LucError) -> None: ...
