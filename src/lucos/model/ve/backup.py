"""Backup schedules and retention policies."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, tzinfo
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import force_setattr

from lucos.common.errors import InputError
from lucos.model.ve.calendar import DAY_S, Start, fits, next_s, period_of, start_of

OVERLAP = "Keep rules overlap: one backup can count as the last, the daily and the weekly one."
REMOTE = "site://"
"""Starts the address of a target that another site offers: `site://SITE/TARGET`."""
_RULES = ("last", "hourly", "daily", "weekly", "monthly", "yearly")

TargetName = Annotated[
    str,
    Meta(
        pattern=r"^[a-z0-9][a-z0-9_-]{0,31}\Z",
        description="the name of a target: 1 to 32 of a-z, digits, - and _",
        examples=["nas"],
    ),
]
Every = Annotated[
    str,
    Meta(
        max_length=20,
        description='an interval such as "30 min", "6 h", "2 weeks", "daily" or "monthly"',
        examples=["daily"],
    ),
]
At = Annotated[
    str,
    Meta(
        max_length=120,
        description='a time with its zone, and optional weekdays, such as "Sun 02:30 Europe/Paris"',
        examples=["02:30 UTC"],
    ),
]
Count = Annotated[int, Meta(ge=0, le=10_000)]


class _Hourly(msgspec.Struct, frozen=True, kw_only=True):
    """A keyword-only field leaves the other fields their positions."""

    keep_hourly: Count = 0


class Keep(_Hourly, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A retention policy. If all numbers are 0, all backups are kept. The rules overlap, and do not add up.

    `keep_last`: the number of most recent backups to keep.
    `keep_daily`: keep the newest backup of this many days with a backup. The other periods work alike.
    """

    keep_last: Count = 0
    keep_daily: Count = 0
    keep_weekly: Count = 0
    keep_monthly: Count = 0
    keep_yearly: Count = 0

    @property
    def counts(self) -> dict[str, int]:
        """The non-zero retention counts, keyed by `last`, `daily` and so on."""
        return {rule: count for rule in _RULES if (count := getattr(self, f"keep_{rule}"))}

    @property
    def zone(self) -> tzinfo:
        """The time zone of the days, weeks, months and years."""
        return UTC

    @property
    def keeps(self) -> str:
        return ", ".join(f"{count} {rule}" for rule, count in self.counts.items()) or "all"


class Schedule(Keep, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """[backup] of a VE file. It has the fields of `Keep`, too.

    `target`: where the backups go; without it, to every target.
    `every`: the time between two backups.
    `at`: when a backup starts.
    """

    target: TargetName | None = None
    every: Every = "1 day"
    at: At | None = None

    def __post_init__(self) -> None:
        """All spellings of an interval are stored as one. `check` reports a wrong interval."""
        with suppress(InputError):
            force_setattr(self, "every", str(period_of(self.every)))

    @property
    def every_s(self) -> float:
        return period_of(self.every).length_s

    @property
    def _start(self) -> Start | None:
        return start_of(self.at) if self.at else None

    @property
    def zone(self) -> tzinfo:
        return (self._start or Start()).zone

    @property
    def when(self) -> str:
        if self._start and self._start.weekdays and self.every_s == DAY_S:
            return f"every {self.at}"
        return f"every {self.every}" + (f" at {self.at}" if self.at else "")

    def __str__(self) -> str:
        return f"{self.when} to {self.target or 'every target'}, keeps {self.keeps}"

    def check(self) -> None:
        """Raise `InputError` if `every` or `at` is wrong, or if they are incompatible."""
        period, start = period_of(self.every), self._start
        if start and not fits(period, start):
            fitting = 'whole weeks, such as "2 weeks"' if start.weekdays else 'whole days, such as "2 days"'
            hint = f'leave at out, or choose an interval that divides a day, such as "6 h", or {fitting}'
            raise InputError(f"a backup every {self.every} cannot begin at {self.at} each time", hint=hint)

    def due_s(self, last_s: float, anchor_s: float = 0.0) -> float:
        """When the backup after the one at `last_s` is due. All are Unix times.

        The first backup, at `anchor_s`, fixes the day or the time that `at` does not name.
        """
        return next_s(period_of(self.every), self._start, last_s, anchor_s or last_s)
