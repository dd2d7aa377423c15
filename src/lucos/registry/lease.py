"""Exclusive, expiring ownership of a record. Only the registry's clock decides when a lease expires."""

from __future__ import annotations

from dataclasses import dataclass

from lucos.actors.ports import RegistryLease, RegistryReply
from lucos.registry.client import Caller, ask, put


@dataclass(frozen=True)
class Lease:
    key: str
    holder: str
    ttl_s: float

    def request(self, call_id: int) -> RegistryLease:
        """The request to take or renew the lease, for a holder that has its own timing."""
        return RegistryLease(call_id, self.key, self.holder, self.ttl_s)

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
