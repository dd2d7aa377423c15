"""Write intents: records that protect new chunks from garbage collection until a version refers to them.

A writer records its intent before it checks which chunks exist, and deletes it after publishing. The kernel,
not a clock, tells whether a writer of this host is alive. A long write renews its intent for the others.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import msgspec
from msgspec.structs import replace

from lucos.actors.boot import boot_id
from lucos.common.errors import Refused
from lucos.images.stores.base import ChunkStore, StoreFailed, objects_in
from lucos.images.stores.outages import retried
from lucos.model.ready import ready

log = logging.getLogger("lucos.images")

SILENCE_MAX_S = 43_200.0
"""A write that has not renewed its intent for this long may not publish, and later counts as dead."""
RENEW_S = 3600.0
SHARED_S = 10.0
"""Writes that begin within this time share an intent, so that it ends however busy its process is."""


@ready
class Intent(msgspec.Struct, frozen=True):
    """A writing process. `space` is its boot and PID namespace; its start time `born` detects PID reuse.

    `host` is the system's hostname, and `node` the host's name in the cluster.

    Release 0.4.0 expires a process's intent after a day, but never a `hold`. So a renewed intent is stored as
    a hold, with `host` and `pid` in `process`.
    """

    host: str
    space: str
    pid: int
    born: int
    started_s: float
    node: str = ""
    renewed_s: float = 0.0
    process: tuple[str, int] | None = None

    @classmethod
    def own(cls, node: str = "") -> Intent:
        pid = os.getpid()
        return cls(socket.gethostname(), _space(), pid, _born(pid), time.time(), node)

    @classmethod
    def hold(cls, purpose: str) -> Intent:
        """An intent without a process. It never expires, so its creator must delete it."""
        return cls("", "", 0, 0, time.time(), purpose)

    def renewed(self) -> Intent:
        return replace(self, host="", pid=0, process=(self.host, self.pid), renewed_s=time.time())

    @classmethod
    def decode(cls, data: bytes) -> Intent:
        found = msgspec.json.decode(data, type=cls)
        return replace(found, host=found.process[0], pid=found.process[1]) if found.process else found

    @property
    def where(self) -> str:
        """The host's name in the cluster. Earlier releases omit it, so the hostname is the fallback."""
        return self.node or self.host.partition(".")[0].lower()

    def alive(self, node: str = "") -> bool | None:
        """Whether the process lives; None when that cannot be known here, on the host `node`."""
        if not (self.host or self.pid):
            return True
        if self.space != _space():
            here = (self.where, self.host) == (node, socket.gethostname())
            return False if here and not self.space.startswith(boot_id()) else None
        return _born(self.pid) == self.born


def intents_in(home: ChunkStore) -> dict[str, Intent]:
    """All intents in a store, by name; also those of processes that died."""
    return {
        key.removeprefix("intents/"): Intent.decode(data)
        for key, data in objects_in(home, "intents/").items()
    }


class Intents:
    """The intents of this process."""

    def __init__(self, home: ChunkStore, node: str = "") -> None:
        self._home = home
        self._node = node
        self._lock = threading.Lock()
        self._users: dict[str, int] = {}
        self._newest = ("", 0.0)
        self._over: list[str] = []
        self._thread = threading.local()

    @contextmanager
    def held(self) -> Iterator[str]:
        """Hold a write intent within this context. Nested uses in one thread share the intent."""
        outer: str = getattr(self._thread, "intent", "")
        if outer:
            yield outer
            return
        name = self._begin()
        self._thread.renewed_s = time.monotonic()
        self._thread.intent = name
        try:
            yield name
        finally:
            if self._thread.intent:
                self._thread.intent = ""
                self._end(name)

    def end_with(self, last_write: Callable[[list[str]], bool]) -> bool:
        """Let a transaction delete this thread's intent, whose key it gets unless other threads share it.

        If it succeeds, the rest of the enclosing `held` is unprotected.
        """
        with self._lock:
            name = self._thread.intent
            if (alone := self._users[name] == 1) and self._newest[0] == name:
                self._newest = ("", 0.0)
        if (done := last_write([f"intents/{name}"] if alone else [])) and alone:
            with self._lock:
                self._thread.intent = ""
                del self._users[name]
        return done

    def renew(self) -> None:
        """Note that this thread's write makes progress. Raises like `check`."""
        if time.monotonic() - self._thread.renewed_s > RENEW_S:
            self._renew()

    @retried
    def _renew(self) -> None:
        self.check()  # a deleted intent must not come back
        renewed = msgspec.json.encode(Intent.own(self._node).renewed())
        self._home.put([(f"intents/{self._thread.intent}", renewed)])
        self.check()
        self._thread.renewed_s = time.monotonic()

    def check(self) -> None:
        """Raise `Refused` if this thread's intent has expired or was deleted."""
        name = getattr(self._thread, "intent", "")
        silent_s = time.monotonic() - self._thread.renewed_s if name else 0.0
        if silent_s > SILENCE_MAX_S:
            raise Refused(f"this write made no progress for {silent_s / 3600:.0f} h", hint="begin it again")
        # A host is silent for longer than this before it can be removed.
        if silent_s > SHARED_S and not self._home.has([f"intents/{name}"]):
            hint = "luc host ls shows whether this host is a member; then begin it again"
            raise Refused("this write was given up, as its host was removed from the cluster", hint=hint)

    @retried
    def _begin(self) -> str:
        with self._lock:
            name, began_s = self._newest
            if name not in self._users or time.monotonic() - began_s > SHARED_S:
                name = uuid.uuid4().hex
                try:
                    self._home.put([(f"intents/{name}", msgspec.json.encode(Intent.own(self._node)))])
                except StoreFailed:
                    if not self._over:  # the first write of an outage may have taken effect
                        self._over.append(f"intents/{name}")
                    raise
                self._newest = name, time.monotonic()
                self._users[name] = 0
            self._users[name] += 1
            return name

    def _end(self, name: str) -> None:
        with self._lock:
            self._users[name] -= 1
            if self._users[name]:
                return
            del self._users[name]
            self._over.append(f"intents/{name}")
            over, self._over = self._over, []
        try:
            self._home.delete(over)
        except StoreFailed as error:
            # The write itself is complete. The next intent's end retries the deletion.
            log.warning("an intent stays for now: %s", error.message)
            with self._lock:
                self._over += over


@cache
def _space() -> str:
    return f"{boot_id()} {os.readlink('/proc/self/ns/pid')}"


def _born(pid: int) -> int:
    """When a process started, in ticks since boot; 0 when there is none."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    return int(stat.rpartition(")")[2].split()[19])
