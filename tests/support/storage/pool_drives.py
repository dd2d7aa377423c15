"""Real file systems for storage pools, and random histories in which disks change pools."""

from __future__ import annotations

import fcntl
import os
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from lucos.disks.pools.table import PoolChange
from support.images.disk_hosts import ACTIONS, VmHistory

_EXT4_SHUTDOWN, _WITHOUT_FLUSH = 0x8004587D, 2


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


class Drive:
    """An ext4 file system in a file, mounted at `path`."""

    def __init__(self, path: Path, size_mib: int = 64) -> None:
        self.path, self._image = path, path.with_suffix(".img")
        path.mkdir(exist_ok=True)
        _run("mkfs.ext4", "-q", "-F", "-b", "4096", self._image, f"{size_mib}M")
        self.mount()

    def mount(self) -> None:
        _run("mount", "-o", "loop", self._image, self.path)

    def fail(self) -> None:
        """All I/O fails from now on, and unflushed writes are lost."""
        fd = os.open(self.path, os.O_RDONLY)
        try:
            assert os.fstat(fd).st_dev != self.path.parent.stat().st_dev
            fcntl.ioctl(fd, _EXT4_SHUTDOWN, struct.pack("I", _WITHOUT_FLUSH))
        finally:
            os.close(fd)

    @contextmanager
    def hanging(self) -> Iterator[None]:
        """All changes block."""
        assert self.path.is_mount()
        _run("fsfreeze", "--freeze", self.path)
        try:
            yield
        finally:
            _run("fsfreeze", "--unfreeze", self.path)

    def unmount(self) -> None:
        """Continues with a copy, as other mount namespaces may keep the file system alive."""
        subprocess.run(["sync", "-f", self.path], check=False, capture_output=True)
        _run("umount", self.path)
        _run("cp", self._image, copy := self._image.with_suffix(".new"))
        copy.replace(self._image)

    def close(self) -> None:
        subprocess.run(["umount", "--lazy", self.path], check=False, capture_output=True)
        self._image.unlink(missing_ok=True)


class PoolHistory(VmHistory):
    """Each host has the pool `fast` in the folder of `drives`."""

    actions = ACTIONS | {"change_pool": 12, "drain_or_undrain": 6, "move": 12}
    drives: Path

    def introduce(self) -> None:
        super().introduce()
        for host in self.hosts:
            host.mover.pools(PoolChange("add", "fast", str(self.drives)))

    def change_pool(self) -> None:
        self.pool = "fast" if self.pool == "default" else "default"
        self.host.mover.place(dict.fromkeys(self.names.values(), self.pool))
        self.protect()
        self.move()

    def drain_or_undrain(self) -> None:
        change = self.chance.choice(
            (PoolChange("drain", "fast", to="default"), PoolChange("undrain", "fast"))
        )
        self.chance.choice(self.hosts).mover.pools(change)

    def move(self) -> None:
        for host in self.chance.sample(self.hosts, 2):
            host.mover.move_all()
            assert not [disk for pool in host.mover.pools() for disk in pool.disks if disk.error]
            self.protect()
        for vm in self.names:
            self.poll(vm)
