"""What a handler knows besides its request: the agent, who asks, and how to tell progress."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field
from enum import StrEnum

from lucos.actors.process import login_name
from lucos.agent.components import AgentComponents
from lucos.agent.guests.streams import ByteStream
from lucos.agent.operations.journal import Cancellation
from lucos.agent.queries.trackers import Emit
from lucos.common.errors import Forbidden, InputError
from lucos.model import Event
from lucos.model.events import EventKind


class Permission(StrEnum):
    LOOK = "look"
    """See the LUC. Changes nothing."""
    OPERATE = "operate"
    """Change VEs, disks, images and jobs, and enter guests."""
    GOVERN = "govern"
    """Change hosts, and what concerns all owners."""


@dataclass(frozen=True)
class Caller:
    """Who asks. `uid` is that of a process on this host. Under `sudo`, `name` is who logged in.

    Who asks by HTTPS has the name of a `token`, and an `address`.
    """

    name: str
    uid: int | None = None
    permissions: frozenset[Permission] = frozenset()
    token: str = ""
    address: str = ""

    @property
    def confined_to(self) -> str:
        """The owner whose objects are all that the caller reaches; "" for who may see the whole LUC."""
        operates_only = Permission.OPERATE in self.permissions and Permission.GOVERN not in self.permissions
        return self.name if operates_only else ""

    @classmethod
    def local(cls, uid: int, pid: int = 0) -> Caller:
        """A user of this host. Whoever can open the agent's socket has all permissions."""
        return cls(login_name(pid, uid), uid, frozenset(Permission))


@dataclass
class Receipt:
    """For the audit trail: the `id` that a request has got, and whether it has `failed` for some VMs."""

    id: str = ""
    failed: bool = False


@dataclass(frozen=True)
class Context:
    """`emit` sends the client an event as progress. `id` is the operation's, if it has a record."""

    agent: AgentComponents
    caller: Caller
    emit: Emit
    id: str = ""
    connection: ByteStream | None = None
    cancellation: Cancellation = field(default_factory=Cancellation)
    receipt: Receipt = field(default_factory=Receipt)
    unconfined: AgentComponents | None = None
    uplink: bool = True
    """Whether the caller's VEs may have one."""
    own_names: dict[str, float] = field(default_factory=dict)
    """Those in the account of a confined caller, for a handler that confines itself."""

    @property
    def whole_agent(self) -> AgentComponents:
        """For what all callers share. `agent` shows a confined caller only its own VEs."""
        return self.unconfined or self.agent

    @property
    def stream(self) -> ByteStream:
        """The client's connection, for a request that `carries_bytes`."""
        if self.connection is None:
            raise InputError("this operation needs a connection that carries bytes")
        return self.connection

    def may(self, permission: Permission) -> bool:
        return permission in self.caller.permissions

    def require(self, permission: Permission, what: str) -> None:
        if not self.may(permission):
            why = f"{self.caller.name} lacks the permission to {permission}, which {what} needs"
            raise Forbidden(why, hint="ask whoever governs this LUC")

    def begin_step(self) -> None:
        """Call before hosts get an order that they finish anyway. A cancelled operation ends here."""
        if self.cancellation.why:
            raise asyncio.CancelledError
        self.cancellation.begun = True

    async def warn(self, subject: str, text: str) -> None:
        await self.emit(Event(time.time(), self.agent.node, EventKind.WARNING, subject, text))
