"""The simulated registry: one linearizable store for all hosts, and the adapter of one host to it."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable

import msgspec

from lucos.actors.message import Message, Reminder
from lucos.actors.ports import (
    Record,
    RegistryChanged,
    RegistryDelete,
    RegistryGet,
    RegistryLease,
    RegistryPut,
    RegistryReply,
    RegistryWatch,
)
from lucos.actors.records import Request, Write, after_write, steps_of, without_values
from lucos.actors.simulated.quorum import Quorum
from lucos.actors.world import Actor, World

LAST = "\U0010ffff"  # after every other character
RETRY_S, TRIES = 0.5, 10
"""Like the real adapter, a request waits 4.5 s for a quorum."""
_REQUESTS = (RegistryLease, RegistryGet, RegistryPut, RegistryDelete)


class SimulatedRegistryStore:
    """Records by key; a request takes effect in one instant, halfway through its round trip.

    A round trip takes `delay_s`, plus the network time of the `quorum`. Without a `quorum`, the registry is
    outside the cluster, and needs no host.

    Fault injection: `unavailable` fails the requests of all hosts, `cut_off` those of the hosts it names.
    `on_write` hooks get the key of each record that was put or deleted.
    """

    def __init__(self, delay_s: float = 0.002) -> None:
        self.delay_s = delay_s
        self.quorum: Quorum | None = None
        self.unavailable = False
        self.cut_off: set[str] = set()
        self.records: dict[str, Record] = {}
        self.requests = 0
        self.on_write: list[Callable[[str], None]] = []
        self._keys: list[str] = []  # the sorted keys of `records`
        self._lease_ends_s: dict[str, float] = {}
        self._watches: dict[str, tuple[World, tuple[str, ...]]] = {}  # by watcher
        self._watchers: dict[str, list[str]] = {}  # by prefix

    def watch(self, world: World, watcher: str, prefixes: tuple[str, ...]) -> None:
        for prefix in self._watches.get(watcher, (world, ()))[1]:
            self._watchers[prefix].remove(watcher)
        self._watches[watcher] = world, prefixes
        for prefix in prefixes:
            self._watchers.setdefault(prefix, []).append(watcher)
        if prefixes:
            world.send(watcher, RegistryChanged())

    def answers(self, node: str) -> bool:
        """Whether a request of `node` succeeds, possibly after an election."""
        if self.unavailable or node in self.cut_off:
            return False
        return self.quorum is None or self.quorum.round_trip_s(node) is not None

    def awaits_quorum(self, node: str, now_s: float) -> bool:
        quorum = self.quorum
        return quorum is not None and (now_s < quorum.elected_s or quorum.round_trip_s(node) is None)

    def round_trip_s(self, node: str) -> float:
        return self.delay_s + ((self.quorum.round_trip_s(node) or 0.0) if self.quorum else 0.0)

    def answer(self, node: str, request: Request, now_s: float) -> RegistryReply:
        if not self.answers(node):
            return _no_answer(node, request)
        self.requests += 1
        if isinstance(request, RegistryGet):
            prefixes = request.prefix, *request.also
            found = tuple(self._read(key, now_s) for prefix in prefixes for key in self._begin_with(prefix))
            return RegistryReply(request.call_id, True, without_values(found, request))
        if replies := [
            self._write(it, now_s) for it in steps_of(request, lambda key: self._find(key, now_s))
        ]:
            return replies[-1]
        record = self._find(request.key, now_s)
        return RegistryReply(request.call_id, False, (record,) if record else ())

    def _find(self, key: str, now_s: float) -> Record | None:
        return self._read(key, now_s) if key in self.records else None

    def _write(self, request: Write, now_s: float) -> RegistryReply:
        record = self._find(request.key, now_s)
        allowed, after = after_write(record, request)
        if allowed and after is None:
            if self.records.pop(request.key, None) is not None:
                self._keys.clear()
            self._lease_ends_s.pop(request.key, None)
        elif allowed and after is not None:
            if record is None and self._keys:
                insort(self._keys, request.key)
            self.records[request.key] = after
            if isinstance(request, RegistryLease):
                self._lease_ends_s[request.key] = now_s + request.ttl_s
        if allowed and not isinstance(request, RegistryLease):
            self._changed(request.key)
        return RegistryReply(request.call_id, allowed, (after,) if after else ())

    def recover(self, values: dict[str, bytes]) -> None:
        """Reset the registry to these values without leases, as after `luc cluster recover`."""
        keys = sorted({*self.records, *values})
        self.records = {key: Record(key, value, 1) for key, value in values.items()}
        self._keys.clear()
        self._lease_ends_s.clear()
        for key in keys:
            self._changed(key)

    def _changed(self, key: str) -> None:
        for hook in self.on_write:
            hook(key)
        for end in range(len(key) + 1):
            for watcher in self._watchers.get(key[:end], ()):
                self._watches[watcher][0].send(watcher, RegistryChanged())

    def _begin_with(self, prefix: str) -> list[str]:
        """The keys that start with `prefix`, in order."""
        if len(self._keys) != len(self.records):
            self._keys = sorted(self.records)
        return self._keys[bisect_left(self._keys, prefix) : bisect_left(self._keys, prefix + LAST)]

    def _read(self, key: str, now_s: float) -> Record:
        """The record, without its holder when the lease is over."""
        record = self.records[key]
        if record.holder and self._lease_ends_s.get(key, 0.0) <= now_s:
            record = self.records[key] = msgspec.structs.replace(record, holder="")
        return record


def _no_answer(node: str, request: Request) -> RegistryReply:
    return RegistryReply(request.call_id, False, error=f"the registry does not answer {node}")


class SimulatedRegistryHop(Reminder, frozen=True):
    """A request reaches the store, or its answer (`reply`) comes back."""

    request: Request
    sender: str
    reply: RegistryReply | None = None
    tries: int = 1


class SimulatedRegistry(Actor):
    """The Registry port (`actors.ports`) of one simulated host."""

    def __init__(self, world: World, store: SimulatedRegistryStore) -> None:
        super().__init__(world)
        self._store = store

    def receive(self, message: Message, sender: str) -> None:
        half_s = self._store.round_trip_s(self.world.node) / 2
        if not isinstance(message, SimulatedRegistryHop):
            if isinstance(message, _REQUESTS):
                self.world.after(half_s, SimulatedRegistryHop(message, sender))
            elif isinstance(message, RegistryWatch):
                self._store.watch(self.world, sender, message.prefixes)
        elif self._store.awaits_quorum(self.world.node, self.world.now_s()):
            if message.tries < TRIES:
                self.world.after(RETRY_S, msgspec.structs.replace(message, tries=message.tries + 1))
            else:  # a write whose reply is lost has taken effect
                self.world.send(message.sender, _no_answer(self.world.node, message.request))
        elif message.reply is None:
            reply = self._store.answer(self.world.node, message.request, self.world.now_s())
            self.world.after(half_s, SimulatedRegistryHop(message.request, message.sender, reply))
        else:
            self.world.send(message.sender, message.reply)
