"""Reads from other hosts that have the same image, so that the store sends each chunk about once."""

from __future__ import annotations

import logging
import random
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from pathlib import Path
from threading import BoundedSemaphore, Event, Lock

import msgspec

from lucos.common.thread_pool import ThreadPool
from lucos.images.blobs import Snapshot
from lucos.images.blobs.chunks import digest
from lucos.images.peer import Peer
from lucos.images.peers.images import Fetch, Holder, Image
from lucos.images.peers.messages import Ask, News, Read
from lucos.images.stores.base import NoObject, StoreFailed
from lucos.images.stores.chunk_server import IDLE_S
from lucos.images.stores.wire import Answer, Certificates, Connection, Dialler, Frame, Op, Timeouts

ASKING_THREADS = 16
PRESERVING_S = 600.0
"""How long after an image's first use here chunks that guests change are kept for other hosts."""
HOPS_MAX = 10
"""Limit on redirects per read. Enough for a thousand hosts that want a chunk at once."""
OWNERS = 2
"""How many hosts are asked to fetch a chunk for all before a reader goes to the store itself."""

log = logging.getLogger(__name__)


class PeerSettings(msgspec.Struct, frozen=True):
    """At most `uploads` chunks are sent at once, and `per_peer` reads run against each peer.

    A read falls back to the store after `deadline_s` without an answer. A late or faulty peer is avoided for
    `shun_s`. While chunks are missing, `news_peers` hosts are polled every `news_s` for their chunks. An
    image's first read waits up to `news_s` for the answers. `connect_s` is the connection timeout.
    """

    uploads: int = 4
    per_peer: int = 4
    deadline_s: float = 5.0
    shun_s: float = 30.0
    news_s: float = 1.0
    news_peers: int = 8
    connect_s: float = 1.0


@dataclass
class _Link:
    peer: Peer
    dialler: Dialler
    free: BoundedSemaphore
    shunned_until_s: float = 0.0


# Chooses the peer that gets the next chunk. A popular chunk spreads as a tree, not from one host.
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


class Peers:
    """Shares the chunks that the mirrors of host `name` hold; `handlers` belong into its `ChunkServer`.

    Up to 64 MiB for each image are kept in `folder`, by default where temporary files are.
    """

    def __init__(
        self,
        name: str,
        certificates: Certificates | None = None,
        settings: PeerSettings = PeerSettings(),  # noqa: B008 - immutable
        folder: Path | None = None,
    ) -> None:
        self.name = name
        self.site = ""
        self.informed = False
        """Whether `know` has supplied the list of other hosts."""
        self.handlers: dict[int, Callable[[Connection, Frame], None]] = {
            Op.PEER_READ: self._serve_read,
            Op.PEER_NEWS: self._serve_news,
        }
        self._certificates = certificates
        self._settings = settings
        self._folder = folder
        self._timeouts = Timeouts(
            connect_s=min(settings.connect_s, settings.deadline_s), stalled_s=settings.deadline_s
        )
        self._links: dict[str, _Link] = {}
        self._images: dict[bytes, Image] = {}
        self._lock = Lock()
        self._uploads = Uploads(settings.uploads)
        self._asking = ThreadPool(ASKING_THREADS, thread_name_prefix="peers")
        self._fetching = ThreadPool(ASKING_THREADS, thread_name_prefix="owned")

    @property
    def others(self) -> int:
        """How many other hosts are known."""
        return len(self._links)

    def nearest(self) -> list[Peer]:
        """The other hosts, the nearest first."""
        return sorted((link.peer for link in self._links.values()), key=lambda peer: peer.distance_s)

    def know(self, peers: Iterable[Peer], site: str = "") -> None:
        """Replace the list of other hosts. A few dozen of the nearest are enough."""
        links = {}
        for peer in peers:
            link = self._links.get(peer.name)
            if link is None or (link.peer.host, link.peer.port) != (peer.host, peer.port):
                dialler = Dialler(peer.host, peer.port, self._certificates, self._timeouts)
                link = _Link(peer, dialler, BoundedSemaphore(self._settings.per_peer))
            link.peer = peer
            links[peer.name] = link
        gone = [link for link in self._links.values() if link not in links.values()]
        self._links, self.site, self.informed = links, site, True
        for link in gone:
            link.dialler.close()

    def read_chunk(self, holder: Holder, snapshot: Snapshot, index: int, into: memoryview) -> int:
        """As `snapshot.read_chunk`, for a mirror that keeps the chunk and gives it to others from then on."""
        (ref,) = snapshot.refs(index, 1)
        if ref is None:
            return snapshot.read_chunk(index, into)
        image = self._image(snapshot, holder)
        data = into[: min(snapshot.chunk_bytes, snapshot.size_bytes - index * snapshot.chunk_bytes)]
        with image.lock:
            image.discard(holder, index)  # the mirror lacks the chunk, so no reader may wait for it
        while not image.read(index, ref.hash, data):
            with image.lock:
                running = image.fetches.get(index)
                if running is None:
                    fetch = image.fetches[index] = Fetch()
            if running is not None:
                running.done.wait()
                continue
            try:
                if snapshot.here(ref) or not self._read_elsewhere(image, index, ref.hash, data, fetch):
                    snapshot.read_chunk(index, into)
                with image.lock:
                    image.add(holder, index)
                return len(data)
            finally:
                with image.lock:
                    del image.fetches[index]
                fetch.done.set()
        with image.lock:
            image.add(holder, index)
        return len(data)

    def preserve(self, holder: Holder, chunk: int) -> None:
        """Keep a copy of an unmodified chunk for other hosts, before a guest changes it."""
        for image in list(self._images.values()):
            if not image.held_by(holder, chunk):
                continue
            if self._links and time.monotonic() < image.begun_s + PRESERVING_S:
                try:
                    image.preserved.keep(chunk, holder.read_local)
                except OSError as error:  # others read it from the store then
                    log.warning("chunk %d is not kept for other hosts: %s", chunk, error)
            with image.lock:
                image.discard(holder, chunk)

    def offer(self, holder: Holder, snapshot: Snapshot, chunks: Iterable[int]) -> None:
        """Advertise the unmodified chunks of a newly opened mirror."""
        image = self._image(snapshot, holder)
        for chunk in (each for each in chunks if each < image.chunks):
            with image.lock:
                image.add(holder, chunk)

    def leave(self, holder: Holder) -> None:
        """A mirror closes: nothing is read from it any more."""
        with self._lock:
            for image in list(self._images.values()):
                with image.lock:
                    image.leave(holder)
                    if not image.holders:
                        del self._images[image.root]
                        image.preserved.close()

    def close(self) -> None:
        """End connections and threads. Mirrors are closed before."""
        self._asking.shutdown(cancel_futures=True)
        self._fetching.shutdown(cancel_futures=True)
        self.know([])
        for image in self._images.values():
            image.preserved.close()

    def _image(self, snapshot: Snapshot, holder: Holder) -> Image:
        root, now = snapshot.version.root, time.monotonic()
        image = self._images.get(root)
        if image is None or not image.asked_s or holder not in image.holders:
            with self._lock:
                image = self._images.get(root)  # the last mirror of it may have left meanwhile
                if image is None:
                    image = Image(root, snapshot.version.chunks, snapshot.chunk_bytes, self._folder)
                    self._images[root] = image
                with image.lock:
                    image.join(holder)
                if not image.asked_s:
                    # Of two hosts that begin together, the later question introduces them to each other.
                    wait(self._ask_news(image, self._links.values()), self._settings.news_s)
                    image.asked_s = time.monotonic()
        elif now - image.asked_s > self._settings.news_s:
            image.asked_s = now
            links = list(self._links.values())
            self._ask_news(image, random.sample(links, min(len(links), self._settings.news_peers)))
        return image

    def _ask_news(self, image: Image, links: Iterable[_Link]) -> list[Future[None]]:
        now = time.monotonic()
        return [self._asking.submit(self._news, image, link) for link in links if link.shunned_until_s < now]

    def _news(self, image: Image, link: _Link) -> None:
        theirs = image.elsewhere.get(link.peer.name)
        known = (theirs.instance, theirs.stamp) if theirs else ()
        try:
            with link.dialler.connection() as connection:
                connection.send(
                    Op.PEER_NEWS, payload=msgspec.msgpack.encode(Ask(self.name, image.root, *known))
                )
                news = msgspec.msgpack.decode(connection.answer(), type=News)
            with image.lock:
                image.learn(link.peer.name, news)
        except NoObject:
            with image.lock:
                image.elsewhere.pop(link.peer.name, None)
        except (OSError, StoreFailed, msgspec.MsgspecError) as error:
            self._shun(link, str(error))

    def _serve_news(self, connection: Connection, frame: Frame) -> None:
        ask = msgspec.msgpack.decode(connection.read(frame.payload_bytes), type=Ask)
        image = self._images.get(ask.root)
        if image is None:
            raise NoObject(ask.root.hex())
        with image.lock:
            if ask.sender in self._links:
                image.interested(ask.sender)
            since = ask.stamp if ask.instance == image.instance else 0
            news = News(image.instance, image.here.stamp, image.here.news(since))
        connection.send(Answer.OK, payload=msgspec.msgpack.encode(news))

    def _read_elsewhere(self, image: Image, index: int, hash_: bytes, into: memoryview, fetch: Fetch) -> bool:
        """Read a chunk from another host; False when it should come from the store."""
        until_s = time.monotonic() + self._settings.deadline_s
        for host, owner in self._hosts_to_ask(image, index, hash_):
            for _ in range(HOPS_MAX):
                link = self._links.get(host)
                if link is None or time.monotonic() > until_s:
                    break
                fetch.asked = host
                ask = Read(self.name, image.root, index, hash_, len(into), owner)
                elsewhere = self._ask(link, ask, into, until_s, fetch)
                fetch.asked = ""
                if elsewhere == "":
                    return True
                if elsewhere is None:
                    with image.lock:
                        if host in image.elsewhere:
                            image.elsewhere[host].held.discard(index)
                    break
                # The hosts are at work. If all their readers turned to the store, they would overload it.
                host, owner, until_s = elsewhere, False, time.monotonic() + self._settings.deadline_s
        return False

    def _hosts_to_ask(self, image: Image, index: int, hash_: bytes) -> Iterator[tuple[str, bool]]:
        """Yield (host, as owner): the nearest host with the chunk, then the hosts that fetch it for all."""
        now, links = time.monotonic(), self._links
        with image.lock:
            holding = image.holding(index)
            interested = list(image.elsewhere)
            delegated = index in image.delegated
        usable = {name for name, link in links.items() if link.shunned_until_s < now}
        if near := [name for name in holding if name in usable]:
            yield min(near, key=lambda name: (links[name].peer.distance_s, random.random())), False
        if not delegated:
            hosts = [self.name, *usable.intersection(interested)]
            hosts.sort(key=lambda name: digest(name.encode() + hash_))
            for host in hosts[:OWNERS]:
                if host == self.name:
                    return
                yield host, True

    def _ask(self, link: _Link, ask: Read, into: memoryview, until_s: float, fetch: Fetch) -> str | None:
        """Request a chunk. Returns "" on success, a host name for a redirect, or None on failure."""
        if not link.free.acquire(timeout=max(0.0, until_s - time.monotonic())):
            return None
        try:
            with link.dialler.connection() as connection:
                connection.send(Op.PEER_READ, payload=msgspec.msgpack.encode(ask))
                answer = connection.receive()
                if answer is None:
                    raise ConnectionError("left")
                if answer.code != Answer.OK:
                    connection.read(answer.payload_bytes)
                    return answer.key or None
                if answer.payload_bytes != len(into):
                    raise ConnectionError("sent something else")
                connection.read_into(into, time.monotonic() + self._settings.deadline_s)
                right = digest(into) == ask.hash
                fetch.asked = ""
                connection.send(Answer.OK, offset=int(right))
            if right:
                return ""
            self._shun(link, "sent wrong data")
        except OSError as error:
            self._shun(link, str(error))
        finally:
            link.free.release()
        return None

    def _serve_read(self, connection: Connection, frame: Frame) -> None:
        ask = msgspec.msgpack.decode(connection.read(frame.payload_bytes), type=Read)
        image = self._images.get(ask.root)
        if image and not (0 <= ask.index < image.chunks and 0 < ask.size_bytes <= image.chunk_bytes):
            raise ValueError(f"the image has no chunk {ask.index} of {ask.size_bytes} bytes")
        elsewhere = self._find(image, ask) if image else None
        if image and elsewhere == "":
            elsewhere = self._uploads.begin(ask.hash, self._settings.deadline_s / 2)
            if elsewhere == "":
                self._send(connection, image, ask)
                return
            elsewhere = elsewhere or self.name  # busy: ask again
        connection.send(Answer.ELSEWHERE, elsewhere or "")

    def _find(self, image: Image, ask: Read) -> str | None:
        """Locate a chunk. Returns "" if it is local, the host it is being fetched from, or None."""
        with image.lock:
            if ask.index in image.here:
                return ""
            fetch = image.fetches.get(ask.index)
            holder = next(iter(image.holders), None)
        if fetch is not None:
            # Two hosts that waited for each other would do so for long.
            return fetch.asked or ("" if fetch.done.wait(self._settings.deadline_s / 2) else None)
        if not ask.owner or holder is None:
            return None
        with image.lock:
            fetched = image.delegated.get(ask.index)
            if fetched is None:
                fetched = image.delegated[ask.index] = self._fetching.submit(holder.fetch, ask.index)
                fetched.add_done_callback(lambda _: image.delegated.pop(ask.index, None))
        # A store that takes long is no fault of this host, so answer before the reader's deadline.
        wait([fetched], self._settings.deadline_s / 2)
        return "" if fetched.done() and not fetched.exception() else None

    def _send(self, connection: Connection, image: Image, ask: Read) -> None:
        """Send a chunk when its turn has come, and wait until it has arrived."""
        arrived = False
        try:
            connection.set_timeout(self._settings.deadline_s)  # others wait for their turn
            data = memoryview(bytearray(ask.size_bytes))
            if not image.read(ask.index, ask.hash, data):
                connection.send(Answer.ELSEWHERE)
                return
            connection.send(Answer.OK, payload=data)
            word = connection.receive()
            arrived = word is not None and word.offset == 1
            connection.set_timeout(IDLE_S)
        finally:
            if arrived and ask.sender in self._links:
                with image.lock:
                    image.interested(ask.sender).held.add(ask.index)
            self._uploads.end(ask.hash, ask.sender if arrived else "")

    def _shun(self, link: _Link, reason: str) -> None:
        log.warning("%s is left alone for %g s: %s", link.peer.name, self._settings.shun_s, reason)
        link.shunned_until_s = time.monotonic() + self._settings.shun_s
