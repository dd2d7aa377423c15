"""Messages about alerts. Only `Deliver` has a secret, and it never leaves its host."""

from __future__ import annotations

from lucos.actors import Message, Reminder
from lucos.api.alerts import AlertRow
from lucos.monitoring.alerts.ledger import Entry
from lucos.monitoring.alerts.receivers import Receiver

ALERTER = "alerts"
COURIER = "courier"
DELIVERY_S = 20.0


class ReadReceivers(Reminder, frozen=True):
    """The record of the receivers may have changed."""


class ShareLedger(Message, frozen=True):
    """Merge ledgers; `LedgerShared` returns the result. `pass_on`: forward the entries to the sender."""

    call_id: int
    entries: tuple[Entry, ...]
    pass_on: bool = False


class LedgerShared(Message, frozen=True):
    call_id: int
    entries: tuple[Entry, ...]


class AskAlerts(Message, frozen=True):
    """Ask any alerter for the alerts; it forwards to the sender. Answered by `AlertsTold`.

    With `look`, the asked host evaluates the rules itself if no sender answers.
    """

    call_id: int
    look: bool = False


class AlertsTold(Message, frozen=True):
    """`node` sends the alerts; "" if no host does. `failing` has the last error of receivers."""

    call_id: int
    node: str = ""
    rows: tuple[AlertRow, ...] = ()
    failing: dict[str, str] = {}


class SendAlerts(Message, frozen=True):
    """Ask an alerter to deliver alerts to the named receiver. Answered by `AlertsSent`."""

    call_id: int
    receiver: str
    rows: tuple[AlertRow, ...]


class Deliver(Reminder, frozen=True):
    """Ask the courier to send `rows`, or a test if empty. Answered by `AlertsSent` within `DELIVERY_S`."""

    call_id: int
    receiver: Receiver
    rows: tuple[AlertRow, ...] = ()


class AlertsSent(Message, frozen=True):
    call_id: int
    error: str = ""
