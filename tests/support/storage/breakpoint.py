"""Stops a disk service in the middle of its work, so that a test can act there."""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable
from functools import partial

CALLS = ("fdatasync", "fsync", "pwrite", "rename", "unlink")


class Breakpoint:
    """Its state is shared with the processes that are forked later."""

    def __init__(self) -> None:
        self._calls_left, self._pause_s = (memoryview(mmap.mmap(-1, 8)).cast("d") for _ in range(2))
        self.clear()

    @property
    def reached(self) -> bool:
        return self._calls_left[0] < 0

    def set(self, calls: float, pause_s: float) -> None:
        """After that many changes of files, the thread that makes the next one pauses."""
        self._pause_s[0], self._calls_left[0] = pause_s, calls

    def clear(self) -> None:
        self.set(float("inf"), 0.0)

    def install(self) -> None:
        for name in CALLS:
            setattr(os, name, partial(self._call, getattr(os, name)))

    def _call(self, call: Callable[..., object], *args: object, **options: object) -> object:
        self._calls_left[0] = left = self._calls_left[0] - 1
        began_s = time.perf_counter()
        while left == -1 and time.perf_counter() < began_s + self._pause_s[0]:
            time.sleep(0.005)
        return call(*args, **options)
