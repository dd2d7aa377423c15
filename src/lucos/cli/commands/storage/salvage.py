"""`--salvage` of the commands that export a disk."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from lucos.common.errors import OperationFailed
from lucos.common.plain import amount, counted

Salvage = Annotated[
    bool, typer.Option("--salvage", help="Write zeros for damaged ranges, list them, and exit with 6.")
]


def fail_if_unreadable(file: Path, ranges: Sequence[tuple[int, int]]) -> None:
    for offset, size_bytes in ranges:
        print(f"unreadable: offset {offset}, {size_bytes} bytes", file=sys.stderr)
    if ranges:
        total = amount(sum(size_bytes for _, size_bytes in ranges))
        text = (
            f"{file} was written with zeros in place of {counted(len(ranges), 'unreadable range')} ({total})"
        )
        raise OperationFailed(text, hint="check the disk's file systems before you use it")
