"""Derives codes from texts, for agents and disk services of 0.4.0, which send only the texts."""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from lucos.common.errors import ErrorKind
from lucos.common.jsonlines import Failure
from lucos.model.actions import KEEPALIVE, Event
from lucos.model.caveats import Caveat
from lucos.model.events import UNDER_WAY

_CAVEATS = {
    "the image store keeps only one copy": Caveat.UNREPLICATED,
    "lacks space for the copy of a failover": Caveat.NO_FAILOVER_SPACE,
    "its NICs change at the next luc reboot": Caveat.NICS_PENDING,
    "every port without a rule": Caveat.LOCKOUT,
    "keeps this hardware until luc stop and luc start": Caveat.UNTIL_STOP,
}


def caveat_of(sent: Caveat | UnsetType, text: str) -> Caveat | UnsetType:
    return sent or next((caveat for words, caveat in _CAVEATS.items() if words in text), UNSET)


def cause_of(failure: Failure, op: str) -> ErrorKind | UnsetType:
    if not failure.cause and failure.message.startswith(f"{op}: Object contains unknown field"):
        return ErrorKind.UNKNOWN_ARGUMENT
    return failure.cause


def is_keepalive(event: Event) -> bool:
    return KEEPALIVE in event.data or event.text == UNDER_WAY


def failed_check_of(sent: str | UnsetType, failure: str) -> str:
    return sent or failure.partition(":")[0]
