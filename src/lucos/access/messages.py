"""What hosts ask each other about the HTTPS API. Rows travel as JSON, as in the API."""

from __future__ import annotations

from lucos.actors import Message

WEB = "web"


class AskWeb(Message, frozen=True):
    """Ask a host to apply the stored web settings now, and to return its `WebHost`."""

    call_id: int


class AskAudit(Message, frozen=True):
    """Ask a host for a list of `AuditRow`. `request` is an `Audit`."""

    call_id: int
    request: bytes


class AccessChanged(Message, frozen=True):
    """Users, tokens or sessions have changed. With `spreads`, the receiver notifies other hosts."""

    spreads: bool = False


class WebTold(Message, frozen=True):
    call_id: int
    value: bytes
    error: str = ""
