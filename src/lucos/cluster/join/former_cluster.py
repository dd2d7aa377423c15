"""Remembers the cluster that a host left. Only that cluster or a successor can read the remaining disks."""

from __future__ import annotations

from pathlib import Path

from lucos.cluster.disk_service import GUESTS
from lucos.common.atomic_files import write_durably
from lucos.common.errors import Refused
from lucos.common.plain import counted
from lucos.disks.guest.folders import DiskFolder, disk_names
from lucos.disks.pools.layout import REPLICAS
from lucos.disks.replication.roles import JOURNALS

FORMER = "former-luc"
"""File in the state folder with the fingerprint of the former cluster's first CA."""


def former_luc(state_dir: Path) -> bytes:
    """The id of the cluster that this host left; empty if none is recorded."""
    try:
        return (state_dir / FORMER).read_bytes()
    except FileNotFoundError:
        return b""


def note_former(state_dir: Path, authority: bytes) -> None:
    if state_dir.is_dir():
        write_durably(state_dir / FORMER, authority)


def kept_disks(state_dir: Path) -> list[DiskFolder]:
    return _existing(state_dir / GUESTS)


def count_replicas(state_dir: Path) -> int:
    """The replicas in all pools, and the journals that hosts on 0.2.0 use instead."""
    return len([*_existing(state_dir / REPLICAS), *(state_dir / JOURNALS).glob("*.db")])


def _existing(root: Path) -> list[DiskFolder]:
    names = disk_names(root) if root.is_dir() else ()
    return [disk for name in names if (disk := DiskFolder(root, name)).exists]


def check_successor(state_dir: Path, *authorities: bytes) -> bool:
    """Whether the cluster with these current or earlier CAs is the former cluster or its successor.

    Raises `Refused` if it is neither, and this host still has disks.
    """
    former = former_luc(state_dir)
    if former and former in authorities:
        return True
    disks = [disk for disk in kept_disks(state_dir) if not disk.fresh]
    if former and disks:
        raise Refused(
            (
                f"this host has {counted(len(disks), 'disk')} of the cluster that it left, and this other "
                "cluster lacks the images that they are based on"
            ),
            hint=(
                "luc cluster create opens them here: save them with luc trash restore disk and luc "
                "image export, or delete them, then luc cluster leave. If the cluster was "
                "recreated with luc cluster create, use luc invite on that host"
            ),
        )
    return False
