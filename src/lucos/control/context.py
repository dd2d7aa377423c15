"""A handler's request context: the agent, the caller, and the progress channel."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field, replace
from enum import StrEnum

from lucos.actors.process import login_name
from lucos.api.auth.signing import Signer
from lucos.api.web import role_name
from lucos.common.errors import Forbidden, InputError
from lucos.common.streams import ByteStream
from lucos.control.components import AgentComponents
from lucos.control.journal import Cancellation
from lucos.control.queries.trackers import Emit
from lucos.model import Event
from lucos.model.events import EventKind


class Permission(StrEnum):
    LOOK = "look"
    """Read-only access to the cluster."""
    OPERATE = "operate"
    """Change VEs, disks, images and jobs, and access guests."""
    GOVERN = "govern"
    """Change hosts and cluster-wide settings."""


@dataclass(frozen=True)
class Caller:
    """The identity behind a request.

    Local callers have a `uid`; under `sudo`, `name` is the login user. HTTPS callers have a `token` name and
    an `address`. A request that another site has forwarded has `from_site`, and no `signer`.
    `groups` are names of owners. With `acts_for`, the request is confined to that one owner.
    `totp` is None unless the caller is a user with a password.
    """

    name: str
    uid: int | None = None
    permissions: frozenset[Permission] = frozenset()
    token: str = ""
    address: str = ""
    signer: Signer | None = None
    from_site: str = ""
    groups: tuple[str, ...] = ()
    acts_for: str = ""
    totp: bool | None = None

    @property
    def owner(self) -> str:
        """The owner of the objects that the request creates."""
        return self.acts_for or self.name

    @property
    def is_signed_on(self) -> bool:
        """Whether the `signer` is that of an OpenID Connect session."""
        return bool(self.signer and self.signer.user and self.token and self.totp is None)

    @property
    def is_automatic(self) -> bool:
        """Whether a schedule or a controller makes the request."""
        return self.uid is None and not (self.token or self.from_site)

    @property
    def owners(self) -> tuple[str, ...]:
        """The owners whose objects a confined caller sees."""
        return (self.acts_for,) if self.acts_for else (self.name, *self.groups)

    def acting_for(self, owner: str) -> Caller:
        """Raises `Forbidden` unless the caller is that owner, a member of it, or an admin."""
        allowed = self.owners if self.confined_to else ()
        if owner not in allowed and Permission.GOVERN not in self.permissions:
            hint = f"choose one of: {', '.join(allowed)}" if allowed else "only operators act for an owner"
            raise Forbidden(f"{self.name} cannot act for {owner[:40]}", hint=hint)
        return replace(self, acts_for=owner)

    @property
    def confined_to(self) -> str:
        """The owner to whose objects the caller is restricted; "" if the caller sees the whole cluster."""
        operates_only = Permission.OPERATE in self.permissions and Permission.GOVERN not in self.permissions
        return self.owner if operates_only or self.acts_for else ""

    @classmethod
    def local(cls, uid: int, pid: int = 0) -> Caller:
        """A local user. Access to the agent's socket grants all permissions."""
        return cls(login_name(pid, uid), uid, frozenset(Permission))


@dataclass
class Receipt:
    """For the audit trail: a request's operation `id`, and whether it `failed` for some VMs."""

    id: str = ""
    failed: bool = False
    owner: str = ""


async def drop_event(_event: Event) -> None:
    """The `emit` of work that no client follows."""


@dataclass(frozen=True)
class Context:
    """Per-request state. `emit` sends progress events to the client. `id` is the operation id, if any."""

    agent: AgentComponents
    caller: Caller
    emit: Emit
    id: str = ""
    connection: ByteStream | None = None
    cancellation: Cancellation = field(default_factory=Cancellation)
    receipt: Receipt = field(default_factory=Receipt)
    unconfined: AgentComponents | None = None
    one_site: bool = False
    """Whether the request names this site, and so means only this site's part of a spanning VE."""
    by_parts: bool = False
    """Whether the VE must be handled as a spanning VE, because its parts are to check the quota."""
    uplink: bool = True
    """Whether the caller's VEs may have an uplink."""
    own_names: dict[str, dict[str, float]] = field(default_factory=dict)
    """By owner, the names in a confined caller's accounts, for handlers that check ownership themselves."""

    @property
    def whole_agent(self) -> AgentComponents:
        """The unfiltered agent, for shared state. `agent` shows a confined caller only its own VEs."""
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
            why = f"{self.caller.name} lacks the {role_name(permission)} role, which {what} needs"
            raise Forbidden(why, hint="ask an admin of this cluster")

    def begin_step(self) -> None:
        """Call before sending hosts a command that runs to completion. Raises if already cancelled."""
        if self.cancellation.why:
            raise asyncio.CancelledError
        self.cancellation.begun = True

    async def warn(self, subject: str, text: str) -> None:
        await self.emit(Event(time.time(), self.agent.node, EventKind.WARNING, subject, text))

    async def progress(self, subject: str, text: str) -> None:
        await self.emit(Event(time.time(), self.agent.node, EventKind.VM_PROGRESS, subject, text))
