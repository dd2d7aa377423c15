"""Input, output and results of batch jobs. The image store keeps them, with the replicas that images have."""

from __future__ import annotations

import hashlib
import re
import time
from collections.abc import Callable, Container, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from threading import RLock
from typing import IO

from lucos.common.errors import InputError, Refused, UnknownObject
from lucos.compat.gc_hold import check_hold
from lucos.images.blobs import CHUNK_BYTES
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.storage.library import Library

# An input is stored before its job is in the queue.
YOUNG_S = 3600.0
COLLECT_BYTES = 64 * 2**20
REUSE_S = 30.0


def luc_mark(authorities: bytes) -> str:
    """A cluster's id, derived from its ca.pem. After a CA rotation, a comment in that file preserves it."""
    noted = re.search(rb"^# luc ([0-9a-f]{8}),", authorities, re.MULTILINE)
    return noted[1].decode() if noted else hashlib.sha256(authorities).hexdigest()[:8]


class JobFiles:
    """The files of batch jobs, named `KEY` or `KEY.MORE`. Calls block.

    Clusters may share a store, as labs do. The CA certificate `authority` keeps their files apart.
    """

    def __init__(self, images: Callable[[], Library], authority: Path) -> None:
        self._images = images
        self._prefix = f"job+{luc_mark(authority.read_bytes())}+"
        self._deleted_bytes = 0
        self._lock = RLock()
        self._open: Library | None = None
        self._opened_s = 0.0

    def close(self) -> None:
        with self._lock:
            if self._open:
                self._open.close()
            self._open = None

    @contextmanager
    def _reused(self) -> Iterator[Library]:
        """A cached connection for piecewise access: opening the store takes seconds while a host is down."""
        with self._lock:
            if self._open is None or time.monotonic() > self._opened_s + REUSE_S:
                self.close()
                self._open, self._opened_s = self._images(), time.monotonic()
            yield self._open

    def put(self, name: str, file: IO[bytes]) -> None:
        size_bytes = file.seek(0, 2)
        file.seek(0)
        chunks = enumerate(iter(lambda: file.read(CHUNK_BYTES), b""))
        with closing(self._images()) as images, images.blobs.protecting():
            blob = images.blobs.create(size_bytes, chunks=chunks)
            images.catalogue.add(self._prefix + name, blob, about={"of": "job"})

    def append(self, name: str, data: bytes, bytes_max: int) -> None:
        with self._reused() as images:
            version = images.catalogue.resolve(self._prefix + name).version
            if version.size_bytes + len(data) > bytes_max:
                raise InputError(f"too large: the input of a job has at most {bytes_max >> 20} MiB")
            images.blobs.append(version.blob, data)

    def read(self, name: str, offset: int, size_bytes: int) -> bytes:
        """Read a range of a file; shorter at the end of the file."""
        with self._reused() as images:
            if not images.catalogue.has(self._prefix + name):
                raise UnknownObject(f"the job's file {name} was deleted from the image store")
            return images.open(self._prefix + name).read(offset, size_bytes)

    def keep_only(self, keys: Container[str], young_s: float = YOUNG_S) -> None:
        with closing(self._images()) as images:
            for entry in images.blobs.records.list("names/"):
                name = entry.key.removeprefix("names/")
                if name.startswith(self._prefix) and name[len(self._prefix) :].partition(".")[0] not in keys:
                    image, version = images.catalogue.resolve(name)
                    if image.created_s + young_s <= time.time():
                        images.catalogue.remove(name)
                        self._deleted_bytes += version.size_bytes
            if self._deleted_bytes >= COLLECT_BYTES:
                with suppress(Refused):  # another host collects, or is too old
                    check_hold(images.state_dir)
                    collect(images.blobs)
                    self._deleted_bytes = 0
