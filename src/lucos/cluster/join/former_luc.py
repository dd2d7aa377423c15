"""The LUC that a host has left. Only it, or one that began again from it, can read the disks that stay."""

from __future__ import annotations

from pathlib import Path

from lucos.agent.disks import GUESTS
from lucos.common.atomic_files import write_durably
from lucos.common.errors import Refused
from lucos.common.plain import counted
from lucos.disks.guest.folders import DiskFolder

FORMER = "former-luc"
"""In the state folder: the fingerprint of that LUC's first authority."""


def former_luc(state_dir: Path) -> bytes:
    """Empty if this host has nothing of another LUC."""
    try:
        return (state_dir / FORMER).read_bytes()
    except FileNotFoundError:
        return b""


def note_former(state_dir: Path, authority: bytes) -> None:
    if state_dir.is_dir():
        write_durably(state_dir / FORMER, authority)


def kept_disks(state_dir: Path) -> list[DiskFolder]:
    root = state_dir / GUESTS
    return [disk for path in root.glob("*/") if (disk := DiskFolder(root, path.name)).exists]


def check_heir(state_dir: Path, *authorities: bytes) -> bool:
    """Whether a LUC that has or had these authorities goes on from the former one.

    Raises `Refused` if it does not, and this host has disks.
    """
    former = former_luc(state_dir)
    if former and former in authorities:
        return True
    disks = [disk for disk in kept_disks(state_dir) if not disk.fresh]
    if former and disks:
        raise Refused(
            f"this host has {counted(len(disks), 'disk')} of the LUC that it left, "
            "and this other LUC lacks the images that they are based on",
            hint="luc init opens them here: save them with luc disk recover and luc image export, or delete "
            "them, then luc leave. If the LUC began again with luc init, use luc invite on that host",
        )
    return False
