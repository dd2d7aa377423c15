"""Random faults on a disk whose host fills up, fails and crashes, and a model of the disk's content."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from lucos.common.errors import LucError
from lucos.disks.mirrors import Mirror, mirror
from lucos.disks.mirrors.base import Base
from lucos.disks.mirrors.local import unflushed
from lucos.images.blobs import Blobs, BlobSettings
from lucos.images.blobs.maintenance.repair import repair
from support.images.medium import Medium
from support.images.memory_store import MemoryStore
from support.images.mirrors import QUIET, LosingStore, read

CHUNK = 4096
CELL = 100
"""Bytes that are written together, each time with another value; blocks have 64."""
CELLS = 130
SIZE = CELLS * CELL

ACTIONS = {
    "write": 40,
    "zero": 4,
    "poll": 15,
    "flush": 14,
    "write_again": 4,
    "commit": 5,
    "lose_and_commit": 1,
    "forget": 3,
    "fill_up": 2,
    "break_down": 3,
    "cut_off": 1,
    "lose_host": 2,
    "kill": 2,
    "reopen": 2,
    "grow": 2,
    "crash": 2,
    "migrate": 2,
}


class Ended(Exception):
    """The disk is unusable: a guest would have to restart from its last checkpoint."""


class History:
    """One disk, what each cell of it may hold now, and what it may hold after a crash."""

    def __init__(self, chance: random.Random, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.chance = chance
        self.folder = folder
        self.patch = patch
        self.medium = Medium(patch, self.chance)
        self.store = LosingStore()
        # Half of the disks have their images on three hosts, with names and versions apart.
        self.hosts = [MemoryStore(name) for name in chance.choice(("", "abc"))]
        self.blobs = (
            Blobs(self.hosts, BlobSettings(replicas=2), self.store) if self.hosts else Blobs([self.store])
        )
        self.turn = self.value = 0
        self.cells = CELLS
        patch.setattr(unflushed, "WRITES_MAX", chance.choice((0, 1024)))
        blob = self.blobs.create(SIZE, chunk_bytes=CHUNK)
        self.blobs.write(blob, 0, b"\xff" * (SIZE // 2))
        self.now = [{255 if at < CELLS // 2 else 0} for at in range(CELLS)]
        self.since = [set(cell) for cell in self.now]
        self.disk = Mirror.create(self.here, self.blobs, self.blobs.open(blob), QUIET)

    @property
    def here(self) -> Path:
        return self.folder / str(self.turn)

    def run(self) -> None:
        try:
            for action in self.chance.choices(
                list(ACTIONS), list(ACTIONS.values()), k=self.chance.randint(5, 25)
            ):
                getattr(self, action)()
            self.mend()
            self.write_again()
            self.commit()
        except Ended:
            pass
        finally:
            self.mend()
            with suppress(OSError, LucError):
                self.disk.close()
            self.blobs.close()

    def compare(self, data: bytes, first: int = 0) -> None:
        for at in range(len(data) // CELL):
            found = set(data[at * CELL : (at + 1) * CELL])
            assert found <= self.now[first + at], f"cell {first + at} has {found}, not {self.now[first + at]}"

    def change(self, write: Callable[[int, int], None], value: int, first: int, last: int) -> None:
        """What a write that failed has left is the old, the new, or some of both."""
        done = False
        try:
            write(first * CELL, (last - first) * CELL)
            done = True
        except OSError:
            pass
        for at in range(first, last):
            self.now[at] = {value} if done else self.now[at] | {value}
            self.since[at].add(value)

    def write(self, first: int | None = None) -> None:
        self.value = self.value % 254 + 1
        first = self.chance.randrange(self.cells) if first is None else first
        last = min(first + self.chance.choice((1, 1, 2, 5, 60)), self.cells)
        data = bytes((self.value,)) * (self.cells * CELL)
        self.change(lambda at, size: self.disk.write(at, memoryview(data)[:size]), self.value, first, last)

    def zero(self) -> None:
        first = self.chance.randrange(self.cells)
        last = min(first + self.chance.choice((1, 10, 90)), self.cells)
        self.change(lambda at, size: self.disk.zero(at, size), 0, first, last)

    def poll(self) -> None:
        for first in range(0, self.cells, 10):
            with suppress(OSError):
                self.compare(read(self.disk, first * CELL, min(10, self.cells - first) * CELL), first)

    def flush(self) -> None:
        with suppress(OSError):
            self.disk.flush()
            self.since = [set(cell) for cell in self.now]

    def write_again(self) -> None:
        """Rewrite all unreadable data, like a guest that still has it in memory."""
        self.value = self.value % 254 + 1
        data = memoryview(bytes((self.value,)) * (self.cells * CELL))
        self.change(lambda at, size: self.disk.write(at, data[:size]), self.value, 0, self.cells)
        self.flush()

    def commit(self) -> None:
        with suppress(LucError):
            version = self.disk.commit()
            self.compare(self.blobs.read(version.blob, version.number, 0, self.cells * CELL))

    def lose_and_commit(self) -> None:
        self.medium.lose(self.here)
        self.forget()
        self.commit()
        self.flush()

    def forget(self) -> None:
        self.medium.forget(self.here / "disk")

    def fill_up(self) -> None:
        self.medium.full = not self.medium.full

    def break_down(self) -> None:
        self.medium.broken = not self.medium.broken

    def cut_off(self) -> None:
        self.store.away = not self.store.away

    def lose_host(self) -> None:
        """One storage host is lost. Work continues, and repair replaces its copies."""
        if self.hosts and not self.store.away:
            self.chance.choice(self.hosts).objects.clear()
            self.poll()
            self.commit()
            assert repair(self.blobs).lost == ()

    def mend(self) -> None:
        self.medium.full = self.medium.broken = False
        self.store.back()

    def kill(self) -> None:
        """Nobody works on its files, and nothing was done at the end."""
        self.disk._fetcher.close()
        self.disk._local.close()
        self.mend()
        self.disk = Mirror.open(self.here, self.blobs, QUIET)

    def reopen(self) -> None:
        with suppress(OSError, LucError):
            self.disk.close()
        self.mend()
        self.disk = Mirror.open(self.here, self.blobs, QUIET)

    def grow(self) -> None:
        """As the disk service has it, whose guest waits until the disk is open again."""
        more = self.chance.choice((1, 7, 100))
        with suppress(OSError, LucError):
            self.disk.close()
        self.medium.full = self.medium.broken = False
        with suppress(OSError, LucError):
            Base(self.here, self.blobs).grow((self.cells + more) * CELL)
        self.store.back()
        self.disk = Mirror.open(self.here, self.blobs, QUIET)
        if self.disk.size_bytes > self.cells * CELL:
            self.cells += more
            self.now += [{0} for _ in range(more)]
            self.since += [{0} for _ in range(more)]

    def crash(self) -> None:
        before = self.here
        self.turn += 1
        self.medium.crash(before, self.here)
        with suppress(OSError, LucError):
            self.disk.close()
        shutil.rmtree(before)
        self.mend()
        self.now = [set(cell) for cell in self.since]
        self.patch.setattr(mirror, "boot_id", lambda boot=str(self.turn): boot)
        self.disk = Mirror.open(self.here, self.blobs, QUIET)

    def migrate(self) -> None:
        self.mend()
        source = self.disk
        self.turn += 1
        handover = source.freeze()
        snapshot = self.blobs.open(handover.blob, handover.number)
        self.disk = Mirror.create(
            self.here, self.blobs, snapshot, QUIET, handover=handover, source=source, epoch=source.epoch
        )
        self.poll()
        try:
            self.disk.gather()
        except LucError:
            raise Ended from None
        finally:
            self.disk._closing.set()
            self.disk._puller.join()
            self.disk._closing.clear()
            with suppress(OSError, LucError):
                source.close()
