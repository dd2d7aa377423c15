"""Exclusive, expiring ownership of a record. Only the registry's clock decides when a lease expires."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from lucos.actors import Calls, Reminder, World
from lucos.actors.ports import REGISTRY, RegistryLease, RegistryPut, RegistryReply
from lucos.registry.client import TIMEOUT_S, Caller, ask, put

Then = Callable[[RegistryReply | None], None]


@dataclass(frozen=True)
class Lease:
    key: str
    holder: str
    ttl_s: float

    @property
    def renewal_s(self) -> float:
        """The interval between renewals. The lease survives one lost renewal."""
        return self.ttl_s / 3

    def request(self, call_id: int) -> RegistryLease:
        """The request to take or renew the lease, for fencing, which has its own timing."""
        return RegistryLease(call_id, self.key, self.holder, self.ttl_s)

    def create_request(self, value: bytes, call_id: int) -> RegistryPut:
        """The request to create the record and take its lease. It is refused if the record exists."""
        return RegistryPut(call_id, self.key, value, 0, holder=self.holder, ttl_s=self.ttl_s)

    def release_request(self, call_id: int) -> RegistryLease:
        return RegistryLease(call_id, self.key, self.holder, 0.0)

    async def acquire(self, caller: Caller, *, create: object = None) -> RegistryReply:
        """Take or renew the lease. A refusal is not `ok`, and carries the record with its holder.

        Only an existing record has a lease. A missing record is created if `create` gives its value.
        """
        reply = await ask(caller, self.request)
        if reply.ok or reply.records or create is None:
            return reply
        await put(caller, self.key, create)
        return await ask(caller, self.request)

    async def release(self, caller: Caller) -> None:
        await ask(caller, self.release_request)

    def renew(self, world: World, calls: Calls, due: Reminder, then: Then) -> None:
        """Take or renew the lease for an actor. The actor gets `due` at the time of the next renewal."""
        world.after(self.renewal_s, due)
        calls.ask(REGISTRY, self.request, self.renewal_s, then)


class HeldLeases:
    """The leases that an actor holds or has requested. The actor calls `renew_due` while there are any."""

    def __init__(self, world: World, calls: Calls) -> None:
        self._world, self._calls = world, calls
        self._due_s: dict[Lease, float] = {}

    def __contains__(self, lease: Lease) -> bool:
        return lease in self._due_s

    def __len__(self) -> int:
        return len(self._due_s)

    def acquire(self, lease: Lease, then: Then, *, create: bytes | None = None) -> None:
        """Request the lease. Renewals continue until `forget` or `release`, whatever the reply."""
        self._due_s[lease] = self._world.now_s() + lease.renewal_s
        request = lease.request if create is None else partial(lease.create_request, create)
        self._calls.ask(REGISTRY, request, TIMEOUT_S, then)

    def renew_due(self) -> None:
        now_s = self._world.now_s()
        for lease, due_s in self._due_s.items():
            if due_s <= now_s:
                self.acquire(lease, lambda _reply: None)

    def forget(self, lease: Lease) -> None:
        del self._due_s[lease]

    def release(self, lease: Lease) -> None:
        if self._due_s.pop(lease, None) is not None:
            self._calls.ask(REGISTRY, lease.release_request, TIMEOUT_S, lambda _reply: None)
