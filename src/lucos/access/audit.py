"""A host's audit log: files of JSON lines in its state folder. Functions block, and raise `OSError`.

A request gets one line before it starts, and another with its result. Refusals and logins have separate
files, so that a flood of them cannot rotate out the record of changes.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from lucos.api.requests import Audit
from lucos.api.web import AuditRow
from lucos.common.jsonlines import encode_line

FILE_BYTES_MAX = 16 * 1024 * 1024
ADMITTED, REFUSED, LOGINS = "audit.jsonl", "audit-refused.jsonl", "audit-logins.jsonl"

_writing = threading.Lock()


def append(file: Path, row: AuditRow, *, durably: bool = False) -> None:
    with _writing:
        if file.exists() and file.stat().st_size > FILE_BYTES_MAX:
            file.replace(file.with_suffix(".1"))
        with file.open("a+b") as trail:
            # A full drive or a power cut may have left half a line.
            whole = not trail.tell() or os.pread(trail.fileno(), 1, trail.tell() - 1) == b"\n"
            trail.write(encode_line(row) if whole else b"\n" + encode_line(row))
            trail.flush()
            if durably:
                os.fsync(trail.fileno())


def read(folder: Path, request: Audit) -> list[AuditRow]:
    found: list[AuditRow] = []
    for name in (ADMITTED, REFUSED, LOGINS):
        latest: dict[tuple[float, str], AuditRow] = {}
        for row in filter(lambda row: _is_asked(row, request), _rows(folder / name)):
            latest[row.time_s, row.op] = row
            if len(latest) > 2 * request.limit:
                latest = dict(sorted(latest.items())[-request.limit :])
        found += latest.values()
    return sorted(found, key=lambda row: row.time_s)[-request.limit :]


def _is_asked(row: AuditRow, request: Audit) -> bool:
    if request.caller and request.caller not in (row.caller, row.token):
        return False
    return request.since_s <= row.time_s and (request.until_s is None or row.time_s < request.until_s)


def _rows(file: Path) -> Iterator[AuditRow]:
    for path in (file.with_suffix(".1"), file):
        with suppress(FileNotFoundError), path.open("rb") as trail:
            for line in trail:
                try:
                    yield msgspec.json.decode(line, type=AuditRow)
                except (msgspec.MsgspecError, UnicodeDecodeError):
                    continue
