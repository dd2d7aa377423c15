"""Local hosts that share one image, each with a copy that fetches chunks through its `Peers`."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import ExitStack
from pathlib import Path
from threading import Lock

from lucos.images.blobs import Blobs, Snapshot
from lucos.images.peers import Peer, Peers, PeerSettings
from lucos.images.stores.chunk_server import ChunkServer, Handler
from lucos.images.stores.wire import Certificates
from support.images.memory_store import MemoryStore

# A host that gives up on a slow peer reads from the store, which is right, and spoils a count of reads.
PATIENT = PeerSettings(deadline_s=120.0, news_s=120.0, connect_s=120.0)


class CountingStore(MemoryStore):
    """Knows how often each chunk was read."""

    def __init__(self) -> None:
        super().__init__("origin")
        self.reads: Counter[str] = Counter()
        self.late_s = 0.0

    def read_into(self, key: str, buffer: memoryview) -> int:
        self.reads[key] += 1
        time.sleep(self.late_s)
        return super().read_into(key, buffer)


class Copy:
    """What a mirror is to its peers: a local file, and each chunk fetched once however many wait."""

    def __init__(self, path: Path, snapshot: Snapshot, peers: Peers) -> None:
        self.fd = os.open(path, os.O_RDWR | os.O_CREAT)
        self.peers = peers
        self._snapshot = snapshot
        self._fetches: dict[int, Future[None]] = {}
        self._lock = Lock()

    def fetch(self, chunk: int) -> None:
        with self._lock:
            mine = chunk not in self._fetches
            fetch = self._fetches.setdefault(chunk, Future())
        if mine:
            size_bytes = self._snapshot.chunk_bytes
            buffer = memoryview(bytearray(size_bytes))
            came = self.peers.read_chunk(self, self._snapshot, chunk, buffer)
            os.pwrite(self.fd, buffer[:came], chunk * size_bytes)
            fetch.set_result(None)
        fetch.result()

    def read_local(self, buffer: memoryview, offset: int) -> int:
        return os.preadv(self.fd, [buffer], offset)

    def read(self, chunk: int) -> bytes:
        self.fetch(chunk)
        size_bytes = self._snapshot.chunk_bytes
        return os.pread(self.fd, size_bytes, chunk * size_bytes)


class Site:
    """`copies[i]` is on host `hosti`; `odd` has hosts beside them that answer by handlers of their own."""

    def __init__(self, folder: Path, data: bytes, chunk_bytes: int) -> None:
        self.store = CountingStore()
        self.data = data
        self.chunk_bytes = chunk_bytes
        self._folder = folder
        self._closing = ExitStack()
        self.blobs = Blobs([self.store])
        self._closing.callback(self.blobs.close)
        blob = self.blobs.create(chunk_bytes=chunk_bytes)
        self.snapshot = self.blobs.open(blob, self.blobs.write(blob, 0, data))
        self.copies: list[Copy] = []
        self.ports: dict[str, int] = {}

    def start(
        self,
        hosts: int,
        odd: Mapping[str, Mapping[int, Handler]] | None = None,
        settings: PeerSettings = PATIENT,
        certificates: Certificates | None = None,
    ) -> None:
        """The distance of two hosts is that of their numbers, odd ones are nearest to all."""
        everybody = [Peers(f"host{number}", certificates, settings) for number in range(hosts)]
        self.ports = {peers.name: self._serve(peers.handlers, certificates) for peers in everybody}
        odd_ports = {name: self._serve(handlers) for name, handlers in (odd or {}).items()}
        for here, peers in enumerate(everybody):
            known = [Peer(name, "127.0.0.1", port) for name, port in odd_ports.items()]
            known += [
                Peer(name, "127.0.0.1", port, 1.0 + abs(here - there))
                for there, (name, port) in enumerate(self.ports.items())
                if there != here
            ]
            peers.know(known)
            self._closing.callback(peers.close)
            self.copies.append(Copy(self._folder / peers.name, self.snapshot, peers))
            self._closing.callback(os.close, self.copies[-1].fd)

    def chunk(self, index: int) -> bytes:
        return self.data[index * self.chunk_bytes : (index + 1) * self.chunk_bytes]

    def reads(self, index: int) -> int:
        """How often the store was asked for a chunk."""
        (ref,) = self.snapshot.refs(index, 1)
        assert ref is not None
        return self.store.reads[ref.key]

    def _serve(self, handlers: Mapping[int, Handler], certificates: Certificates | None = None) -> int:
        server = ChunkServer("127.0.0.1", 0, handlers, certificates)
        self._closing.callback(server.close)
        return server.port

    def close(self) -> None:
        self._closing.close()
