"""Method calls between the disk service and one worker, in both directions.

The two share only an unnamed socket pair, which needs no writable drive and which nobody else can reach. They
run the same code as the same user, so calls are pickled and have no versions. The pair carries descriptors:
one connection for each concurrent call, and the sockets of NBD clients and of replica sessions.
"""

from __future__ import annotations

import logging
import pickle
import socket
import struct
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from operator import attrgetter
from threading import Thread
from typing import Any, TypeVar, cast

from lucos.common.errors import LucError
from lucos.common.frames import Framing
from lucos.common.housekeeping import IdlePool
from lucos.images.stores.base import NoObject

IDLE_CONNECTIONS = 4
_FRAMES = Framing(struct.Struct("Q"))
_MESSAGE_BYTES = 128 << 10

T = TypeVar("T")

log = logging.getLogger(__name__)


class LinkLost(ConnectionError):
    """The other process has ended, or has not answered in time. The call may still take effect."""


class Link:
    """One end of a SOCK_SEQPACKET pair. Thread-safe."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._idle = IdlePool[socket.socket](IDLE_CONNECTIONS, socket.socket.close)
        self._threads: list[Thread] = []

    def proxy(self, _kind: type[T], timeout_s: float | None = None) -> T:
        """The other end's object. Only methods can be used, also those of its attributes."""
        return cast(T, _Proxy(self, "", timeout_s))

    def call(self, method: str, args: object, kwargs: object, timeout_s: float | None) -> Any:
        request, connection = pickle.dumps((method, args, kwargs)), None
        try:
            connection = self._connection()
            connection.settimeout(timeout_s)
            connection.sendall(_FRAMES.encode(request))
            result, error = _receive(connection)
        except OSError as lost:
            if connection:
                connection.close()
            raise LinkLost(f"{method}: {lost}") from None
        self._idle.put(connection)
        if error:
            raise error
        return result

    def pass_socket(self, sock: socket.socket, note: object) -> None:
        """Give the other end a copy of `sock`, without waiting. Raises `OSError`."""
        rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", sock.fileno())
        self._sock.sendmsg([pickle.dumps(note)], [rights], socket.MSG_DONTWAIT)

    def serve(self, target: object, take: Callable[[socket.socket, Any], None] | None = None) -> None:
        """Answer calls of `target`, and `take` passed sockets, until the other process has ended."""
        with suppress(ConnectionError):
            while (received := socket.recv_fds(self._sock, _MESSAGE_BYTES, 1))[0]:
                for sock in (socket.socket(fileno=fd) for fd in received[1]):
                    try:
                        if (note := pickle.loads(received[0])) and take:
                            take(sock, note)
                            continue
                        thread = Thread(target=_answer, args=(sock, target), name="calls", daemon=True)
                        thread.start()
                        self._threads = [*filter(Thread.is_alive, self._threads), thread]
                    except (RuntimeError, LucError) as error:
                        log.error("a call cannot be answered: %s", error)
                        sock.close()

    def close(self) -> None:
        """After `serve`: wait for the calls that the other process has left behind."""
        for thread in self._threads:
            thread.join()
        self._sock.close()
        self._idle.clear()

    def _connection(self) -> socket.socket:
        if connection := self._idle.take():
            return connection
        ours, theirs = socket.socketpair()
        with ours, theirs:
            self.pass_socket(theirs, None)
            return socket.socket(fileno=ours.detach())


class _Proxy:
    def __init__(self, link: Link, path: str, timeout_s: float | None) -> None:
        self._link, self._path, self._timeout_s = link, path, timeout_s

    def __getattr__(self, name: str) -> _Proxy:
        return _Proxy(self._link, f"{self._path}.{name}", self._timeout_s)

    def __call__(self, *args: object, **kwargs: object) -> Any:
        return self._link.call(self._path[1:], args, kwargs, self._timeout_s)

    def __bool__(self) -> bool:
        raise TypeError(f"{self._path[1:]} is in another process: only methods can be used")


class _PortableError:
    """Unpickles as the error, whatever the parameters of its class are."""

    def __init__(self, error: LucError) -> None:
        self._error = error

    def __reduce__(self) -> tuple[object, ...]:
        return _bare_error, (type(self._error), self._error.args), vars(self._error)


def _bare_error(kind: type[LucError], args: tuple[object, ...]) -> LucError:
    return kind.__new__(kind, *args)


def _answer(connection: socket.socket, target: object) -> None:
    with connection, suppress(ConnectionError):
        while True:
            connection.sendall(_FRAMES.encode(_perform(target, *_receive(connection))))


def _perform(target: object, method: str, args: tuple[object, ...], kwargs: dict[str, object]) -> bytes:
    try:
        return pickle.dumps((attrgetter(method)(target)(*args, **kwargs), None))
    except LucError as error:
        return pickle.dumps((None, _PortableError(error)))
    except Exception as error:
        if not isinstance(error, NoObject | OSError):
            error.add_note("".join(traceback.format_tb(error.__traceback__)))
        return pickle.dumps((None, error))


def _receive(connection: socket.socket) -> Any:
    body, _ = _FRAMES.read(partial(connection.recv_into, flags=socket.MSG_WAITALL))
    return pickle.loads(body)
