"""Blocks writers for a moment, so that a version shows the disk at one instant."""

from __future__ import annotations

import errno
import os
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Condition, Lock


class Gate:
    """Writers call `enter(None)`, write unless `shut` is set, and always call `leave`.

    Writers need no lock: deque operations are atomic, and the gate is shut before the writers inside are
    counted. `on_close` stops the writers that do not use the gate.
    """

    def __init__(self, on_close: Callable[[], None] = lambda: None) -> None:
        self._on_close = on_close
        self._inside: deque[None] = deque()
        self.enter = self._inside.append
        self._moved = Condition()
        self._shutting = Lock()
        self._ended = False
        self.shut = False

    @property
    def ended(self) -> bool:
        return self._ended

    @property
    def is_idle(self) -> bool:
        return not (self.shut or self._inside)

    def leave(self) -> None:
        self._inside.pop()
        if self.shut:
            with self._moved:
                self._moved.notify_all()

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Wait for the gate to open, and enter. Raises `OSError` (ESHUTDOWN) after `end`."""
        self.enter(None)
        while self.shut:
            self.leave()
            with self._moved:
                self._moved.wait_for(lambda: self._ended or not self.shut)
                if self._ended:
                    raise OSError(errno.ESHUTDOWN, os.strerror(errno.ESHUTDOWN))
            self.enter(None)
        try:
            yield
        finally:
            self.leave()

    @contextmanager
    def closed(self) -> Iterator[None]:
        """Wait for current writers to leave, and block new ones within this context."""
        with self._shutting:
            self.shut = True
            with self._moved:
                self._moved.wait_for(lambda: not self._inside)
            try:
                self._on_close()
                yield
            finally:
                self._open(ended=self._ended)

    def end(self) -> None:
        """Refuse writers from now on, until `reopen`; returns when none is inside."""
        with self.closed():
            self._ended = True

    def reopen(self) -> None:
        with self._shutting:
            self._open(ended=False)

    def _open(self, *, ended: bool) -> None:
        with self._moved:
            self._ended = self.shut = ended
            self._moved.notify_all()
