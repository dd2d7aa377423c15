"""Options of a command that runs in a guest."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

Shell = Literal["sh", "powershell", "any"]
"""The shell for a command line. `any` is PowerShell on Windows, and sh elsewhere."""


class FilePiece(msgspec.Struct, frozen=True):
    """Read `count_bytes` of a guest file, starting at `offset_bytes`. A count of 0 appends to the file."""

    path: str
    offset_bytes: Annotated[int, msgspec.Meta(ge=0)] = 0
    count_bytes: Annotated[int, msgspec.Meta(ge=0, le=2**20)] = 0
