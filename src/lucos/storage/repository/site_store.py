"""The objects of a repository that another site serves. This host's agent carries the connections.

1. The client sends the target's address, and gets a `Reply`.
2. It sends a `Call` and its data, and gets a `Reply` and its data. Each of these is one frame.
3. Before data above `SMALL_BYTES`, it waits for a further `Reply`, so that queued uploads take no memory.
4. The server may hang up between two calls. Every call is idempotent, so the client repeats it.

There is no timeout here: the site link detects silence, and the agent then hangs up.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from threading import Semaphore
from typing import Annotated, Literal

import msgspec

from lucos.common.errors import Busy, LucError, Unreachable
from lucos.common.frames import PIPE_FRAMES, FrameTooLong
from lucos.common.plain import plain
from lucos.images.stores.base import Data, Entry, NoObject, StoreAway, StoreFailed, StoreUnusable
from lucos.model.ready import ready

SOCKET = "socket"
"""The key in a target's credentials that has the path of the agent's socket."""
SMALL_BYTES, OBJECT_BYTES_MAX = 1 << 20, 40 << 20
CONNECTIONS_MAX = 8
NAMES_MAX = 500
FRAMES = PIPE_FRAMES._replace(body_bytes_max=1 << 30)

_Size = Annotated[int, msgspec.Meta(ge=0, le=1 << 40)]


@ready
class Call(msgspec.Struct, frozen=True, omit_defaults=True):
    """Only `delete` takes several names. `offset` and `size_bytes` are those of `get`."""

    verb: Literal["get", "has", "list", "create", "replace", "delete"]
    names: Annotated[list[str], msgspec.Meta(min_length=1, max_length=NAMES_MAX)]
    offset: _Size = 0
    size_bytes: _Size | None = None
    data_bytes: Annotated[int, msgspec.Meta(ge=0, le=OBJECT_BYTES_MAX)] = 0


@ready
class Reply(msgspec.Struct, frozen=True, omit_defaults=True):
    """`no`: the object is missing, or `create` has found one with other data."""

    status: Literal["yes", "no", "away", "unusable", "failed"] = "yes"
    message: str = ""
    hint: str = ""

    @classmethod
    def of(cls, error: LucError) -> Reply:
        if isinstance(error, Unreachable | Busy) or (isinstance(error, StoreAway) and error.transient):
            return cls("away", error.message, error.hint)
        has_answered = isinstance(error, StoreFailed) and not isinstance(error, StoreAway)
        return cls("failed" if has_answered else "unusable", error.message, error.hint)


_ERRORS = {"away": StoreAway, "unusable": StoreUnusable, "failed": StoreFailed}
_LISTING = msgspec.json.Decoder(dict[str, int])


def framed(message: Call | Reply) -> bytes:
    return FRAMES.encode(msgspec.json.encode(message))


class SiteStore:
    """The part of a `ChunkStore` that a repository uses."""

    def __init__(self, address: str, socket_path: str) -> None:
        self.name, self._socket_path = address, socket_path
        self._idle: deque[socket.socket] = deque()
        self._turns = Semaphore(CONNECTIONS_MAX)

    def get(self, key: str, offset: int = 0, size_bytes: int | None = None) -> bytes:
        if (data := self._call(Call("get", [key], offset, size_bytes))) is None:
            raise NoObject(key)
        return data

    def has(self, keys: Iterable[str]) -> set[str]:
        return {key for key in keys if self._call(Call("has", [key])) is not None}

    def list(self, prefix: str) -> Iterator[Entry]:
        sizes = _LISTING.decode(self._call(Call("list", [prefix])) or b"")
        return (Entry(prefix + name, size_bytes) for name, size_bytes in sizes.items())

    def create(self, key: str, data: Data) -> bool:
        return self._call(Call("create", [key], data_bytes=len(data)), data) is not None

    def put(self, objects: Iterable[tuple[str, Data]]) -> None:
        for key, data in objects:
            self._call(Call("replace", [key], data_bytes=len(data)), data)

    def delete(self, keys: Iterable[str]) -> None:
        names = [*keys]
        for first in range(0, len(names), NAMES_MAX):
            self._call(Call("delete", names[first : first + NAMES_MAX]))

    def free_bytes(self) -> int | None:
        return None

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()

    def _call(self, call: Call, data: Data = b"") -> bytes | None:
        with self._turns:
            try:
                while self._idle:
                    with suppress(IndexError, ConnectionError):
                        return self._exchange(self._idle.pop(), call, data)
                return self._exchange(self._connect(), call, data)
            except (OSError, FrameTooLong, msgspec.DecodeError):
                hint = "it needs this host's agent and the site link; luc site ls shows the link"
                raise StoreAway(f"the target {self.name} does not answer", hint=hint) from None

    def _connect(self) -> socket.socket:
        with ExitStack() as on_error:
            connection = on_error.enter_context(socket.socket(socket.AF_UNIX))
            connection.connect(self._socket_path)
            connection.sendall(FRAMES.encode(self.name.encode()))
            self._is_yes(connection)
            on_error.pop_all()
        return connection

    def _exchange(self, connection: socket.socket, call: Call, data: Data) -> bytes | None:
        with ExitStack() as on_error:
            on_error.enter_context(connection)
            connection.sendall(framed(call))
            if len(data) > SMALL_BYTES:
                self._is_yes(connection)
            connection.sendall(FRAMES.encode(data))
            is_yes, (answer, _) = self._is_yes(connection), FRAMES.read(connection.recv_into)
            on_error.pop_all()
        self._idle.append(connection)
        return bytes(answer) if is_yes else None

    def _is_yes(self, connection: socket.socket) -> bool:
        reply = msgspec.json.decode(FRAMES.read(connection.recv_into)[0], type=Reply)
        if error := _ERRORS.get(reply.status):
            raise error(plain(f"{self.name}: {reply.message}"), hint=plain(reply.hint))
        return reply.status == "yes"
