"""A disk history with seals, reverts, bookmarks and merges, which faults interrupt at any system call."""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable
from contextlib import suppress
from itertools import count, permutations
from pathlib import Path

import pytest

from lucos.common.errors import LucError
from lucos.disks.mirrors.local import merge, merge_pace
from lucos.disks.mirrors.local.chain import read_chain
from lucos.disks.mirrors.seals import Seals
from lucos.images import plain_file
from support.images.medium import top_file
from support.images.mirrors import read, read_seal
from support.storage.disk_history import ACTIONS, CELL, CHUNK, History

RATES = ACTIONS | {"migrate": 0, "mend": 8, "seal": 14, "drop": 9, "bookmark": 3, "merge": 8, "interrupt": 14}
BLOCK = CHUNK // 64
CALLS = [(os, "pwrite"), (os, "fdatasync"), (os, "fsync"), (os, "unlink"), (plain_file, "fallocate")]


class Killed(BaseException):
    pass


class SealHistory(History):
    """`contents` has the data of every seal that was made, and `live` the seals that must exist."""

    rates, interrupted = RATES, ("seal", "merge", "merge")

    def __init__(self, chance: random.Random, folder: Path, patch: pytest.MonkeyPatch) -> None:
        patch.setattr(Seals, "_merge_soon", lambda _: None)  # so that the seed decides
        patch.setattr(merge_pace, "STEP_MAX_BYTES", chance.choice((1, 1 << 20)))
        patch.setattr(merge, "PAUSED_BYTES", chance.choice((0, 1 << 20)))
        super().__init__(chance, folder, patch)
        self.contents: dict[str, bytes] = {}
        self.live: set[str] = set()
        self._names = map(str, count())

    def run(self) -> None:
        try:
            for action in self.chance.choices([*self.rates], [*self.rates.values()], k=50):
                getattr(self, action)()
                if action not in ("write", "poll", "flush"):
                    self.check_seals()
            self.mend()
            self.poll()
            for _ in range(2):  # the first flush may report an earlier failure
                self.write_again()
            self.check_seals()
            self.disk.seals.keep_only(())
            self.disk.seals.merge()
            self.compare(read(self.disk))
            assert not [*self.here.glob("*.[0-9]*")]
        finally:
            self.mend()
            with suppress(OSError, LucError):
                self.disk.close()
            self.blobs.close()

    def check_seals(self) -> None:
        away, self.store.away = self.store.away, False
        found = [seal.id for seal in read_chain(self.here).seals]
        assert self.live <= {*found}
        for seal in found:
            data = read_seal(self.disk, seal)
            if seal not in self.contents:
                self.compare(data[: self.disk.size_bytes])
            assert data == self.contents.setdefault(seal, data)
        for (since, old), (upto, new) in permutations(self.contents.items(), 2):
            if changed := self.disk.seals.changed(since, upto):
                for at in range(0, len(new), BLOCK):
                    same = old[at : at + BLOCK] == new[at : at + BLOCK]
                    assert same or changed[at // CHUNK] >> at % CHUNK // BLOCK & 1
        self.store.away = away

    def forget(self) -> None:
        self.medium.forget(top_file(self.here))

    def seal(self) -> None:
        with suppress(LucError):
            self.disk.seal(seal := next(self._names))
            self.live.add(seal)
            self.since = [set(cell) for cell in self.now]

    def drop(self) -> None:
        if seals := read_chain(self.here).seals:
            self.live.discard(seal := self.chance.choice(seals).id)
            with suppress(LucError):
                self.disk.seals.drop(seal)

    def bookmark(self) -> None:
        if self.live:
            self.disk.seals.bookmark(self.chance.choice(sorted(self.live)), self.chance.choice("ab"))

    def merge(self) -> None:
        with suppress(LucError):
            self.disk.seals.merge()

    def interrupt(self) -> None:
        """One system call fails, or is the last of the process or of the host."""
        self.mend()
        self.flush()  # so that the interruption does not hit the handling of an earlier failure
        self.write()
        fate, calls, last = self.chance.choice(("error", "kill", "crash")), count(), self.chance.randrange(24)

        def counted(call: Callable[..., object]) -> Callable[..., object]:
            def fail(*args: object) -> object:
                if (number := next(calls)) == last and fate == "error":
                    raise OSError(errno.EIO, "interrupted")
                if number >= last and fate != "error":
                    raise Killed
                return call(*args)

            return fail

        if (action := getattr(self, self.chance.choice(self.interrupted))) == self.merge:
            self.drop()
        with self.patch.context() as patch, suppress(Killed):
            for module, name in CALLS:
                patch.setattr(module, name, counted(getattr(module, name)))
            action()
        if fate != "error":
            getattr(self, fate)()


class RevertHistory(SealHistory):
    """Also reverts to seals, and its drive is nearly full at times."""

    rates, interrupted = RATES | {"revert_and_read": 6}, (*SealHistory.interrupted, "revert")

    def __init__(self, chance: random.Random, folder: Path, patch: pytest.MonkeyPatch) -> None:
        patch.setattr(merge, "is_nearly_full", lambda _: chance.random() < 0.2)
        super().__init__(chance, folder, patch)

    def revert(self) -> None:
        if not self.live:
            return
        data = self.contents[seal := self.chance.choice(sorted(self.live))].ljust(self.cells * CELL, b"\0")
        cells = [{*data[at * CELL : (at + 1) * CELL]} for at in range(self.cells)]
        for now, since, cell in zip(self.now, self.since, cells, strict=True):
            now |= cell
            since |= cell
        with suppress(LucError):
            self.disk.revert(seal)
            self.now, self.since = cells, [set(cell) for cell in cells]

    def revert_and_read(self) -> None:
        self.revert()
        self.poll()
