"""VE files that commands write."""

from __future__ import annotations

import json
from collections.abc import Iterable

Rows = dict[str, str | int | bool | list[str] | None]
"""Fields that are None are left out."""
Table = tuple[str, Rows]
"""A TOML table: its header, such as [[vm]], and its fields."""


def toml_of(tables: Iterable[Table]) -> str:
    lines = []
    for title, rows in tables:
        # TOML writes strings, numbers, true and lists as JSON does.
        values = {
            key: json.dumps(value, ensure_ascii=False) for key, value in rows.items() if value is not None
        }
        lines += [title, *(f"{key} = {value}" for key, value in values.items()), ""]
    return "\n".join(lines)
