"""Sessions coordinate backups, restores and prunes across hosts, without a clock.

Each writes its own record before it reads the others', so at least one of any two sees the other.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Literal

import msgspec

from lucos.common.errors import AlreadyExists, Refused
from lucos.images.blobs.intents import Intent
from lucos.images.stores.base import StoreFailed
from lucos.model.ready import ready
from lucos.storage.repository.manifests import ID, Stream
from lucos.storage.repository.packs import Slots, slots_as_text, slots_from_text
from lucos.storage.repository.target import Damaged, Objects

# In one folder: a client of NFS that has written there sees what others wrote before.
SESSIONS = "sessions/"
_BEGUN, _ENDED, _PLAN = ".begun", ".ended", ".plan"

Kind = Literal["backup", "restore", "prune", "unknown"]

log = logging.getLogger("lucos.images")
_running: set[str] = set()
"""The sessions of this process."""


class Session(msgspec.Struct, frozen=True):
    """`name` is that of its backup. A session whose record is damaged has the kind `unknown`."""

    id: str
    kind: Kind
    name: str = ""
    host: str = ""
    started_s: float = 0.0


@ready
class SessionRecord(msgspec.Struct, frozen=True):
    """A session's record.

    It avoids the chunks of `plans`. A restore `keeps` a stream, and has no `process`.
    A disk with pieces is in `keeps_all`: 0.3.0 does not know that field, so its prunes wait.
    """

    session: Session
    process: Intent | None = None
    plans: tuple[str, ...] = ()
    keeps: Stream | None = None
    keeps_all: tuple[Stream, ...] = ()

    @property
    def kept(self) -> tuple[Stream, ...]:
        return (self.keeps,) if self.keeps else self.keeps_all


@ready
class _Plan(msgspec.Struct):
    slots: dict[str, str]


def new_id() -> str:
    return os.urandom(6).hex()


class Sessions:
    def __init__(self, objects: Objects) -> None:
        self._objects = objects

    @contextmanager
    def during(
        self, kind: Kind, name: str = "", plans: Iterable[str] = (), session: str = ""
    ) -> Iterator[str]:
        """Hold a session for this process within the context. Yields its id."""
        session = session or new_id()
        _running.add(session)
        try:
            own = Intent.own(_machine())
            self._begin(SessionRecord(Session(session, kind, name, own.host, own.started_s), own, (*plans,)))
            yield session
        finally:
            _running.discard(session)
            try:
                self.end(session)
            except StoreFailed as error:
                log.info("this host's next session ends the session %s: %s", session, error.message)

    def keep(self, name: str, stream: Stream) -> str:
        """Begin a session during which no prune deletes a chunk of this stream."""
        own = Intent.own()
        session = Session(new_id(), "restore", name, own.host, own.started_s)
        both = (stream, stream.pieces) if stream.pieces else ()
        self._begin(SessionRecord(session, keeps=None if both else stream, keeps_all=both))
        return session.id

    def end(self, session: str) -> None:
        with suppress(AlreadyExists):
            self._objects.add(SESSIONS + session + _ENDED, b"")

    def check(self, session: str) -> None:
        """Raise `Refused` if another process has ended the session."""
        self._names()  # on NFS, a listing drops the cached names, by which `has` would answer
        # In this order, which is the reverse of `sweep`.
        if self._objects.has(SESSIONS + session + _ENDED) or not self._objects.has(
            SESSIONS + session + _BEGUN
        ):
            raise Refused(f"a prune has abandoned this session ({session})", hint="begin it again")

    def open(self) -> dict[str, SessionRecord]:
        """The sessions that have not ended. Ends those of dead processes of this host."""
        names = self._names()
        ids = sorted({*_ids(names, _BEGUN)} - {*_ids(names, _ENDED)})
        found = {}
        for session, begun in self._objects.read_all(
            lambda each: SESSIONS + each + _BEGUN, ids, SessionRecord
        ).items():
            if isinstance(begun, Damaged):
                found[session] = SessionRecord(Session(session, "unknown"))
            elif begun.process and _is_dead(session, begun.process):
                self.end(session)
            else:
                found[session] = begun
        return found

    def sweep(self) -> None:
        """Delete the records of sessions that have ended."""
        ended = _ids(self._names(), _ENDED)
        for suffix in (_BEGUN, _ENDED):
            self._objects.delete(SESSIONS + session + suffix for session in ended)

    def plans(self) -> dict[str, Slots | None]:
        """What prunes mean to delete; None for a plan that is damaged."""
        found = self._objects.read_all(
            lambda each: SESSIONS + each + _PLAN, _ids(self._names(), _PLAN), _Plan
        )
        return {
            plan: None if isinstance(each, Damaged) else slots_from_text(each.slots)
            for plan, each in found.items()
        }

    def add_plan(self, slots: Slots) -> str:
        plan = new_id()
        self._objects.write(SESSIONS + plan + _PLAN, _Plan(slots_as_text(slots)))
        return plan

    def delete_plans(self, plans: Iterable[str]) -> None:
        self._objects.delete(SESSIONS + plan + _PLAN for plan in plans)

    def _begin(self, begun: SessionRecord) -> None:
        self._objects.write(SESSIONS + begun.session.id + _BEGUN, begun)

    def _names(self) -> list[str]:
        return [*self._objects.sizes(SESSIONS)]


def _ids(names: Sequence[str], suffix: str) -> list[str]:
    return [*filter(ID.fullmatch, (name.removesuffix(suffix) for name in names if name.endswith(suffix)))]


def _is_dead(session: str, process: Intent) -> bool:
    alive = process.alive(_machine())
    # A session of this process may have failed while the target was unreachable.
    return alive is False or (alive is True and process.pid == os.getpid() and session not in _running)


def _machine() -> str:
    """This host's machine id. Hostnames may collide between clusters that share a target."""
    try:
        return Path("/etc/machine-id").read_text().strip() or socket.gethostname()
    except OSError:
        return socket.gethostname()
