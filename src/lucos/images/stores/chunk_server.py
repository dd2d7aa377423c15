"""A host offers its file store, and what its mirrors hold, to other hosts: a thread for each connection."""

from __future__ import annotations

import logging
import os
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from threading import Lock, Thread, current_thread

import msgspec

from lucos.common.errors import LucError, Refused
from lucos.images.blobs.integrity import intact
from lucos.images.stores.base import NoObject, StoreAway, StoreFailed, StoreFull
from lucos.images.stores.files import FileStore
from lucos.images.stores.packs import index_key
from lucos.images.stores.remote import VERIFY
from lucos.images.stores.requests import InvalidRequest, check_request
from lucos.images.stores.wire import AWAY, FULL, ROUTE, ROUTED, Answer, Certificates, Connection, Frame, Op
from lucos.model.host_port import at_port

IDLE_S = 300.0
"""Idle timeout of a client's connection. Clients reconnect on demand."""
CONNECTIONS_MAX = 1024
LISTED_BYTES = 256 * 1024

Handler = Callable[[Connection, Frame], None]
"""Reads a frame's payload and sends one answer. `NoObject` and `LucError` become error answers."""

Void = Callable[[bytes], bool]
Forward = Callable[[int, socket.socket], None]

log = logging.getLogger(__name__)


class Clients:
    """Serves the connections that it is given, until it is closed.

    Without `certificates`, clients are not authenticated. With them, `void` says whether a CA-signed
    certificate (DER) is revoked. `forward` passes a connection with a `ROUTE` to another process.
    """

    def __init__(
        self,
        handlers: Mapping[int, Handler],
        certificates: Certificates | None,
        void: Void,
        forward: Forward | None = None,
    ) -> None:
        self._handlers, self._void, self._forward = handlers, void, forward
        self._context = certificates.context(ssl.Purpose.CLIENT_AUTH) if certificates else None
        self._clients: dict[Thread, socket.socket] = {}
        self._closing = False
        self._lock = Lock()

    def let_in(self, sock: socket.socket) -> None:
        thread = Thread(target=self._run, args=(sock,), name="chunks", daemon=True)
        with self._lock, suppress(RuntimeError):  # no thread can start now
            if len(self._clients) < CONNECTIONS_MAX and not self._closing:
                thread.start()
                self._clients[thread] = sock
                return
        sock.close()

    def review(self) -> None:
        """Disconnect clients whose certificates were revoked."""
        with self._lock:
            for client in self._clients.values():
                with suppress(OSError, ValueError):  # it left, or has shown no certificate yet
                    if isinstance(client, ssl.SSLSocket) and self._is_void(client):
                        socket.socket.shutdown(client, socket.SHUT_RDWR)

    def close(self) -> None:
        """Hang up on all clients; returns when no thread is left."""
        with self._lock:
            self._closing, threads = True, [*self._clients]
            for client in self._clients.values():
                with suppress(OSError):
                    # The TLS socket's own method would discard its state.
                    socket.socket.shutdown(client, socket.SHUT_RDWR)
        for thread in threads:
            thread.join()

    def _run(self, sock: socket.socket) -> None:
        address = ""
        try:
            address = sock.getpeername()[0]
            self._serve(Connection(sock, IDLE_S))
        except InvalidRequest as error:
            log.warning("%s sent an invalid request: %s", address, error)
        except OSError as error:
            log.debug("%s: %s", address, error)
        except Exception:
            log.exception("an answer to %s failed", address)
        finally:
            with self._lock:
                self._clients.pop(current_thread()).close()

    def _serve(self, connection: Connection) -> None:
        if self._forward and connection.sock.recv(1, socket.MSG_PEEK) == bytes([ROUTED]):
            self._forward(ROUTE.unpack(connection.read(ROUTE.size))[1], connection.sock)
            return
        if self._context:
            connection = Connection(self._secure(connection.sock, self._context), IDLE_S)
        while frame := connection.receive():
            check_request(frame)
            self._answer(connection, frame)

    def _secure(self, sock: socket.socket, context: ssl.SSLContext) -> ssl.SSLSocket:
        """Wrap a client's socket in TLS, and track the new socket in its place."""
        with self._lock:
            if self._closing:
                raise ConnectionError("the server closes")
            client = context.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
            self._clients[current_thread()] = client
        client.do_handshake()
        if self._is_void(client):
            raise ConnectionError("its host was removed from the cluster")
        return client

    def _is_void(self, client: ssl.SSLSocket) -> bool:
        certificate = client.getpeercert(binary_form=True)
        return certificate is not None and self._void(certificate)

    def _answer(self, connection: Connection, frame: Frame) -> None:
        try:
            handler = self._handlers[frame.code]
        except KeyError:
            raise ConnectionError(f"no operation {frame.code}") from None
        try:
            handler(connection, frame)
        except NoObject as error:
            connection.send(Answer.ABSENT, payload=str(error).encode())
        except (LucError, ValueError, msgspec.MsgspecError, RecursionError) as error:
            hint = error.hint if isinstance(error, LucError) else ""
            cause = FULL if isinstance(error, StoreFull) else AWAY if type(error) is StoreAway else 0
            connection.send(Answer.FAILED, offset=cause, payload=f"{error}\n{hint}".encode())


class ChunkServer(Clients):
    """Accepts its clients at `host:port`. Port 0 picks a free one: see `port`."""

    def __init__(
        self,
        host: str,
        port: int,
        handlers: Mapping[int, Handler],
        certificates: Certificates | None = None,
        void: Void = lambda _: False,
        forward: Forward | None = None,
    ) -> None:
        super().__init__(handlers, certificates, void, forward)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            self._listener = socket.create_server(
                (host, port), family=family, backlog=CONNECTIONS_MAX, dualstack_ipv6=host == "::"
            )
        except OSError as error:
            why = str(error.strerror).partition(" (")[0]  # the rest repeats the address
            raise Refused(f"cannot listen on {at_port(host, port)} for other hosts: {why}") from None
        self.port: int = self._listener.getsockname()[1]
        self._thread = Thread(target=self._accept, name="chunks", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closing = True
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()
        super().close()

    def _accept(self) -> None:
        while not self._closing:
            with suppress(OSError):
                self.let_in(self._listener.accept()[0])


def handler(answer: Callable[[Frame, bytearray], bytes | None]) -> Handler:
    """For an operation with one request and one answer: `answer` gets the payload and returns one."""

    def handle(connection: Connection, frame: Frame) -> None:
        connection.send(Answer.OK, payload=answer(frame, connection.read(frame.payload_bytes)) or b"")

    return handle


def store_handlers(store: FileStore) -> dict[int, Handler]:

    def put(connection: Connection, frame: Frame) -> None:
        def objects() -> Iterator[tuple[str, bytearray]]:
            item: Frame | None = frame
            while item is not None and item.code == Op.PUT:
                yield item.key, connection.read(item.payload_bytes)
                item = connection.receive()
            if item is None:
                raise ConnectionError("the other end left in the middle")

        arriving = objects()
        try:
            store.put(arriving, vouch=False)
        finally:
            for _ in arriving:  # the answer comes after all was sent
                pass
        connection.send(Answer.OK)

    def get(connection: Connection, frame: Frame) -> None:
        if index_key(frame.key):  # a hole may be punched into a pack while it is sent
            connection.send(Answer.OK, payload=store.get(frame.key, frame.offset, frame.size_bytes))
            return
        file = store.open_file(frame.key)
        try:
            left = max(os.fstat(file).st_size - frame.offset, 0)
            connection.send_file(file, frame.offset, min(left, frame.size_bytes))
        finally:
            os.close(file)

    def has(frame: Frame, payload: bytearray) -> bytes:
        keys = payload.decode().split()
        found = [VERIFY, *intact(store, filter(index_key, keys))] if frame.key == VERIFY else store.has(keys)
        return "\n".join(found).encode()

    def list_(connection: Connection, frame: Frame) -> None:
        page = bytearray()
        for key, size_bytes in store.list(frame.key):
            page += f"{key} {size_bytes}\n".encode()
            if len(page) >= LISTED_BYTES:
                connection.send(Answer.OK, payload=page)
                page.clear()
        if page:
            connection.send(Answer.OK, payload=page)
        connection.send(Answer.OK)

    return {
        Op.PUT: put,
        Op.CREATE: handler(lambda frame, data: b"1" if store.create(frame.key, data) else b"0"),
        Op.GET: get,
        Op.HAS: handler(has),
        Op.LIST: list_,
        Op.DELETE: handler(lambda _, keys: store.delete(keys.decode().split())),
        Op.RENAME: handler(lambda frame, to: store.rename(frame.key, to.decode())),
        Op.FREE: handler(lambda *_: str(store.free_bytes()).encode()),
    }


def taking_handlers(store: FileStore, takes: Callable[[], bool]) -> dict[int, Handler]:
    """As `store_handlers`, but writes fail unless the store `takes` them."""

    def refuse(connection: Connection, frame: Frame | None) -> None:
        while frame is not None and frame.code != Op.PUT_END:
            connection.read(frame.payload_bytes)
            frame = connection.receive() if frame.code == Op.PUT else None
        raise StoreFailed(f"store {store.name} takes nothing more, as its host leaves")

    def guarded(handler: Handler) -> Handler:
        return lambda connection, frame: (handler if takes() else refuse)(connection, frame)

    handlers = store_handlers(store)
    return handlers | {op: guarded(handlers[op]) for op in (Op.PUT, Op.CREATE, Op.HAS, Op.RENAME)}
