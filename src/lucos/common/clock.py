"""Time and random numbers for asyncio code. In a simulation, the running event loop supplies both."""

from __future__ import annotations

import asyncio
import time
from random import Random

_RANDOM = Random()


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose `time` is simulated."""

    epoch_s: float
    """The Unix time at which `time` is 0."""
    random: Random


def now_s() -> float:
    """Monotonic seconds, as `World.now_s`."""
    return loop.time() if (loop := _running_loop()) else time.monotonic()


def unix_s() -> float:
    """Wall-clock seconds."""
    loop = _running_loop()
    return loop.epoch_s + loop.time() if isinstance(loop, VirtualLoop) else time.time()


def rng() -> Random:
    """A generator for jitter and sampling, never for secrets."""
    loop = _running_loop()
    return loop.random if isinstance(loop, VirtualLoop) else _RANDOM


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
