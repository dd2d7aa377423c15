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
    """At most `at_once` chunks leave this host at the same time; others wait for their turn.

    When a host has got a chunk, half of those who wait for the same one are sent there: a chunk spreads in
    about as many steps as the number of hosts has binary digits.
    """

    def __init__(self, at_once: int) -> None:
        self._free = at_once
        self._waiting: deque[_Waiting] = deque()
        self._lock = Lock()

    def begin(self, chunk: bytes, patience_s: float) -> str | None:
        """Wait for a turn: "" when it has come, else the name of a host that has the chunk too.

        None when neither came about in time. After "", `end` must be called.
        """
        with self._lock:
            if self._free:
                self._free -= 1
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
        """The chunk was sent, and `holder` has it now; "" when it does not."""
        with self._lock:
            if holder:
                same = [waiting for waiting in self._waiting if waiting.chunk == chunk]
                for waiting in same[1::2]:
                    self._waiting.remove(waiting)
                    waiting.elsewhere = holder
                    waiting.turn.set()
            if self._waiting:
                self._waiting.popleft().turn.set()
            else:
                self._free += 1
