"""Reads a backup's disk through an agent, for a user who does not get the target's key."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from threading import Lock

import msgspec

from lucos.api.client import Client
from lucos.api.requests import ReadBackup
from lucos.backups.files import Chunks
from lucos.common.errors import Unreachable
from lucos.common.jsonlines import Failure, LineReader, encode_line


class _Answer(msgspec.Struct):
    result: bytes = b""
    error: Failure | None = None


@contextmanager
def remote_chunks(client: Client, request: ReadBackup) -> Iterator[Chunks]:
    sizes_bytes, connection, pending = client.stream(request, answer_timeout_s=None)
    lines, turn = LineReader(connection, pending=pending), Lock()

    def fetch(index: int) -> bytes:
        try:
            with turn:
                connection.sendall(encode_line(index))
                answer = msgspec.json.decode(lines.read(), type=_Answer)
        except (EOFError, OSError):
            raise Unreachable(f"{client.path} has ended the connection", hint="try again") from None
        if answer.error:
            raise answer.error.error()
        return answer.result

    with connection:
        yield Chunks(*sizes_bytes, fetch)
