"""Messages about alerts. Only `Deliver` has a secret, and it never leaves its host."""

from __future__ import annotations

from lucos.actors import Answer, Ask, Reminder
from lucos.api.alerts import AlertRow
from lucos.monitoring.alerts.ledger import Entry
from lucos.monitoring.alerts.receivers import Receiver

ALERTER = "alerts"
COURIER = "courier"
DELIVERY_S = 20.0


class ReadReceivers(Reminder, frozen=True):
    """The record of the receivers may have changed."""


class ShareLedger(Ask["LedgerShared"], frozen=True):
    """Merge ledgers; `LedgerShared` returns the result. `pass_on`: forward the entries to the sender."""

    entries: tuple[Entry, ...]
    pass_on: bool = False


class LedgerShared(Answer, frozen=True):
    entries: tuple[Entry, ...]


class AskAlerts(Ask["AlertsTold"], frozen=True):
    """Ask any alerter for the alerts; it forwards to the sender.

    With `look`, the asked host evaluates the rules itself if no sender answers.
    """

    look: bool = False


class AlertsTold(Answer, frozen=True):
    """`node` sends the alerts; "" if no host does. `failing` has the last error of receivers."""

    node: str = ""
    rows: tuple[AlertRow, ...] = ()
    failing: dict[str, str] = {}


class SendAlerts(Ask["AlertsSent"], frozen=True):
    """Ask an alerter to deliver alerts to the named receiver."""

    receiver: str
    rows: tuple[AlertRow, ...]


class Deliver(Reminder, Ask["AlertsSent"], frozen=True):
    """Ask the courier to send `rows`, or a test if empty. Answered by `AlertsSent` within `DELIVERY_S`."""

    receiver: Receiver
    rows: tuple[AlertRow, ...] = ()


class AlertsSent(Answer, frozen=True):
    error: str = ""
