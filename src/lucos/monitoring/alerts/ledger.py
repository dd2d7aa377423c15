"""The alerts that have begun, and who was told. Hosts merge their ledgers, so no registry is needed."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from lucos.api.alerts import AlertKind, AlertRow
from lucos.monitoring.alerts.receivers import Receiver
from lucos.monitoring.alerts.rules import SOON_S, Alert, Sight, Trouble, trouble

OPEN_MAX = OVER_MAX = 500
QUIET_S = 60.0
"""An alert is over when it was not seen for so long. So trouble that comes and goes is one alert."""
KEPT_S, RENEW_S = 7 * 86_400.0, 86_400.0


class Entry(msgspec.Struct, frozen=True):
    """The latest alert with one key. Times are Unix times.

    `renewed_s` is daily while it lasts. The copy of a host that was away thus expires before that of its end.
    `told` and `told_over` name the receivers that know of its beginning and of its end.
    """

    alert: Alert
    since_s: float
    renewed_s: float = 0.0
    over_s: float = 0.0
    told: frozenset[str] = frozenset()
    told_over: frozenset[str] = frozenset()

    def row(self) -> AlertRow:
        alert, state = self.alert, "over" if self.over_s else "firing" if self.renewed_s else "pending"
        name = f"{alert.key}@{self.since_s:.0f}"
        return AlertRow(
            name, state, alert.kind, alert.subject, alert.text, alert.fix, self.since_s, self.over_s
        )


def merged(one: Entry, other: Entry) -> Entry:
    """Two that overlap in time are one alert, which two senders have seen."""
    first, second = sorted((one, other), key=lambda entry: (entry.since_s, entry.alert.text))
    if 0.0 < first.over_s < second.since_s:
        return second
    return replace(
        first,
        renewed_s=max(one.renewed_s, other.renewed_s),
        over_s=max(one.over_s, other.over_s),
        told=one.told | other.told,
        told_over=one.told_over | other.told_over,
    )


class Ledger:
    """`entries` are shared with other hosts. What is pending or fading is known to the sender alone."""

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self.entries = {entry.alert.key: entry for entry in entries}
        self._pending: dict[str, Entry] = {}
        self._unseen_s: dict[str, float] = {}
        self._current: dict[str, Alert] = {}

    def rows(self) -> list[AlertRow]:
        """With today's words for what lasts."""
        entries = {**self.entries, **self._pending}
        rows = (replace(it, alert=self._current.get(key, it.alert)).row() for key, it in entries.items())
        return sorted(rows, key=lambda row: (row.since_s, row.id))

    def merge(self, entries: Iterable[Entry], now_s: float) -> None:
        for entry in entries:
            key = entry.alert.key
            self.entries[key] = merged(self.entries.get(key, entry), entry)
        kept = {key: it for key, it in self.entries.items() if now_s < max(it.renewed_s, it.over_s) + KEPT_S}
        over = sorted((it.over_s, key) for key, it in kept.items() if it.over_s)
        for _, key in over[:-OVER_MAX]:
            del kept[key]
        self.entries = kept

    def look_away(self) -> None:
        self._pending, self._unseen_s, self._current = {}, {}, {}

    def judge(self, sight: Sight) -> None:
        now_s, found = sight.time_s, self._bounded(sight.troubles())
        self._current = {key: each.alert for key, each in found.items()}
        pending, unseen_s = {}, {}
        for key, entry in self.entries.items():
            if entry.over_s:
                continue
            if key not in found and not sight.is_blind_to(entry.alert):
                unseen_s[key] = self._unseen_s.get(key, now_s)
            if now_s - unseen_s.get(key, now_s) >= QUIET_S:
                self.entries[key] = replace(entry, over_s=max(unseen_s[key], entry.since_s))
            elif now_s > entry.renewed_s + RENEW_S:
                self.entries[key] = replace(entry, renewed_s=now_s)
        for key, (alert, hold_s) in found.items():
            before = self.entries.get(key)
            if before and not before.over_s:
                continue
            since_s = self._pending[key].since_s if key in self._pending else now_s
            if now_s - since_s < hold_s:
                pending[key] = Entry(alert, since_s)
            else:  # after the last one, whatever the clocks say
                self.entries[key] = Entry(alert, max(since_s, before.over_s + 1.0 if before else 0.0), now_s)
        self._pending, self._unseen_s = pending, unseen_s

    def glance(self, sight: Sight) -> list[AlertRow]:
        """What is wrong now, where no host has watched for how long."""
        found = self._bounded(sight.troubles()).values()
        return [Entry(each.alert, sight.time_s, sight.time_s).row() for each in found]

    def _bounded(self, troubles: Iterable[Trouble]) -> dict[str, Trouble]:
        """Alerts that have begun keep their places. Some are spare for hosts and the registry."""
        lasting = {key for key, entry in self.entries.items() if not entry.over_s}
        found: dict[str, Trouble] = {}
        taken, rest = len(lasting), 0
        for each in troubles:
            key = each.alert.key
            if key in lasting or key in found:
                found.setdefault(key, each)
            elif taken < OPEN_MAX + (100 if each.alert.kind in _FIRST else 0):
                found[key], taken = each, taken + 1
            else:
                rest += 1
        if rest:
            more = trouble(
                AlertKind.MORE, "alerts", f"{rest} more things are wrong", "luc doctor --all", SOON_S
            )
            found[more.alert.key] = more
        return found

    def owed(self, receiver: Receiver) -> list[Entry]:
        """What it has not been told. Of trouble that is fading, it hears when that is over or back."""
        entries = (
            entry
            for key, entry in self.entries.items()
            if entry.alert.kind not in receiver.skip
            if (
                receiver.name not in entry.told_over
                and (receiver.name in entry.told or entry.over_s > receiver.added_s)
                if entry.over_s
                else receiver.name not in entry.told and key not in self._unseen_s
            )
        )
        return sorted(entries, key=lambda it: (bool(it.over_s), it.alert.kind not in _FIRST, it.alert.key))

    def note_told(self, receiver: str, entries: Iterable[Entry], now_s: float) -> None:
        name = frozenset([receiver])
        told = (replace(it, told_over=name) if it.over_s else replace(it, told=name) for it in entries)
        self.merge(told, now_s)


_FIRST = (AlertKind.REGISTRY, AlertKind.HOST_LOST, AlertKind.DISK, AlertKind.HOST_CLOSED)
