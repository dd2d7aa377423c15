"""The NBD handshake: which export a client wants, and what both sides can do."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from struct import error as struct_error
from struct import pack, unpack_from
from typing import NamedTuple

from lucos.common.frames import read_exactly
from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd.core.transmission import loop_for
from lucos.disks.nbd.protocol import Feature, Info, Option, Reply
from lucos.disks.nbd.transmission import MAX_REQUEST_BYTES, Export, Malformed, Transmission

MAX_OPTION_BYTES = 64 << 10
MAX_OPTIONS = 1000
"""A client that sends more options is disconnected."""
PREFERRED_BYTES = 4096

_CAN = Feature.HAS_FLAGS | Feature.FLUSH | Feature.CACHE | Feature.MULTI_CONN
_CAN_WRITE = Feature.FUA | Feature.TRIM | Feature.WRITE_ZEROES | Feature.FAST_ZERO


class Negotiation(NamedTuple):
    """A handshake that another process continues, by answering the `option`."""

    flags: int
    structured: bool
    option: int
    data: bytes


Route = Callable[[str, socket.socket, Negotiation], bool]
"""Passes a client to the process that has the named export. Returns False if that is this process."""


class Handshake:
    """Negotiates one client's options. `run` returns the `Transmission` that serves the client."""

    def __init__(
        self, sock: socket.socket, exports: Mapping[str, Export], other: Callable[[str], Export | None]
    ) -> None:
        self._other = other
        self._sock = sock
        self._exports = exports
        self._structured = False
        self._allocation: str | None = None
        """The export for which the client negotiated block status."""

    def run(self, route: Route | None = None, begun: Negotiation | None = None) -> Transmission | None:
        """None when the client leaves or is passed on. Raises `Malformed`, or `OSError` from the socket."""
        flags, self._structured = (begun.flags, begun.structured) if begun else (self._greet(), False)
        for number in range(MAX_OPTIONS):
            option, data = (begun.option, begun.data) if begun and not number else self._next_option()
            name = _export_in(option, data)
            if route and name and route(name, self._sock, Negotiation(flags, self._structured, option, data)):
                return None
            if option == Option.EXPORT_NAME:
                return self._export_name(data, zeroes=not flags & wire.NO_ZEROES)
            if option == Option.ABORT:
                self._reply(option, Reply.ACK)
                return None
            try:
                export = self._answer(option, data)
            except (struct_error, UnicodeDecodeError):
                self._reply(option, Reply.ERR_INVALID, b"cannot be read")
                continue
            if export is not None:
                return self._transmission(export)
        raise Malformed("too many options")

    def _greet(self) -> int:
        self._sock.sendall(
            wire.GREETING.pack(wire.NBD_MAGIC, wire.OPTION_MAGIC, wire.FIXED_NEWSTYLE | wire.NO_ZEROES)
        )
        (flags,) = wire.CLIENT_FLAGS.unpack(self._receive(wire.CLIENT_FLAGS.size))
        if flags & ~(wire.FIXED_NEWSTYLE | wire.NO_ZEROES):
            raise Malformed("unknown flags")
        return int(flags)

    def _next_option(self) -> tuple[int, bytes]:
        magic, option, length = wire.OPTION.unpack(self._receive(wire.OPTION.size))
        if magic != wire.OPTION_MAGIC or length > MAX_OPTION_BYTES:
            raise Malformed("not an option")
        return option, self._receive(length)

    def _answer(self, option: int, data: bytes) -> Export | None:
        """Answer one option. Returns the export if the client selects one."""
        if option == Option.LIST:
            self._list(data)
        elif option in (Option.INFO, Option.GO):
            name, rest = _text(data)
            export = self._find(option, name)
            if export is not None:
                self._inform(option, export, rest)
                return export if option == Option.GO else None
        elif option == Option.STRUCTURED_REPLY:
            self._structured = not data
            self._reply(option, Reply.ERR_INVALID if data else Reply.ACK)
        elif option in (Option.LIST_META_CONTEXT, Option.SET_META_CONTEXT):
            self._contexts(option, data)
        else:
            self._reply(option, Reply.ERR_UNSUP)
        return None

    def _export_name(self, data: bytes, *, zeroes: bool) -> Transmission:
        export = self._exports.get(data.decode(errors="replace"))
        if export is None:
            raise Malformed("no such export")  # this option has no way to say so
        self._sock.sendall(
            pack(">QH", export.disk.size_bytes, self._features(export)) + (bytes(124) if zeroes else b"")
        )
        return self._transmission(export)

    def _list(self, data: bytes) -> None:
        if data:
            self._reply(Option.LIST, Reply.ERR_INVALID)
            return
        for export in self._exports.values():
            name = export.name.encode()
            self._reply(Option.LIST, Reply.SERVER, pack(">I", len(name)) + name + export.description.encode())
        self._reply(Option.LIST, Reply.ACK)

    def _find(self, option: int, name: str) -> Export | None:
        export = self._exports.get(name) or self._other(name)
        if export is None:
            self._reply(option, Reply.ERR_UNKNOWN, f"no export '{name}'".encode())
        return export

    def _inform(self, option: int, export: Export, wanted: bytes) -> None:
        (count,) = unpack_from(">H", wanted)
        asked = unpack_from(f">{count}H", wanted, 2)
        if Info.NAME in asked:
            self._reply(option, Reply.INFO, pack(">H", Info.NAME) + export.name.encode())
        if Info.DESCRIPTION in asked and export.description:
            self._reply(option, Reply.INFO, pack(">H", Info.DESCRIPTION) + export.description.encode())
        sizes = (1, PREFERRED_BYTES, MAX_REQUEST_BYTES)
        self._reply(option, Reply.INFO, pack(">HIII", Info.BLOCK_SIZE, *sizes))
        what = pack(">HQH", Info.EXPORT, export.disk.size_bytes, self._features(export))
        self._reply(option, Reply.INFO, what)
        self._reply(option, Reply.ACK)

    def _contexts(self, option: int, data: bytes) -> None:
        """base:allocation is the only context there is."""
        name, rest = _text(data)
        (count,) = unpack_from(">I", rest)
        rest, queries = rest[4:], []
        for _ in range(count):
            query, rest = _text(rest)
            queries.append(query)
        if not self._structured or rest:
            self._reply(option, Reply.ERR_INVALID)
            return
        if self._find(option, name) is None:
            return
        setting = option == Option.SET_META_CONTEXT
        known = wire.ALLOCATION in queries or (not setting and (not queries or "base:" in queries))
        if setting:
            self._allocation = name if known else None
        if known:
            self._reply(option, Reply.META_CONTEXT, pack(">I", wire.ALLOCATION_ID) + wire.ALLOCATION.encode())
        self._reply(option, Reply.ACK)

    def _features(self, export: Export) -> Feature:
        can = _CAN | (Feature.READ_ONLY if export.read_only else _CAN_WRITE)
        return can | Feature.DF if self._structured else can

    def _transmission(self, export: Export) -> Transmission:
        allocation = self._allocation == export.name
        return loop_for(export.disk)(self._sock, export, structured=self._structured, allocation=allocation)

    def _reply(self, option: int, reply: Reply, data: bytes = b"") -> None:
        self._sock.sendall(wire.OPTION_REPLY.pack(wire.OPTION_REPLY_MAGIC, option, reply, len(data)) + data)

    def _receive(self, size_bytes: int) -> bytes:
        try:
            return bytes(read_exactly(self._sock.recv_into, size_bytes))
        except ConnectionResetError:
            raise Malformed("disconnected during the handshake") from None


def _export_in(option: int, data: bytes) -> str:
    with suppress(struct_error, UnicodeDecodeError):
        if option == Option.EXPORT_NAME:
            return data.decode()
        if option in (Option.INFO, Option.GO, Option.LIST_META_CONTEXT, Option.SET_META_CONTEXT):
            return _text(data)[0]
    return ""


def _text(data: bytes) -> tuple[str, bytes]:
    """A text preceded by its length, and what follows it."""
    (length,) = unpack_from(">I", data)
    (text,) = unpack_from(f">{length}s", data, 4)
    return text.decode(), data[4 + length :]
