"""The times of a schedule. They form a fixed grid, so a late or extra run moves no later one."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, timedelta, tzinfo
from functools import lru_cache
from itertools import count
from typing import NamedTuple
from zoneinfo import ZoneInfo, available_timezones

from lucos.common.errors import InputError
from lucos.common.typos import did_you_mean

HOUR_S, DAY_S = 3600.0, 86_400.0
WEEK_S = 7 * DAY_S
DAYS_MAX = 9999

_WORDS = {"hourly": "1 h", "daily": "1 day", "weekly": "1 week", "monthly": "1 month"}
# A bare "m" is left out: it means minutes in some programs, and months in others.
_UNITS = {
    "min": "mins?|minutes?",
    "h": "h|hrs?|hours?",
    "day": "d|days?",
    "week": "w|weeks?",
    "month": "months?",
}
_UNITS_S = {"min": 60.0, "h": HOUR_S, "day": DAY_S, "month": 30 * DAY_S}
_WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_DAYS, _TIME, _ZONE = r"(?:([A-Za-z,+. -]+) )?", r"([01]?\d|2[0-3]):([0-5]\d)", r"(?: ([\w+/-]+))?"
_START = re.compile(_DAYS + _TIME + _ZONE, re.ASCII)
_START_HINT = 'write "02:30 UTC", "Sun 02:30 Europe/Paris" or "Mon-Fri 22:00 America/New_York"'
_WINDOW = re.compile(rf"{_DAYS}{_TIME} ?- ?{_TIME}{_ZONE}", re.ASCII)


class Period(NamedTuple):
    number: int
    unit: str

    @property
    def length_s(self) -> float:
        return self.number * _UNITS_S[self.unit]

    def __str__(self) -> str:
        plural = "s" if self.number > 1 and self.unit in ("day", "month") else ""
        return f"{self.number} {self.unit}{plural}"


class Start(NamedTuple):
    """A time of day in a time zone, on `weekdays` (0 is Monday) or on any day."""

    time_s: int = 0
    zone: tzinfo = UTC
    weekdays: frozenset[int] = frozenset()


class Window(NamedTuple):
    """A time of day that starts on `weekdays`, and may end on the next day. No `zone` means local time."""

    start_s: int = 0
    length_s: float = DAY_S
    zone: tzinfo | None = None
    weekdays: frozenset[int] = frozenset()

    def is_open(self, unix_s: float) -> bool:
        shifted = datetime.fromtimestamp(unix_s, self.zone) - timedelta(seconds=self.start_s)
        open_s = 3600 * shifted.hour + 60 * shifted.minute
        return open_s < self.length_s and (not self.weekdays or shifted.weekday() in self.weekdays)


def window_of(text: str) -> Window:
    """An empty text is always open. Raises `InputError`."""
    if not text:
        return Window()
    if not (found := _WINDOW.fullmatch(re.sub(r"- ?24:00", "-00:00", " ".join(text.split())))):
        hint = 'write "02:00-04:00", or "Mon-Fri 22:00-05:00 Europe/Paris"'
        raise InputError(f"{text!r} is not a time window", hint=hint)
    days, zone = found[1], found[6]
    start_s, end_s = (3600 * int(found[at]) + 60 * int(found[at + 1]) for at in (2, 4))
    weekdays = _weekdays(days) if days else frozenset()
    return Window(start_s, (end_s - start_s) % DAY_S or DAY_S, _zone(zone) if zone else None, weekdays)


@lru_cache(maxsize=256)
def period_of(text: str) -> Period:
    """Raises `InputError`."""
    words = text.strip().lower()
    if found := re.fullmatch(r"([1-9]\d{0,3})? ?([a-z]+)", _WORDS.get(words, words), re.ASCII):
        number = int(found[1] or 1)
        for unit in (unit for unit, forms in _UNITS.items() if re.fullmatch(forms, found[2])):
            period = Period(7 * number, "day") if unit == "week" else Period(number, unit)
            if period.length_s > DAYS_MAX * DAY_S:
                raise InputError(f"{text!r} is longer than {DAYS_MAX} days")
            return period
        if found[2] == "m":
            hint = f'write "{number} min" or "{Period(number, "month")}"'
            raise InputError(f"{text!r} may mean minutes or months", hint=hint)
    hint = 'write "30 min", "6 h", "2 days", "2 weeks", "3 months", or hourly, daily, weekly or monthly'
    raise InputError(f"{text!r} is not an interval", hint=hint)


@lru_cache(maxsize=256)
def start_of(text: str) -> Start:
    """Raises `InputError`."""
    if not (found := _START.fullmatch(" ".join(text.split()))):
        raise InputError(f"{text!r} is not a start time", hint=_START_HINT)
    days, hours, minutes, zone = found.groups()
    weekdays = _weekdays(days) if days else frozenset()
    if not zone:
        hint = f'write "{found[0]} UTC", or name a zone: "{found[0]} Europe/Paris"'
        raise InputError(f"{text!r} has no time zone, and the hosts' zones may differ", hint=hint)
    return Start(3600 * int(hours) + 60 * int(minutes), _zone(zone), weekdays)


def _weekdays(text: str) -> frozenset[int]:
    def number(word: str) -> int:
        for index, name in enumerate(_WEEKDAYS):
            if len(word) >= 3 and f"{name}s".startswith(word):
                return index
        raise InputError(f"{word!r} is not a weekday", hint='write "Sun", "Sat,Sun" or "Mon-Fri"')

    days: set[int] = set()
    for part in re.split(r"[,+ ]+", re.sub(r" ?(-|\.\.) ?", "-", text.lower().strip(", "))):
        first, dash, last = part.partition("-")
        start, end = number(first), number(last if dash else first)
        days.update((start + offset) % 7 for offset in range((end - start) % 7 + 1))
    return frozenset(days)


def _zone(name: str) -> tzinfo:
    """Abbreviations are ambiguous, and the signs of the zones in Etc are inverted."""
    if name.upper() == "UTC":
        return UTC
    if zone := _zones().get(name.lower()):
        return ZoneInfo(zone)
    hint = "write UTC, or a region and city such as Europe/Paris; timedatectl list-timezones shows all"
    raise InputError(f"{name!r} is not a time zone{did_you_mean(name, _zones().values())}", hint=hint)


@lru_cache(maxsize=1)
def _zones() -> dict[str, str]:
    names = (name for name in available_timezones() if "/" in name and not name.startswith("Etc/GMT"))
    return {name.lower(): name for name in sorted(names)}


def fits(period: Period, start: Start) -> bool:
    """Whether every run can start at that time of day, on those weekdays."""
    if period.unit == "month" or not DAY_S % period.length_s:
        return True
    return not period.length_s % (WEEK_S if start.weekdays else DAY_S)


@lru_cache(maxsize=4096)
def next_s(period: Period, start: Start | None, last_s: float, anchor_s: float) -> float:
    """The first time of the grid after `last_s`. `anchor_s` fixes what `start` leaves open."""
    if period.unit != "month" and not (start and fits(period, start)):
        return anchor_s + ((last_s - anchor_s) // period.length_s + 1) * period.length_s
    start = start or Start()
    origin = (datetime.fromtimestamp(anchor_s, start.zone) - timedelta(seconds=start.time_s)).date()
    today = datetime.fromtimestamp(last_s, start.zone).date()
    days = (today + timedelta(offset) for offset in count())
    later = (
        [time_s for time_s in _times_s(period, start, day) if time_s > last_s]
        for day in days
        if _is_run_day(period, start, day, origin)
    )
    return min(next(filter(None, later)))


def _is_run_day(period: Period, start: Start, day: date, origin: date) -> bool:
    if start.weekdays and day.weekday() not in start.weekdays:
        return False
    if period.unit == "month":
        months = 12 * (day.year - origin.year) + day.month - origin.month
        return day.day <= (7 if start.weekdays else 1) and not months % period.number
    if period.length_s <= DAY_S:
        return True
    days = (day - origin).days
    if start.weekdays:  # from Monday to Monday
        days += origin.weekday() - day.weekday()
    return not days % round(period.length_s / DAY_S)


def _times_s(period: Period, start: Start, day: date) -> list[float]:
    """A time that daylight saving skips is an hour late. Only short periods use a repeated hour twice."""
    step_s = round(min(period.length_s, DAY_S))
    midnight = datetime(day.year, day.month, day.day, tzinfo=start.zone)
    times = (midnight + timedelta(seconds=s) for s in range(start.time_s % step_s, round(DAY_S), step_s))
    folds = (0, 1) if step_s <= HOUR_S else (0,)
    return [time.replace(fold=fold).timestamp() for time in times for fold in folds]
