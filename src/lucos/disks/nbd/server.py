"""Serves disks by NBD: several exports at one address, a thread for each client."""

from __future__ import annotations

import errno
import logging
import select
import socket
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from pathlib import Path
from threading import Condition, Event, Lock, Thread
from time import monotonic
from urllib.parse import quote

from lucos.common.errors import AlreadyExists, InputError, OperationFailed, Refused, UnknownObject
from lucos.disks.nbd.core.library import Unavailable, unavailable
from lucos.disks.nbd.faults import ExportHealth
from lucos.disks.nbd.handshake import Handshake, Negotiation, Route
from lucos.disks.nbd.io_shares import Shares
from lucos.disks.nbd.transmission import Export, Malformed, Transmission
from lucos.disks.service.qemu_user import QemuUser, reserve

__all__ = ["Export", "NbdServer"]

MAX_CLIENTS = 1024
CUT_S = 5.0
"""Timeout for a disk call to finish after its client was disconnected."""
HANDSHAKE_S = 10.0
"""Idle timeout during the handshake."""
SOCKET_BUFFER_BYTES = 4 << 20
"""Requested socket buffer size; the system may allow less."""

log = logging.getLogger(__name__)


class NbdServer:
    """An NBD server at `unix:PATH` or `tcp:HOST:PORT`, running until `close`. Port 0 picks a free port.

    `uri` is the clients' URI without an export name. `user` restricts access to a unix socket. `lend` may
    supply an export for an unknown name, for the duration of a connection. The server takes over the path and
    the pending clients of the listener `queued`. While `opening`, clients wait for missing exports, because
    QEMU would sleep for seconds before a retry. Raises `InputError` for an invalid address and `Refused` for
    an unavailable one. Without an address, it serves only the clients of `let_in`.

    While `holds()`, a request that fails for a remote cause waits. If the export is removed meanwhile, its
    client is disconnected without an answer.
    """

    def __init__(
        self,
        exports: Iterable[Export],
        address: str | None,
        user: QemuUser | None = None,
        lend: Callable[[str], AbstractContextManager[Export | None]] = lambda _: nullcontext(),
        queued: socket.socket | None = None,
        *,
        opening: bool = False,
        holds: Callable[[], bool] = lambda: False,
    ) -> None:
        if address and (missing := unavailable()):
            log.info("disks are served without the compiled core: %s", missing.reason)
        self._lend, self._holds = lend, holds
        self.shares = Shares()
        self._exports = {export.name: export for export in exports}
        self._clients: set[_Client] = set()
        self._lock = Lock()
        self._added = Condition(self._lock)
        self._opening = opening
        self._closing = Event()
        self._path: Path | None = None
        self._route: Route | None = None
        self._thread = Thread(target=self._accept, name="nbd", daemon=True)
        if address is not None:
            self._listen(address, user, queued)

    def _listen(self, address: str, user: QemuUser | None, queued: socket.socket | None) -> None:
        kind, _, place = address.partition(":")
        host, _, port = place.rpartition(":")
        try:
            if kind == "unix" and place:
                self._path = Path(place).absolute()
                if queued:
                    self._path.unlink()
                self._listener = _listen_unix(self._path, user)
                self.uri = f"nbd+unix:///?socket={quote(str(self._path))}"
            elif kind == "tcp" and host and port.isdecimal():
                family = socket.AF_INET6 if ":" in host else socket.AF_INET
                self._listener = socket.create_server(
                    (host.strip("[]"), int(port)), family=family, backlog=128
                )
                self.uri = f"nbd://{host}:{self._listener.getsockname()[1]}/"
            else:
                raise InputError(f"cannot serve at '{address}'", hint="write unix:PATH or tcp:HOST:PORT")
        except (OSError, OverflowError) as error:
            raise Refused(f"cannot serve at {address}: {getattr(error, 'strerror', None) or error}") from None
        self._thread.start()
        if queued:
            with queued, suppress(BlockingIOError):
                queued.setblocking(False)
                while True:
                    self.let_in(queued.accept()[0])

    def opened(self, route: Route | None = None) -> None:
        """End the `opening` phase: all previous exports have been added again, or `route` knows them."""
        with self._lock:
            self._opening, self._route = False, route
            self._added.notify_all()

    def add(self, export: Export) -> None:
        """Offer one more disk. Raises `AlreadyExists`."""
        with self._lock:
            if export.name in self._exports:
                raise AlreadyExists(f"there is an export '{export.name}' already")
            self._exports = {**self._exports, export.name: export}
            self._added.notify_all()

    def remove(self, name: str, timeout_s: float = 10.0) -> None:
        """Remove an export. Pending requests are answered, then its clients are disconnected.

        The disk is unused on return. Raises `UnknownObject`, or `OperationFailed` if a disk call hangs.
        """
        with self._lock:
            if name not in self._exports:
                raise UnknownObject(f"no export '{name}'")
            self._exports = {other: export for other, export in self._exports.items() if other != name}
            clients = [client for client in self._clients if client.uses(name)]
        self._end(clients, timeout_s)

    def has_clients(self, name: str) -> bool:
        with self._lock:
            return any(client.uses(name) for client in self._clients)

    def wait_left(self, name: str, timeout_s: float) -> None:
        """Wait up to `timeout_s` for an export's current clients to disconnect."""
        until_s = monotonic() + timeout_s
        with self._lock:
            clients = [client for client in self._clients if client.uses(name)]
        for client in clients:
            client.thread.join(max(0.0, until_s - monotonic()))

    def missing_core(self) -> Unavailable | None:
        return unavailable()

    def health(self) -> dict[str, ExportHealth]:
        """The last error of each export, and how long its clients have been waiting."""
        with self._lock:
            exports, transmissions = self._exports, [client.transmission for client in self._clients]
        waiting_s: dict[str, float] = {}
        for each in filter(None, transmissions):
            waiting_s[each.export.name] = max(each.waiting_s(), waiting_s.get(each.export.name, 0.0))
        return {
            name: ExportHealth(export.fault.read(), waiting_s.get(name, 0.0))
            for name, export in exports.items()
        }

    def close(self, timeout_s: float = 10.0) -> None:
        """As `remove` for all exports; no thread and no socket is left."""
        self._closing.set()
        self.opened()
        if self._thread.ident:
            self._listener.shutdown(socket.SHUT_RDWR)
            self._thread.join()
            self._listener.close()
        if self._path is not None:
            self._path.unlink(missing_ok=True)
        with self._lock:
            clients = list(self._clients)
        self._end(clients, timeout_s)

    def _accept(self) -> None:
        while not self._closing.is_set():
            try:
                sock, _ = self._listener.accept()
                self.let_in(sock)
            except (OSError, RuntimeError) as error:
                if not self._closing.is_set():
                    log.error("an NBD client cannot be accepted: %s", error)
                    self._closing.wait(1.0)  # out of files, threads or memory, most likely

    def let_in(self, sock: socket.socket, begun: Negotiation | None = None) -> None:
        with self._lock:
            self._clients = {client for client in self._clients if client.thread.is_alive()}
            if self._closing.is_set() or len(self._clients) >= MAX_CLIENTS:
                sock.close()
                return
            client = _Client(sock)
            client.thread = Thread(target=self._serve, args=(client, begun), name="nbd-client", daemon=True)
            client.thread.start()
            self._clients.add(client)

    def _serve(self, client: _Client, begun: Negotiation | None) -> None:
        """One client, from its handshake to its end."""
        sock, loans = client.sock, ExitStack()

        def route(name: str, sock: socket.socket, negotiation: Negotiation) -> bool:
            with self._lock:
                self._added.wait_for(lambda: name in self._exports or not self._opening)
                other = self._route
            return other is not None and other(name, sock, negotiation)

        def borrow(name: str) -> Export | None:
            with self._lock:
                if name in self._exports:
                    return self._exports[name]
            client.borrowed = loans.enter_context(self._lend(name))
            return client.borrowed

        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER_BYTES)
            if sock.family != socket.AF_UNIX:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            sock.settimeout(HANDSHAKE_S)
            transmission = Handshake(sock, self._exports, borrow).run(route, begun)
            sock.settimeout(None)
            if transmission is not None and self._admit(client, transmission):
                transmission.run(self.shares, self._holds)
        except (Malformed, OSError) as error:
            log.info("an NBD client was dropped: %s", error)
        finally:
            with self._lock:
                client.transmission = None
            sock.close()
            loans.close()

    def _admit(self, client: _Client, transmission: Transmission) -> bool:
        """Whether the export that a client has chosen is still there.

        Waits for the export's broken connections, whose pending writes would overwrite newer ones.
        """
        export = transmission.export
        with self._lock:
            writers = () if export.read_only else self._clients
            broken = [other for other in writers if other.uses(export.name) and other.is_broken()]
            client.transmission = transmission
        for other in broken:
            log.info("a client of %s waits for the requests of a broken connection", export.name)
            other.thread.join()
        with self._lock:
            return self._exports.get(export.name, client.borrowed) is export and not self._closing.is_set()

    def _end(self, clients: list[_Client], timeout_s: float) -> None:
        until_s = monotonic() + timeout_s
        for client in clients:
            if transmission := client.transmission:
                transmission.leave()
            else:
                client.cut()
        for client in clients:
            client.thread.join(max(0.0, until_s - monotonic()))
            client.cut()  # if it does not take its answers
        for client in clients:
            client.thread.join(CUT_S)
        if any(client.thread.is_alive() for client in clients):
            raise OperationFailed("a disk is still busy with a request of an NBD client")


class _Client:
    """A connection; `transmission` is there once it has chosen an export."""

    thread: Thread

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.borrowed: Export | None = None
        self.transmission: Transmission | None = None

    def uses(self, name: str) -> bool:
        transmission = self.transmission
        return transmission is not None and transmission.export.name == name

    def is_broken(self) -> bool:
        poll = select.poll()
        poll.register(self.sock, select.POLLRDHUP)
        return bool(poll.poll(0))

    def cut(self) -> None:
        with suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)


def _listen_unix(path: Path, user: QemuUser | None) -> socket.socket:
    """Listen at `path`, replacing a stale socket but not a live server's."""
    listener = socket.socket(socket.AF_UNIX)
    try:
        if path.is_socket():
            with socket.socket(socket.AF_UNIX) as probe:
                if probe.connect_ex(str(path)) == errno.ECONNREFUSED:
                    path.unlink()
        listener.bind(str(path))
        if user is not None:
            reserve(path, user)
        listener.listen(128)
    except BaseException:
        listener.close()
        raise
    return listener
