"""The store of another host, which offers it with a `ChunkServer`."""

from __future__ import annotations

import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

from lucos.common.backoff import Backoff
from lucos.common.retries import Attempts, retry
from lucos.images.stores.base import Data, Entry, StoreAway
from lucos.images.stores.wire import Certificates, Connection, Dialler, Op, Timeouts
from lucos.model.host_port import at_port

TRIES = 3
PAUSE_S = 0.1
CONFIRM_S = 2.0
"""A write has its objects confirmed at this interval, as a broken connection loses the unconfirmed ones."""
VERIFY = "verify"
"""As the key of `Op.HAS`: read the chunks back. The answer repeats it; earlier releases ignore it."""
VERIFY_CHUNKS = 32
"""Chunks verified per request, few enough for a busy hard disk to answer in time."""

_T = TypeVar("_T")


class ChunkVerifier(ABC):
    """A store whose host verifies chunks, so that their data does not cross the network."""

    @abstractmethod
    def intact(self, keys: Sequence[str]) -> set[str] | None:
        """See `blobs.integrity.intact`. None from a `luc image serve` before 0.4.0, outside the cluster."""


class RemoteStore(ChunkVerifier):
    """A `ChunkStore` at `luc://host:port`. Without `certificates`, there is no authentication.

    Idempotent requests are retried after a broken connection.
    """

    waits = True

    def __init__(
        self,
        host: str,
        port: int,
        certificates: Certificates | None = None,
        timeouts: Timeouts = Timeouts(),  # noqa: B008 - immutable
    ) -> None:
        self.name = f"luc://{at_port(host, port)}"
        self._host = host
        self._dialler = Dialler(host, port, certificates, timeouts)

    def put(self, objects: Iterable[tuple[str, Data]]) -> None:
        items = [*objects]

        def put(connection: Connection) -> None:
            sent, until_s = 0, time.monotonic() + CONFIRM_S
            for key, data in items:
                connection.send(Op.PUT, key, payload=data)
                sent += 1
                if time.monotonic() > until_s:
                    break
            connection.send(Op.PUT_END)
            connection.answer()
            del items[:sent]

        while items:
            self._ask(put)

    def create(self, key: str, data: Data) -> bool:
        return self._request(Op.CREATE, key, data, tries=1) == b"1"

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        def get(connection: Connection) -> bytes:
            connection.send(Op.GET, key, offset, 2**64 - 1 if size_bytes is None else size_bytes)
            return bytes(connection.answer())

        return self._ask(get, small=True)

    def read_into(self, key: str, buffer: memoryview) -> int:
        def read(connection: Connection) -> int:
            connection.send(Op.GET, key, 0, len(buffer))
            came = connection.begin_answer()
            if came > len(buffer):
                raise ConnectionError("more came than was asked for")
            connection.read_into(buffer[:came])
            return came

        return self._ask(read)

    def vouches(self, _key: str, _data: Data) -> bool:
        return False

    def has(self, keys: Iterable[str]) -> set[str]:
        return set(self._request(Op.HAS, payload="\n".join(keys).encode(), small=True).decode().split())

    def intact(self, keys: Sequence[str]) -> set[str] | None:
        found: set[str] = set()
        for at in range(0, len(keys), VERIFY_CHUNKS):
            asked = "\n".join(keys[at : at + VERIFY_CHUNKS]).encode()
            answer = self._request(Op.HAS, VERIFY, asked).decode().split()
            if answer[:1] != [VERIFY]:
                return None
            found.update(answer[1:])
        return found

    def list(self, prefix: str = "") -> Iterator[Entry]:
        # No retry: some entries were already yielded.
        try:
            with self._dialler.connection() as connection:
                connection.send(Op.LIST, prefix)
                while page := connection.answer():
                    for line in page.decode().splitlines():
                        key, _, size_bytes = line.rpartition(" ")
                        yield Entry(key, int(size_bytes))
        except OSError as error:
            raise self._failed(error) from error

    def delete(self, keys: Iterable[str]) -> None:
        self._request(Op.DELETE, payload="\n".join(keys).encode())

    def rename(self, key: str, to: str) -> None:
        self._request(Op.RENAME, key, to.encode(), tries=1)

    def free_bytes(self) -> int | None:
        answer = self._request(Op.FREE)
        return int(answer) if answer else None

    def close(self) -> None:
        self._dialler.close()

    def _request(
        self, op: Op, key: str = "", payload: Data = b"", *, tries: int = TRIES, small: bool = False
    ) -> bytearray:
        def exchange(connection: Connection) -> bytearray:
            connection.send(op, key, payload=payload)
            return connection.answer()

        return self._ask(exchange, tries, small=small)

    def _ask(self, question: Callable[[Connection], _T], tries: int = TRIES, *, small: bool = False) -> _T:
        def ask() -> _T:
            with self._dialler.connection(small=small) as connection:
                return question(connection)

        try:  # timeouts are not retried
            return retry(ask, ConnectionError, Attempts(Backoff(PAUSE_S), tries=tries))
        except OSError as error:
            raise self._failed(error) from error

    def _failed(self, error: OSError) -> StoreAway:
        # TLS reports a connection that the kernel has timed out as an EOF.
        why = "the connection was lost" if isinstance(error, ssl.SSLEOFError) else error.strerror or error
        return StoreAway(
            f"store {self.name}: {why}",
            hint=f"is {self._host} up, and luc-disks there? luc doctor says more",
        )
