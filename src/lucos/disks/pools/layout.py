"""Where a pool's files are.

A pool is a folder with a random name on its drive. All access goes through the symlink STATE/pools/KEY. While
the drive is not mounted, or another drive is, that link dangles, and even `mkdir -p` through it fails.
A key is `NAME.ID`, so a replaced drive is not mistaken for the old one. The default pool has the key "".
"""

from __future__ import annotations

import os
from pathlib import Path

from lucos.disks.pools.watchdog import bounded
from lucos.model.vm.pools import DEFAULT_POOL

POOLS, REPLICAS, MEMORY_FILES = "pools", "replicas", "saved"
"""Folders beside that of the disks."""
MARKER = "pool"
"""A file in the pool's folder, which contains the pool's key."""
MOVING = ".moving"
"""A folder among the disks or replicas, for copies that are incomplete or no longer needed."""
SHARED = "shared-"
"""Begins the id in the key of a shared pool."""


def folder_name(key: str) -> str:
    return f"luc-{key}"


def is_shared(key: str) -> bool:
    return key.partition(".")[2].startswith(SHARED)


def shared_pool_of(folder: Path) -> Path | None:
    """The link of the pool that holds a disk's or replica's folder, if that pool is shared."""
    return pool if is_shared((pool := folder.parent.parent).name) else None


def name_of(key: str) -> str:
    return key.partition(".")[0] or DEFAULT_POOL


def in_pool(root: Path, key: str) -> Path:
    """A pool's counterpart of `root`, which is the default pool's folder of disks or of replicas."""
    return link_of(root, key) / root.name if key else root


def in_all_pools(root: Path) -> list[Path]:
    return [root, *(in_pool(root, record.stem) for record in root.with_name(POOLS).glob("*.json"))]


def link_of(root: Path, key: str) -> Path:
    return root.with_name(POOLS) / key


def is_mounted(root: Path, key: str) -> bool:
    if not key:
        return True
    pool = link_of(root, key)
    try:  # unlike stat, this always asks a server
        return bool(bounded(pool, lambda: os.statvfs(pool / MARKER)))
    except OSError:
        return False
