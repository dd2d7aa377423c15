"""Reads a backup's disk through an agent, for an owner or from another site. The target's key stays there."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from threading import Lock

import msgspec

from lucos.api.client import Client
from lucos.api.requests import ReadBackup
from lucos.backups.files import Chunks
from lucos.common.errors import Unreachable
from lucos.common.jsonlines import Failure, LineReader, encode_line
from lucos.images.salvage import add_range

BATCH_CHUNKS = 1024
"""The chunks that an export requests at once, so that a sparse disk needs few round trips."""


class _Answer(msgspec.Struct):
    result: bytes = b""
    error: Failure | None = None


class RemoteDisk:
    """`extents` and `read_into` are for `export_disk`. A `salvage` skips what is `unreadable`."""

    def __init__(self, client: Client, request: ReadBackup, *, salvage: bool = False) -> None:
        sizes_bytes, self._connection, pending = client.stream(request, answer_timeout_s=None)
        self.size_bytes, self.chunk_bytes = sizes_bytes
        self.unreadable: list[tuple[int, int]] = []
        self._lines, self._turn = LineReader(self._connection, pending=pending), Lock()
        self._path, self._salvage = client.path, salvage
        self._offset, self._data = 0, b""

    def close(self) -> None:
        self._connection.close()

    def fetch(self, index: int) -> bytes:
        with self._turn:
            (answer,) = self._answers(range(index, index + 1))
        if answer.error:
            raise answer.error.error()
        return answer.result

    def extents(self) -> Iterator[tuple[int, int]]:
        for index, answer in enumerate(self._answers(range(-(-self.size_bytes // self.chunk_bytes)))):
            self._offset = index * self.chunk_bytes
            size_bytes = min(self.chunk_bytes, self.size_bytes - self._offset)
            if answer.error and not self._salvage:
                raise answer.error.error()
            if answer.error:
                add_range(self.unreadable, self._offset, size_bytes)
            elif answer.result:
                self._data = answer.result[:size_bytes]
                yield self._offset, len(self._data)

    def read_into(self, offset: int, buffer: memoryview) -> None:
        at = offset - self._offset
        buffer[:] = self._data[at : at + len(buffer)]

    def _answers(self, indexes: range) -> Iterator[_Answer]:
        try:
            for start in range(0, len(indexes), BATCH_CHUNKS):
                batch = indexes[start : start + BATCH_CHUNKS]
                self._connection.sendall(b"".join(map(encode_line, batch)))
                for _ in batch:
                    yield msgspec.json.decode(self._lines.read(), type=_Answer)
        except (EOFError, OSError):
            raise Unreachable(f"{self._path} has ended the connection", hint="try again") from None


@contextmanager
def remote_chunks(client: Client, request: ReadBackup) -> Iterator[Chunks]:
    with closing(RemoteDisk(client, request)) as disk:
        yield Chunks(disk.size_bytes, disk.chunk_bytes, disk.fetch)
