"""What a command in a guest may ask for, beside its line."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

Shell = Literal["sh", "powershell", "any"]
"""What a line is written for. `any` is PowerShell on Windows, and sh elsewhere."""


class FilePiece(msgspec.Struct, frozen=True):
    """Read `count_bytes` of a file in a guest from `offset_bytes` on. Without them, append to the file."""

    path: str
    offset_bytes: Annotated[int, msgspec.Meta(ge=0)] = 0
    count_bytes: Annotated[int, msgspec.Meta(ge=0, le=2**20)] = 0
