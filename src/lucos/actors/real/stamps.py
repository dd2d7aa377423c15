"""Replay protection for datagrams, by stamps. It works although clocks differ and may be set back."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from lucos.actors.message import Stamp
from lucos.common.atomic_files import write_durably
from lucos.common.recent import put_recent

WINDOW = 1024
"""How many datagrams of a sender may overtake another one."""
CLOCK_SKEW_MAX_S = 24 * 3600
"""The greatest clock difference to a new sender. It is large, as hosts start with clocks hours off."""
SENDERS_MAX = 16_384
CLOCKS_MAX, CLOCK_S = 64, 60.0
"""Clock offsets are kept for at most `CLOCKS_MAX` senders, each for `CLOCK_S`."""

REPEATED = "repeated"
OLD = "old"
UNSTAMPED = "without a stamp"


def begin_session(record: Path | None, time_s: float) -> int:
    """The number of a session that begins at `time_s`, greater than the last one on `record`."""
    session = int(time_s * 1000)
    if record is None:
        return session
    with suppress(FileNotFoundError, ValueError):
        session = max(session, int(record.read_bytes()) + 1)
    with suppress(OSError):  # on a full or read-only drive, rely on the clock alone
        write_durably(record, b"%d" % session)
    return session


class _Newest(NamedTuple):
    session: int
    number: int
    seen: int
    """A bitmap of which of the last `WINDOW` numbers arrived. The lowest bit is the newest."""


class ReplayWindows:
    """The replay window of each sender."""

    def __init__(self) -> None:
        self._newest: dict[str, _Newest] = {}
        self._clocks: dict[str, tuple[float, float]] = {}

    def ahead_s(self, now_s: float) -> dict[str, float]:
        """How far this host's clock is ahead of each recent sender's clock, accurate to a second."""
        return {sender: by_s for sender, (by_s, at_s) in self._clocks.items() if now_s - at_s < CLOCK_S}

    def _compare(self, sender: str, by_s: float, now_s: float) -> None:
        put_recent(self._clocks, sender, (by_s, now_s), CLOCKS_MAX)

    def objection(self, sender: str, stamp: Stamp | None, now_s: float, time_s: float) -> str:
        """Why a datagram is refused, or "" for a new one, which is then recorded as seen.

        `now_s` is monotonic, `time_s` Unix time.
        """
        newest = self._newest.get(sender)
        if stamp is None:
            return UNSTAMPED
        if newest is None:
            if abs(stamp.time_s - time_s) > CLOCK_SKEW_MAX_S:
                self._compare(sender, time_s - stamp.time_s, now_s)
                return OLD
            newest = _Newest(stamp.session, stamp.number, 0)
        elif stamp.session > newest.session:
            newest = _Newest(stamp.session, stamp.number, 0)
        ahead = stamp.number - newest.number
        if stamp.session < newest.session or ahead <= -WINDOW:
            return OLD
        if ahead <= 0:
            bit = 1 << -ahead
            if newest.seen & bit:
                return REPEATED
            seen, number = newest.seen | bit, newest.number
        else:
            seen = (newest.seen << ahead | 1) & ((1 << WINDOW) - 1) if ahead < WINDOW else 1
            number = stamp.number
        put_recent(self._newest, sender, _Newest(stamp.session, number, seen), SENDERS_MAX)
        self._compare(sender, time_s - stamp.time_s, now_s)
        return ""
