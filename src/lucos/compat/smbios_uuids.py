"""Recognises the SMBIOS UUIDs of VMs that 0.2.0 or earlier started, which their records lack."""

from __future__ import annotations

from uuid import UUID


def is_unrecorded(uuid: str) -> bool:
    return UUID(uuid).version != 5  # else `with_board` made it
