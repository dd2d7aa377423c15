"""Typed sections of the shared settings. Only admins change them; earlier releases relay them unread."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Generic, TypeVar

from lucos.control.components import AgentComponents
from lucos.control.context import Context
from lucos.sites.shared.changes import publish
from lucos.sites.shared.entries import encoded, entry, section
from lucos.sites.shared.log import Entries, edited
from lucos.sites.shared.store import CopyCache

T = TypeVar("T")


async def read_entries(agent: AgentComponents) -> Entries:
    """Empty without autonomous sites. Costs one read of a version while the settings are unchanged."""
    copy = await agent.services[CopyCache].read()
    return copy.log.entries if copy else {}


class Section(Generic[T]):
    """The entries whose keys start with `prefix`, by the rest of their key."""

    def __init__(self, prefix: str, kind: type[T]) -> None:
        self.prefix, self._kind = prefix, kind

    def all_in(self, entries: Entries) -> dict[str, T]:
        return section(entries, self.prefix, self._kind)

    def one_in(self, entries: Entries, name: str) -> T | None:
        return entry(entries, self.prefix + name, self._kind)

    def edited(self, entries: Entries, values: Mapping[str, T | None]) -> Entries:
        """None deletes an entry. An unchanged one keeps its text, which may have a later release's fields."""
        changed = {name: value for name, value in values.items() if value != self.one_in(entries, name)}
        deleted = {self.prefix + name: None for name, value in changed.items() if value is None}
        return edited(entries, {**encoded(self.prefix, changed), **deleted})

    async def read(self, agent: AgentComponents) -> dict[str, T]:
        return self.all_in(await read_entries(agent))

    async def get(self, agent: AgentComponents, name: str) -> T | None:
        return self.one_in(await read_entries(agent), name)

    async def update(
        self, context: Context, text: str, name: str, change: Callable[[T | None], T | None]
    ) -> None:
        """Publish a change of one entry as the caller. `change` may run several times."""
        await publish(context, text, lambda it: self.edited(it, {name: change(self.one_in(it, name))}))
