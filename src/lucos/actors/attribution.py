"""Who caused an event: the user whose request an actor carries out."""

from __future__ import annotations

from msgspec import UnsetType

from lucos.actors.message import Message
from lucos.actors.world import ActorFactory, Random, Timer, World
from lucos.model import Detail
from lucos.model.actions import BY
from lucos.model.events import EventKind

By = str | UnsetType
"""The user who made a request. It is unset, and not on the wire, for automatic actions."""


def on_behalf(world: World, by: By) -> World:
    """Wrap `world` so that its events are attributed to the user `by`."""
    return _Attributed(world, by) if isinstance(by, str) and by else world


class _Attributed:
    def __init__(self, world: World, user: str) -> None:
        self.node, self.name = world.node, world.name
        self._world, self._user = world, user

    def emit(self, kind: EventKind, subject: str, text: str, **data: Detail) -> None:
        self._world.emit(kind, subject, text, **data, **{BY: self._user})

    @property
    def random(self) -> Random:
        return self._world.random

    def now_s(self) -> float:
        return self._world.now_s()

    def send(self, to: str, message: Message) -> None:
        self._world.send(to, message)

    def after(self, delay_s: float, message: Message) -> Timer:
        return self._world.after(delay_s, message)

    def spawn(self, name: str, factory: ActorFactory) -> None:
        self._world.spawn(name, factory)

    def load(self) -> bytes | None:
        return self._world.load()

    def save(self, state: bytes) -> None:
        self._world.save(state)
