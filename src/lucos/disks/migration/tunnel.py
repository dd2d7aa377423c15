"""Live migrations between hosts, inside the TLS of their disk services.

The host that a VM leaves has two sockets for it: through one its libvirtd speaks with that of the other host,
through the other the guest's memory goes to the QEMU that waits for it there. Neither listens on the network.
"""

from __future__ import annotations

import logging
import os
import secrets
import socket
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext, suppress
from pathlib import Path
from threading import Event, Lock, Thread
from time import monotonic
from weakref import WeakValueDictionary

import msgspec

from lucos.common.connections import tcp_info
from lucos.common.errors import LucError, Refused, Unreachable
from lucos.common.retries import Attempts
from lucos.disks.guest.guest_disks import GuestDisks
from lucos.disks.migration.memory import LAN_ROUND_TRIP_US, Decoder, Encoder, Uplink
from lucos.disks.mirrors.transfer import Throttle
from lucos.disks.service.qemu_user import QemuUser, reserve
from lucos.disks.service.streams import SILENT_S, End, relay
from lucos.images.stores.chunk_server import Handler
from lucos.images.stores.wire import Answer, Connection, Dialler, Frame, Op

MEETING = Path("/run/libvirt/luc")
"""Where QEMU waits for the memory of a guest. AppArmor's profiles for guests let it make a socket there, if
that is called `*.tunnelmigrate.dest.VM`, or by our own rule `*.libvirt-UUID`.
"""
BEGUN_S = 60.0
"""Timeout for libvirtd to start a prepared migration."""
OUTAGE_S = 330.0
"""The tunnel's timeout while no guest waits. The source's agent gives up earlier, and says why."""
DRIVE_CHECK_S = 0.25
_ADDRESS_BYTES_MAX = 107
_FRAMED = b"framed"
"""The answer of a host that takes memory in frames, if a request's `offset` is 1. That of 0.4.0 is empty."""

log = logging.getLogger(__name__)

OVERRIDE_S = 15.0
"""Less than `SILENT_S`, so a guest that pauses as an outage starts waits no longer than that."""
_LENGTH_BYTES = 4
# libvirt's RPC header: length, program, version, procedure, type, serial and status.
PING, PONG = (struct.pack(">I4s5I", 28, b"keep", 1, procedure, 2, 0, 0) for procedure in (1, 2))


def meeting_name(vm: str, uuid: str, folder: Path = MEETING) -> str:
    """A unique socket name: the VM may migrate back while its previous tunnel is still closing."""
    name = f"{secrets.token_hex(2)}.tunnelmigrate.dest.{vm}"
    if len(os.fsencode(folder / name)) <= _ADDRESS_BYTES_MAX:
        return name
    return f"{secrets.token_hex(2)}.libvirt-{uuid}"


class Way(msgspec.Struct, frozen=True):
    """A migration's local sockets: one to the destination's libvirtd, and one for the guest's memory.

    `framed`: the tunnel compresses the memory, and can limit its rate. `lan`: the round trip is short.
    """

    libvirt: str
    memory: str
    framed: bool = False
    lan: bool = False


class TunnelTimeout:
    """How long the other host may be silent. The agent's override lapses unless it is renewed."""

    def __init__(self, default_s: float) -> None:
        self._default_s = default_s
        self._override = default_s, 0.0

    def override(self, timeout_s: float) -> None:
        self._override = timeout_s, monotonic() + OVERRIDE_S

    def __call__(self) -> float:
        timeout_s, until_s = self._override
        return timeout_s if monotonic() < until_s else self._default_s


class LibvirtSocket:
    """A connection to the local libvirtd, which would hang up after 30 s without an answer to its pings.

    While the tunnel's timeout is long, they are answered here. All other bytes pass unchanged.
    """

    def __init__(self, sock: socket.socket, timeout: TunnelTimeout) -> None:
        self._sock, self._timeout = sock, timeout
        self._sending = Lock()
        self._length, self._body_bytes = b"", 0  # of a message that libvirtd has got in part

    def recv_into(self, buffer: memoryview) -> int:
        while True:
            size_bytes = self._sock.recv_into(buffer)
            # Only an idle connection is pinged, so a ping comes alone.
            if buffer[:size_bytes] != PING or self._timeout() <= SILENT_S:
                return size_bytes
            with self._sending:
                if self._length or self._body_bytes:
                    return size_bytes
                self._sock.sendall(PONG)

    def sendall(self, data: memoryview) -> None:
        with self._sending:
            self._sock.sendall(data)
            while data:
                if used := min(self._body_bytes, len(data)):
                    self._body_bytes -= used
                else:
                    used = _LENGTH_BYTES - len(self._length)
                    self._length += data[:used]
                if len(self._length) == _LENGTH_BYTES:
                    self._length, self._body_bytes = b"", max(int.from_bytes(self._length) - _LENGTH_BYTES, 0)
                data = data[used:]

    def shutdown(self, how: int) -> None:
        self._sock.shutdown(how)


class Tunnel:
    """Tunnels the live migrations of the VMs with these `disks`.

    `folder` holds root-only sockets, and QEMU listens in `meeting`. `libvirt` lists candidate paths of
    libvirtd's socket; the first that exists is used. `user` returns the user that QEMU runs as.
    `owner` lends the disks of the process that owns a disk, if that may be another.
    """

    def __init__(
        self,
        disks: GuestDisks,
        folder: Path,
        libvirt: tuple[Path, ...],
        user: Callable[[], QemuUser | None],
        meeting: Path = MEETING,
        owner: Callable[[str], AbstractContextManager[GuestDisks]] | None = None,
    ) -> None:
        self._owner = owner or (lambda _: nullcontext(disks))
        self._disks = disks
        self._folder = folder
        self._libvirt = libvirt
        self._user = user
        self._meeting = meeting
        self._timeouts = WeakValueDictionary[str, TunnelTimeout]()
        self._uplinks = WeakValueDictionary[str, Uplink]()

    def set_timeout(self, disk: str, timeout_s: float) -> None:
        """Override the timeout at this end of a VM's tunnel, if it has one."""
        if timeout := self._timeouts.get(disk):
            timeout.override(timeout_s)

    # --- The host that a VM leaves ----------------------------------------------------------------------

    def open(self, disk: str, address: str, vm: str) -> Way:
        """Announce a VM and its disk to the host at `address` (host:port), and open a tunnel.

        The tunnel closes when libvirtd disconnects. Raises `Unreachable` or `Refused`.
        """
        meeting = meeting_name(vm, disk, self._meeting)
        dialler = self._disks.reach(address)
        with closing(_connect(dialler)) as connection, self._owner(disk) as disks:
            disks.outgoing.send(disk, address, meeting)
            try:
                framed = _ask(connection, Op.LIBVIRT, disk)
            except LucError:
                with suppress(LucError):
                    disks.outgoing.keep(disk, address, meeting)
                raise
            lan = tcp_info(connection.sock).round_trip_min_us < LAN_ROUND_TRIP_US
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._open_meeting()
        way = Way(str(self._folder / meeting.partition(".")[0]), str(self._meeting / meeting), framed, lan)
        uplink = self._uplinks[disk] = Uplink()
        with ExitStack() as opened:
            libvirt, memory = (
                opened.enter_context(_UnixListener(path)) for path in (way.libvirt, way.memory)
            )
            if user := self._user():  # for post-copy or several streams QEMU connects, otherwise libvirtd
                reserve(Path(way.memory), user)
            Thread(
                target=self._lead, args=(libvirt, memory, disk, dialler, uplink), name="way", daemon=True
            ).start()
            opened.pop_all()
        return way

    def limit(self, disk: str, rate_bytes_s: float) -> None:
        if uplink := self._uplinks.get(disk):
            uplink.throttle = Throttle(rate_bytes_s)

    def rate_bytes_s(self, disk: str) -> float:
        uplink = self._uplinks.get(disk)
        return uplink.meter.rate_bytes_s if uplink else 0.0

    def _lead(
        self, libvirt: _UnixListener, memory: _UnixListener, disk: str, dialler: Dialler, uplink: Uplink
    ) -> None:
        timeout = self._timeouts[disk] = TunnelTimeout(SILENT_S)

        def cross(here: socket.socket, op: Op, connected: Event) -> None:
            try:
                with here, closing(_connect_patiently(dialler)) as there:
                    framed = _ask(there, op, disk)
                    connected.set()
                    near: End = here
                    if op is Op.LIBVIRT:
                        near = LibvirtSocket(here, timeout)
                    elif framed:
                        near = Encoder(here, there.sock, uplink)
                    relay(near, there.sock, timeout)
            except LucError as error:
                log.warning("the migration of the VM with disk %s: %s", disk, error)
            finally:
                connected.set()

        def send_memory() -> None:
            while guest := memory.accept():
                connected = Event()
                Thread(target=cross, args=(guest, Op.MEMORY, connected), daemon=True).start()
                connected.wait()  # QEMU may take the first connection for the main stream

        with libvirt, memory:
            Thread(target=send_memory, name="memory", daemon=True).start()
            if asking := libvirt.accept(BEGUN_S):
                cross(asking, Op.LIBVIRT, Event())

    # --- The host that it comes to ----------------------------------------------------------------------

    @property
    def handlers(self) -> Mapping[int, Handler]:
        """The handlers for incoming tunnels. They accept only VMs that are expected on this host."""

        def libvirt(connection: Connection, frame: Frame) -> None:
            self._meeting_of(frame.key)
            self._open_meeting()
            place = next((path for path in self._libvirt if path.exists()), self._libvirt[0])
            timeout = self._timeouts[frame.key] = TunnelTimeout(OUTAGE_S)
            with _let_in(connection, place, "libvirtd") as libvirtd:
                relay(LibvirtSocket(libvirtd, timeout), connection.sock, timeout)

        def memory(connection: Connection, frame: Frame) -> None:
            place, done = self._meeting / self._meeting_of(frame.key), Event()
            self._check_drive(frame.key)
            with _let_in(connection, place, "QEMU") as qemu:
                watch = Thread(target=self._watch_drive, args=(frame.key, qemu, done), daemon=True)
                watch.start()
                try:
                    near: End = Decoder(qemu) if frame.offset else qemu
                    relay(near, connection.sock, self._timeouts.get(frame.key, TunnelTimeout(SILENT_S)))
                finally:
                    done.set()
                    watch.join()

        return {Op.LIBVIRT: libvirt, Op.MEMORY: memory}

    def _meeting_of(self, disk: str) -> str:
        with self._owner(disk) as disks:
            return disks.incoming.meeting(disk)

    def _check_drive(self, disk: str) -> None:
        with self._owner(disk) as disks:
            disks.incoming.check_arrival(disk)

    def _watch_drive(self, disk: str, qemu: socket.socket, done: Event) -> None:
        """Abort an incoming migration when the drive or the worker fails. The VM runs on at its source."""
        while not done.wait(DRIVE_CHECK_S):
            try:
                self._check_drive(disk)
            except LucError as error:
                with suppress(LucError, OSError), self._owner(disk) as disks:
                    if not disks.incoming.has_arrived(disk):  # in post-copy, the guest needs the rest
                        log.error("the migration of the VM with disk %s is aborted: %s", disk, error)
                        qemu.shutdown(socket.SHUT_RDWR)
                    return

    def _open_meeting(self) -> None:
        """The folder is QEMU's, and closed to all others."""
        self._meeting.mkdir(mode=0o700, parents=True, exist_ok=True)
        if user := self._user():
            os.chown(self._meeting, user.uid, user.gid)


class _UnixListener:
    """A listening unix socket, removed at the end of the `with` block."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._listener = socket.socket(socket.AF_UNIX)
        try:
            self._listener.bind(path)
            self._listener.listen()
        except OSError as error:
            self._listener.close()
            raise Refused(f"cannot make the socket {path}: {error.strerror}") from None

    def __enter__(self) -> _UnixListener:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(FileNotFoundError):
            os.unlink(self._path)
        # Closing alone would not wake a thread blocked in `accept`.
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def accept(self, timeout_s: float | None = None) -> socket.socket | None:
        """The next connection; None after a timeout or once closed."""
        try:
            self._listener.settimeout(timeout_s)
            return self._listener.accept()[0]
        except OSError:
            return None


def _connect(dialler: Dialler) -> Connection:
    try:
        return dialler.connect()
    except OSError as error:
        raise Unreachable(f"the disk service there cannot be reached: {error.strerror or error}") from None


def _connect_patiently(dialler: Dialler) -> Connection:
    for _ in Attempts(1.0, SILENT_S):
        with suppress(Unreachable):
            connection = _connect(dialler)
            connection.set_timeout(SILENT_S)
            connection.watch(True, SILENT_S)
            return connection
    return _connect(dialler)


def _ask(connection: Connection, op: Op, disk: str) -> bool:
    """Connect to the other host's libvirtd or QEMU. Returns whether memory is framed. Raises `LucError`."""
    try:
        connection.send(op, disk, offset=1)
        return connection.answer() == _FRAMED
    except OSError as error:
        raise Unreachable(f"the disk service there does not answer: {error.strerror or error}") from None


@contextmanager
def _let_in(connection: Connection, place: Path, who: str) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as inside:
        try:
            inside.connect(str(place))
        except OSError as error:
            raise Unreachable(f"{who} there cannot be reached at {place}: {error.strerror}") from None
        connection.send(Answer.OK, payload=_FRAMED)
        yield inside
