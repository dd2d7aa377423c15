"""Threads for the costly steps of logins, with a bounded queue."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from lucos.common.errors import Busy
from lucos.web import limits

T = TypeVar("T")


class Workers:
    def __init__(self, count: int) -> None:
        self._threads = ThreadPoolExecutor(count)
        self._held = Counter[str]()

    async def run(self, client: str, work: Callable[[], T]) -> T:
        if self._held.total() >= limits.LOGINS_MAX or self._held[client] >= limits.LOGINS_OF_ONE_MAX:
            raise Busy("too many logins are under way on this host", hint="try again, or ask another host")
        self._held[client] += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, work)
        finally:
            self._held -= Counter([client])
