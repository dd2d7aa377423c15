"""Formats alert messages. A message without alerts is a test."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from lucos.api.alerts import AlertRow
from lucos.common.plain import lasted, one_line

TEST = "a test: alerts reach you"
_TITLE_MAX = 120
# A chat shows what is between ``` as it is, but Slack reads <!channel> and <URL|words> also there.
_INERT = str.maketrans("`<>", "'‹›")


def title(rows: Sequence[AlertRow]) -> str:
    first = _headline(rows[0]) if rows else TEST
    cut = first if len(first) <= _TITLE_MAX else first[: _TITLE_MAX - 3] + "..."
    return f"[LUC] {cut}" + (f" (and {len(rows) - 1} more)" if rows[1:] else "")


def body(rows: Sequence[AlertRow], node: str) -> str:
    paragraphs = [_paragraph(row) for row in rows] or [TEST]
    return "\n\n".join([*paragraphs, f"Sent by LUC OS on {one_line(node)}."])


def for_chat(rows: Sequence[AlertRow], node: str) -> str:
    return f"```\n{body(rows, node).translate(_INERT)}\n```"


def _headline(row: AlertRow) -> str:
    return one_line(f"{'OVER' if row.over_s else 'ALERT'}: {row.text}")


def _paragraph(row: AlertRow) -> str:
    since = f"{datetime.fromtimestamp(row.since_s, UTC):%Y-%m-%d %H:%M} UTC"
    if row.over_s:
        return f"{_headline(row)}\n  began {since}, and lasted {lasted(row.over_s - row.since_s)}"
    return f"{_headline(row)}\n  since {since}\n  next: {one_line(row.fix)}"
