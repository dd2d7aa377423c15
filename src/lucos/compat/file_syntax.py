"""What VE files and backup schedules can say only since 0.4.0.

A host of 0.3.0 or earlier ignores a schedule that it cannot read: it would skip backups, and prune by others.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from lucos.common.texts import parse_toml
from lucos.common.units import size_mib

_SIZE_KEYS = re.compile(r"(memory|memory_max|disk|size)(_[mg]ib)?")


def newer_in_schedule(table: Mapping[str, Any]) -> str:
    """The first feature of a [backup] table that older hosts lack; "" if there is none."""
    if "keep_hourly" in table:
        return "keep_hourly"
    if not re.fullmatch(r"\d{1,4} (min|h|days?)", every := str(table.get("every", "1 day"))):
        return f'every = "{every}"'
    if not re.fullmatch(r"\d\d?:\d\d UTC", str(table.get("at") or "0:00 UTC")):
        return "weekdays and time zones in backup schedules"
    return ""


def newer_in_file(source: str) -> str:
    """The first feature of a VE file's syntax that older hosts lack; "" if there is none."""
    with suppress(ValueError, TypeError, AttributeError):  # an API client may send any text as the source
        file = parse_toml(source)
        for table in (*file.get("vm", ()), *file.get("disk", ())):
            if any(_SIZE_KEYS.fullmatch(key) and size_mib(value) for key, value in table.items()):
                return "sizes with units"
        return newer_in_schedule(file.get("backup", {}))
    return ""
