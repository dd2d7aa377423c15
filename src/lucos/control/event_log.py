"""A host's event log. It is bounded in memory and on disk, and other hosts can subscribe to it."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from lucos.actors import Answer, Ask, Message, address
from lucos.common.jsonlines import encode_line
from lucos.common.plain import one_line
from lucos.control.calls import Handlers, serve
from lucos.model import Event
from lucos.model.events import PROGRESS_KINDS, EventKind

EVENTS = "events"
EVENTS_KEPT = 5_000
FILE_BYTES_MAX = 8 * 1024 * 1024
FOLLOWER_EVENTS_MAX = 2_000
FOLLOW_LEASE_S = 10.0
# Only the queue leader emits these events, so other hosts keep copies.
COPIED, COPIES = ("vjob.", "switch.", EventKind.QUEUE_LEADER), 2

# Minimum interval between progress lines for one VM.
PROGRESS_S = 10.0


class QueryEvents(Ask["Events"], frozen=True):
    """Ask for the latest `limit` events since `since_s` (Unix time)."""

    since_s: float
    limit: int


class Events(Answer, frozen=True):
    events: tuple[Event, ...]


class FollowEvents(Message, frozen=True):
    """Push new events to the sender for `FOLLOW_LEASE_S`."""


class EventsPushed(Message, frozen=True):
    events: tuple[Event, ...]


class EventCopied(Message, frozen=True):
    event: Event


class EventLog:
    """Port `events`: records this host's events, answers queries, pushes to local and remote subscribers."""

    def __init__(
        self,
        node: str,
        file: Path | None,
        send: Callable[[str, Message], None],
        now_s: Callable[[], float],
        kept: int = EVENTS_KEPT,
    ) -> None:
        self._node = node
        self._file = file
        self._send = send
        self._now_s = now_s
        self._events: deque[Event] = deque(maxlen=kept)
        self._followers: dict[str, float] = {}
        self._queues: set[asyncio.Queue[Event]] = set()
        self._unwritten: deque[Event] = deque(maxlen=EVENTS_KEPT)
        handlers: Handlers = {
            QueryEvents: self._query,
            FollowEvents: self._add_follower,
            EventsPushed: self._pushed,
            EventCopied: self._copied,
        }
        self.receive = serve(send, handlers)
        if file:
            self._load(file)

    def _load(self, file: Path) -> None:
        """Load the events of earlier agent runs. Skips lines truncated by a crash."""
        for path in (file.with_suffix(".1"), file):
            if path.exists():
                for line in path.read_bytes().splitlines()[-EVENTS_KEPT:]:
                    try:
                        self._events.append(msgspec.json.decode(line, type=Event))
                    except msgspec.MsgspecError:
                        continue

    def record(self, event: Event) -> None:
        if event.kind not in PROGRESS_KINDS:
            self._events.append(event)
            self._write(event)
        self._offer(event)
        now_s = self._now_s()
        self._followers = {to: until for to, until in self._followers.items() if until > now_s}
        for to in self._followers:
            self._send(to, EventsPushed((event,)))

    def copy(self, event: Event, hosts: list[str]) -> None:
        for host in [host for host in hosts if host != self._node][:COPIES]:
            self._send(address(host, EVENTS), EventCopied(event))

    def _write(self, event: Event) -> None:
        """Append to the log file. If the drive is full or read-only, the next event retries the write."""
        if self._file is None:
            return
        self._unwritten.append(event)
        with suppress(OSError):
            if self._file.exists() and self._file.stat().st_size > FILE_BYTES_MAX:
                self._file.replace(self._file.with_suffix(".1"))
            with self._file.open("ab", buffering=0) as file:
                while self._unwritten:
                    line, end = encode_line(self._unwritten[0]), file.tell()
                    if file.write(line) < len(line):
                        file.truncate(end)
                        return
                    self._unwritten.popleft()

    def _offer(self, event: Event) -> None:
        for queue in self._queues:
            if not queue.full():
                queue.put_nowait(event)

    def _query(self, request: QueryEvents, _sender: str) -> Events:
        return Events(request.call_id, tuple(self.since(request.since_s, request.limit)))

    def _add_follower(self, _message: FollowEvents, sender: str) -> None:
        self._followers[sender] = self._now_s() + FOLLOW_LEASE_S

    def _pushed(self, message: EventsPushed, _sender: str) -> None:
        for event in message.events:
            self._offer(event)

    def _copied(self, message: EventCopied, _sender: str) -> None:
        self._events.append(message.event)
        self._write(message.event)

    def since(self, since_s: float, limit: int) -> list[Event]:
        """The latest `limit` events at or after `since_s`, oldest first."""
        found = [e for e in self._events if e.time_s >= since_s]
        return found[-limit:] if limit > 0 else []

    def follow(self) -> asyncio.Queue[Event]:
        """Subscribe to new events of this host, and of the peers given to `ask_peers`."""
        queue: asyncio.Queue[Event] = asyncio.Queue(FOLLOWER_EVENTS_MAX)
        self._queues.add(queue)
        return queue

    def unfollow(self, queue: asyncio.Queue[Event]) -> None:
        self._queues.discard(queue)

    @property
    def followed(self) -> bool:
        return bool(self._queues)

    def ask_peers(self, peers: list[str]) -> None:
        """Ask `peers` to push their events here, or renew that request, if a client follows events."""
        for peer in peers if self._queues else ():
            if peer != self._node:
                self._send(address(peer, EVENTS), FollowEvents())


def progress_printer(say: Callable[[str], None]) -> Callable[[Event], None]:
    """Return a callback that prints events, and rate-limits progress events per subject."""
    due_s: dict[str, float] = {}

    def tell(event: Event) -> None:
        if event.kind in PROGRESS_KINDS:
            if time.monotonic() < due_s.get(event.subject, 0.0):
                return
            due_s[event.subject] = time.monotonic() + PROGRESS_S
        about = "" if event.text.startswith(f"{event.subject} ") else f"{event.subject}: "
        say(one_line(f"{about}{event.text}"))

    return tell
