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
    """Answered by `LedgerShared`, with both ledgers merged. With `pass_on`, it is meant for the sender."""

    call_id: int
    entries: tuple[Entry, ...]
    pass_on: bool = False


class LedgerShared(Message, frozen=True):
    call_id: int
    entries: tuple[Entry, ...]


class AskAlerts(Message, frozen=True):
    """To any alerter, which asks the sender; answered by `AlertsTold`.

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
    """To an alerter: tell the receiver with this name. Answered by `AlertsSent`."""

    call_id: int
    receiver: str
    rows: tuple[AlertRow, ...]


class Deliver(Reminder, frozen=True):
    """To the courier; answered by `AlertsSent` within `DELIVERY_S`. Without `rows` it is a test."""

    call_id: int
    receiver: Receiver
    rows: tuple[AlertRow, ...] = ()


class AlertsSent(Message, frozen=True):
    call_id: int
    error: str = ""
