"""What hosts ask each other about the HTTPS API. Rows travel as JSON, as in the API."""

from __future__ import annotations

from lucos.actors import Message

WEB = "web"


class AskWeb(Message, frozen=True):
    """Have a host follow the settings on record now, and tell its `WebHost`."""

    call_id: int


class AskAudit(Message, frozen=True):
    """Ask a host for a list of `AuditRow`. `request` is an `Audit`."""

    call_id: int
    request: bytes


class AccessChanged(Message, frozen=True):
    """Users, tokens or sessions have changed. The host that has done it `spreads` the news."""

    spreads: bool = False


class WebTold(Message, frozen=True):
    call_id: int
    value: bytes
    error: str = ""
