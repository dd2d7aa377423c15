"""Backup schedules and retention policies."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from lucos.common.errors import InputError

DAY_S = 86_400.0
_UNITS_S = {"min": 60.0, "h": 3600.0, "day": DAY_S, "days": DAY_S}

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
        pattern=r"^[1-9]\d{0,3} (min|h|days?)\Z",
        description='a time such as "30 min", "6 h", "1 day" or "7 days"',
        examples=["1 day"],
    ),
]
At = Annotated[
    str,
    Meta(
        pattern=r"^([01]?\d|2[0-3]):[0-5]\d UTC\Z",
        description='a time of day in UTC, such as "02:30 UTC"',
        examples=["02:30 UTC"],
    ),
]
Count = Annotated[int, Meta(ge=0, le=10_000)]


class Keep(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A retention policy. If all numbers are 0, all backups are kept.

    `keep_last`: the number of most recent backups to keep.
    `keep_daily`: keep the newest backup of this many days with a backup. Weeks, months and years work alike.
    """

    keep_last: Count = 0
    keep_daily: Count = 0
    keep_weekly: Count = 0
    keep_monthly: Count = 0
    keep_yearly: Count = 0

    @property
    def counts(self) -> dict[str, int]:
        """The non-zero retention counts, keyed by `last`, `daily` and so on."""
        found = {field.removeprefix("keep_"): getattr(self, field) for field in Keep.__struct_fields__}
        return {rule: count for rule, count in found.items() if count}

    @property
    def keeps(self) -> str:
        return ", ".join(f"{count} {rule}" for rule, count in self.counts.items()) or "all"


class Schedule(Keep, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """[backup] of a VE file. It has the fields of `Keep`, too.

    `target`: where the backups go; without it, to every target.
    `every`: the time between two backups.
    `at`: a time of day at which a backup begins.
    """

    target: TargetName | None = None
    every: Every = "1 day"
    at: At | None = None

    @property
    def every_s(self) -> float:
        count, unit = self.every.split()
        return int(count) * _UNITS_S[unit]

    @property
    def when(self) -> str:
        return f"every {self.every}" + (f" at {self.at}" if self.at else "")

    def __str__(self) -> str:
        return f"{self.when} to {self.target or 'every target'}, keeps {self.keeps}"

    def check(self) -> None:
        """Raise `InputError` if `at` is incompatible with `every`."""
        if self.at and DAY_S % self.every_s and self.every_s % DAY_S:
            why = f"a backup every {self.every} cannot begin at {self.at} each day"
            raise InputError(why, hint='leave at out, or choose a time that fits into a day, such as "6 h"')

    def due_s(self, last_s: float) -> float:
        """When the backup after the one at `last_s` is due. Both are Unix times."""
        if not self.at:
            return last_s + self.every_s
        hours, minutes = map(int, self.at.removesuffix(" UTC").split(":"))
        at_s, step_s = 3600 * hours + 60 * minutes, min(self.every_s, DAY_S)
        return ((last_s + self.every_s - step_s - at_s) // step_s + 1) * step_s + at_s
