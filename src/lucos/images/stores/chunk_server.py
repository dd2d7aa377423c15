"""A host offers its file store, and what its mirrors hold, to other hosts: a thread for each connection."""

from __future__ import annotations

import logging
import os
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Lock, Thread

import msgspec

from lucos.common.errors import LucError, Refused
from lucos.images.blobs.integrity import intact
from lucos.images.stores.base import NoObject, StoreAway, StoreFailed, StoreFull
from lucos.images.stores.files import FileStore
from lucos.images.stores.packs import index_key
from lucos.images.stores.remote import VERIFY
from lucos.images.stores.requests import InvalidRequest, check_request
from lucos.images.stores.wire import AWAY, FULL, Answer, Certificates, Connection, Frame, Op
from lucos.model.host_port import at_port

IDLE_S = 300.0
"""Idle timeout of a client's connection. Clients reconnect on demand."""
CONNECTIONS_MAX = 1024
LISTED_BYTES = 256 * 1024

Handler = Callable[[Connection, Frame], None]
"""Reads a frame's payload and sends one answer. `NoObject` and `LucError` become error answers."""

Void = Callable[[bytes], bool]

log = logging.getLogger(__name__)


class ChunkServer:
    """Serves frames at `host:port` until it is closed. Port 0 picks a free one: see `port`.

    Without `certificates`, clients are not authenticated. With them, `void` says whether a CA-signed
    certificate (DER) is revoked.
    """

    def __init__(
        self,
        host: str,
        port: int,
        handlers: Mapping[int, Handler],
        certificates: Certificates | None = None,
        void: Void = lambda _: False,
    ) -> None:
        try:
            self._server = _Server((host, port), handlers, certificates, void)
        except OSError as error:
            where = at_port(host, port)
            raise Refused(f"cannot listen on {where} for other hosts: {error.strerror}") from None
        self.port: int = self._server.server_address[1]
        self._closing = False
        self._thread = Thread(target=self._accept, name="chunks", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Hang up on all clients; returns when no thread is left."""
        self._closing = True
        self._server.socket.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._server.hang_up()
        self._server.server_close()

    def review(self) -> None:
        """Disconnect clients whose certificates were revoked."""
        self._server.hang_up_on_void()

    def _accept(self) -> None:
        while not self._closing:
            self._server.handle_request()


class _Server(ThreadingTCPServer):
    allow_reuse_address = True
    request_queue_size = 128

    def __init__(
        self,
        address: tuple[str, int],
        handlers: Mapping[int, Handler],
        certificates: Certificates | None,
        void: Void,
    ) -> None:
        self.handlers = handlers
        self._void = void
        self.context = certificates.context(ssl.Purpose.CLIENT_AUTH) if certificates else None
        self._clients: dict[socket.socket, socket.socket] = {}
        self._hung_up = False
        self._lock = Lock()
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        super().__init__(address, _Session)

    def verify_request(self, request: object, _client: object) -> bool:
        """Enforce the connection limit, before a thread is started."""
        assert isinstance(request, socket.socket)
        with self._lock:
            if len(self._clients) >= CONNECTIONS_MAX:
                return False
            self._clients[request] = request
            return True

    def shutdown_request(self, request: object) -> None:
        assert isinstance(request, socket.socket)
        with self._lock:
            self._clients.pop(request, None)
        super().shutdown_request(request)

    def handle_error(self, _request: object, client: object) -> None:
        log.exception("an answer to %s failed", client)

    def secure(self, request: socket.socket, context: ssl.SSLContext) -> ssl.SSLSocket:
        """Wrap a client's socket in TLS, and track the new socket in its place."""
        request.settimeout(IDLE_S)
        with self._lock:
            if self._hung_up:
                raise ConnectionError("the server closes")
            client = context.wrap_socket(request, server_side=True, do_handshake_on_connect=False)
            self._clients[request] = client
        try:
            client.do_handshake()
            if self._is_void(client):
                raise ConnectionError("its host was removed from the cluster")
        except BaseException:
            client.close()
            raise
        return client

    def _is_void(self, client: ssl.SSLSocket) -> bool:
        certificate = client.getpeercert(binary_form=True)
        return certificate is not None and self._void(certificate)

    def hang_up_on_void(self) -> None:
        with self._lock:
            for client in self._clients.values():
                with suppress(OSError, ValueError):  # it left, or has shown no certificate yet
                    if isinstance(client, ssl.SSLSocket) and self._is_void(client):
                        socket.socket.shutdown(client, socket.SHUT_RDWR)

    def hang_up(self) -> None:
        with self._lock:
            self._hung_up = True
            for client in self._clients.values():
                with suppress(OSError):
                    # The TLS socket's own method would discard its state.
                    socket.socket.shutdown(client, socket.SHUT_RDWR)


class _Session(BaseRequestHandler):
    server: _Server

    def handle(self) -> None:
        sock = self.request
        try:
            if self.server.context is not None:
                sock = self.server.secure(sock, self.server.context)
            connection = Connection(sock, IDLE_S)
            while frame := connection.receive():
                check_request(frame)
                self._answer(connection, frame)
        except InvalidRequest as error:
            log.warning("%s sent an invalid request: %s", self.client_address[0], error)
        except OSError as error:
            log.debug("%s: %s", self.client_address, error)
        finally:
            sock.close()

    def _answer(self, connection: Connection, frame: Frame) -> None:
        try:
            handler = self.server.handlers[frame.code]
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
