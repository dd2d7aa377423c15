"""The ledger of fired alerts and sent notifications. Hosts merge their ledgers, so no registry is needed."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from lucos.api.alerts import AlertKind, AlertRow
from lucos.control.federation.summary import FAULTS_MAX, Fault
from lucos.monitoring.alerts.receivers import Receiver
from lucos.monitoring.alerts.rules import SOON_S, Alert, Sight, Trouble, trouble

OPEN_MAX = OVER_MAX = 500
QUIET_S = 60.0
"""An alert resolves once its condition has been absent for this long, so a flapping fault is one alert."""
KEPT_S, RENEW_S = 7 * 86_400.0, 86_400.0


class Entry(msgspec.Struct, frozen=True):
    """The latest alert with one key. Times are Unix times.

    `renewed_s` is refreshed daily while the alert fires, so an offline host's stale copy expires before the
    resolved entry does. `told` and `told_over` name the receivers notified of the start and the resolution.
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
    """Merge two entries of one key. If they overlap in time, two senders saw the same alert."""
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
    """Alert state. `entries` are replicated; only the sender tracks pending and resolving alerts."""

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self.entries = {entry.alert.key: entry for entry in entries}
        self._pending: dict[str, Entry] = {}
        self._unseen_s: dict[str, float] = {}
        self._current: dict[str, Alert] = {}
        self._lost_sites: set[str] = set()

    def rows(self) -> list[AlertRow]:
        """All alerts, oldest first. Active alerts have their current text, and need a site that answers."""
        known = {
            key: it for key, it in self.entries.items() if it.over_s or it.alert.site not in self._lost_sites
        }
        entries = known | self._pending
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

    def reset_pending(self) -> None:
        self._pending, self._unseen_s, self._current = {}, {}, {}

    def judge(self, sight: Sight) -> None:
        now_s, found = sight.time_s, self._bounded(sight.troubles())
        self._current = {key: each.alert for key, each in found.items()}
        self._lost_sites = sight.lost_sites
        pending, unseen_s = {}, {}
        for key, entry in self.entries.items():
            if entry.over_s:
                continue
            if key not in found and not sight.lacks_data_for(entry.alert):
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
            else:  # start after the previous alert ended, despite clock skew
                self.entries[key] = Entry(alert, max(since_s, before.over_s + 1.0 if before else 0.0), now_s)
        self._pending, self._unseen_s = pending, unseen_s

    def glance(self, sight: Sight) -> list[AlertRow]:
        """The current problems as alerts, ignoring hold times. Used when no host is the sender."""
        found = self._bounded(sight.troubles()).values()
        return [Entry(each.alert, sight.time_s, sight.time_s).row() for each in found]

    def _bounded(self, troubles: Iterable[Trouble]) -> dict[str, Trouble]:
        """Cap the number of alerts. Firing alerts stay, and host and registry alerts get extra slots."""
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
        """The entries still to send to a receiver. A resolving alert waits until it ends or recurs."""

        def is_owed(key: str, entry: Entry) -> bool:
            knows = receiver.name in entry.told
            if entry.over_s:
                return receiver.name not in entry.told_over and (knows or entry.over_s > receiver.added_s)
            return not knows and key not in self._unseen_s

        owed = (entry for key, entry in self.entries.items() if is_owed(key, entry))
        entries = (entry for entry in owed if _concerns(receiver, entry.alert))
        return sorted(entries, key=lambda it: (bool(it.over_s), it.alert.kind not in _FIRST, it.alert.key))

    def withhold(self, receiver: Receiver, now_s: float) -> None:
        """A deputy owes no history: neither of its own cut, nor after its promotion."""
        over = (it for it in self.entries.values() if it.over_s and receiver.name not in it.told_over)
        unsent = [it for it in over if not (_concerns(receiver, it.alert) and receiver.name in it.told)]
        self.mark_sent(receiver.name, unsent, now_s)

    def mark_sent(self, receiver: str, entries: Iterable[Entry], now_s: float) -> None:
        name = frozenset([receiver])
        reported = (replace(it, told_over=name) if it.over_s else replace(it, told=name) for it in entries)
        self.merge(reported, now_s)


def _concerns(receiver: Receiver, alert: Alert) -> bool:
    if receiver.deputy_of and (alert.kind, alert.subject) != (AlertKind.SITE_LOST, receiver.deputy_of):
        return False
    return alert.kind not in receiver.skip


class OwnFaults:
    """What other sites learn of this one. Each of them finds lost sites by itself."""

    def __init__(self) -> None:
        self.current: tuple[Fault, ...] = ()
        self._found: dict[str, Trouble] = {}
        self._since_s: dict[str, float] = {}

    def judge(self, sight: Sight) -> None:
        found = {it.alert.key: it for it in sight.own() if it.alert.kind != AlertKind.SITE_LOST}
        for key, (alert, hold_s) in found.items():
            if sight.time_s >= self._since_s.setdefault(key, sight.time_s) + hold_s:
                found[key] = Trouble(alert, 0.0)
        for key, before in self._found.items():
            if sight.lacks_data_for(before.alert):
                found.setdefault(key, before)
        self._found, self._since_s = found, {key: self._since_s[key] for key in found}
        faults = [Fault(it.kind, it.subject, it.text, it.fix, hold_s) for it, hold_s in found.values()]
        if len(faults) > FAULTS_MAX:
            rest = faults[FAULTS_MAX - 1 :]
            text, hold_s = f"{len(rest)} more things are wrong", min(fault.hold_s for fault in rest)
            faults[FAULTS_MAX - 1 :] = [Fault(AlertKind.MORE.value, "alerts", text, "luc alert ls", hold_s)]
        self.current = (*faults,)


_FIRST = (AlertKind.REGISTRY, AlertKind.HOST_LOST, AlertKind.DISK, AlertKind.HOST_CLOSED)
