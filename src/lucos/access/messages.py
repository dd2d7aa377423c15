"""What hosts ask each other about the HTTPS API. Rows travel as JSON, as in the API."""

from __future__ import annotations

from lucos.actors import Ask, Fallible, Message

WEB = "web"


class AskWeb(Ask["WebTold"], frozen=True):
    """Ask a host to apply the stored web settings now, and to return its `WebHost`."""


class AskAudit(Ask["WebTold"], frozen=True):
    """Ask a host for a list of `AuditRow`. `request` is an `Audit`."""

    request: bytes


class AccessChanged(Message, frozen=True):
    """Users, tokens or sessions have changed. With `spreads`, the receiver notifies other hosts."""

    spreads: bool = False


class WebTold(Fallible, frozen=True):
    value: bytes = b""
