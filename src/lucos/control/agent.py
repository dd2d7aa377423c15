"""The interface through which an agent's parts use the agent without importing it."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop
    from collections.abc import Callable

    from lucos.actors import Message
    from lucos.common.errors import LucError
    from lucos.control.config import AgentConfig
    from lucos.control.roster import Roster
    from lucos.model import Detail
    from lucos.model.events import EventKind
    from lucos.overlay import Member
    from lucos.registry.table import Tables


class RegistryProbe(NamedTuple):
    works: bool
    voters: int
    unreachable: list[str]


class StateStore(Protocol):
    def load(self, actor: str, /) -> bytes | None: ...
    def save(self, actor: str, state: bytes, /) -> None: ...


class Runtime(Protocol):
    """Connects coroutines to actors. `RealRuntime` describes each method."""

    @property
    def loop(self) -> AbstractEventLoop: ...
    @property
    def store(self) -> StateStore: ...
    async def ask(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Message: ...
    def deliver(self, to: str, message: Message, sender: str) -> None: ...
    def register_port(self, name: str, handler: Callable[[Message, str], None]) -> None: ...
    def emit(self, kind: EventKind, subject: str, text: str, data: dict[str, Detail]) -> None: ...


class AgentContext(Protocol):
    config: AgentConfig
    node: str
    runtime: Runtime
    roster: Roster
    tables: Tables

    @property
    def whole(self) -> bool:
        """Whether `members` lists all hosts of the cluster, rather than a partial view."""

    def members(self) -> list[Member]: ...

    def present(self) -> list[str]: ...

    async def probe_registry(self, timeout_s: float) -> RegistryProbe: ...

    def refuse(self, error: LucError) -> None: ...
