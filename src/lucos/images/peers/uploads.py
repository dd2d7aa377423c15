"""Chooses the peer that gets the next chunk. A popular chunk spreads as a tree, not from one host."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from threading import Event, Lock


@dataclass(eq=False)
class _Waiting:
    chunk: bytes
    turn: Event = field(default_factory=Event)
    elsewhere: str = ""


class Uploads:
    """Limits concurrent chunk uploads to `at_once`, and queues the rest.

    Once a host has received a chunk, half of the hosts waiting for it are redirected there. So a chunk
    reaches n hosts in about log2(n) steps. A chunk goes to one host at a time, which can pass it on sooner.
    """

    def __init__(self, at_once: int) -> None:
        self._at_once = at_once
        self._running: set[bytes] = set()
        self._waiting: deque[_Waiting] = deque()
        self._lock = Lock()

    def begin(self, chunk: bytes, patience_s: float) -> str | None:
        """Wait for a turn: "" when it has come, else the name of a host that has the chunk too.

        None when neither came about in time. After "", `end` must be called.
        """
        with self._lock:
            if self._start(chunk):
                return ""
            waiting = _Waiting(chunk)
            self._waiting.append(waiting)
        if not waiting.turn.wait(patience_s):
            with self._lock:
                if not waiting.turn.is_set():
                    self._waiting.remove(waiting)
                    return None
        return waiting.elsewhere

    def end(self, chunk: bytes, holder: str) -> None:
        """Finish an upload. `holder` is the host that received the chunk; "" if the upload failed."""
        with self._lock:
            if holder:
                same = [waiting for waiting in self._waiting if waiting.chunk == chunk]
                for waiting in same[::2]:
                    self._waiting.remove(waiting)
                    waiting.elsewhere = holder
                    waiting.turn.set()
            self._running.remove(chunk)
            for waiting in [each for each in self._waiting if self._start(each.chunk)]:
                self._waiting.remove(waiting)
                waiting.turn.set()

    def _start(self, chunk: bytes) -> bool:
        if chunk in self._running or len(self._running) >= self._at_once:
            return False
        self._running.add(chunk)
        return True
