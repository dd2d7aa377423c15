"""An NBD client that sends what it is told to, also what no client should."""

from __future__ import annotations

import socket
from struct import pack, unpack
from types import TracebackType
from typing import NamedTuple

from lucos.disks.nbd import protocol as wire
from lucos.disks.nbd.protocol import Info, Option, Reply


class Answer(NamedTuple):
    cookie: int
    error: int
    data: bytes


class Client:
    """Connected, with its flags sent; `choose` an export before requests."""

    def __init__(
        self, path: str, flags: int = wire.FIXED_NEWSTYLE | wire.NO_ZEROES, timeout_s: float = 10.0
    ) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(timeout_s)
        self.sock.connect(path)
        self.data_bytes: dict[int, int] = {}
        """What each request is answered with, by cookie: simple answers do not say it."""
        magic, options, _ = wire.GREETING.unpack(self.receive(wire.GREETING.size))
        assert (magic, options) == (wire.NBD_MAGIC, wire.OPTION_MAGIC)
        self.sock.sendall(wire.CLIENT_FLAGS.pack(flags))

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: type[BaseException] | BaseException | TracebackType | None) -> None:
        self.sock.close()

    def receive(self, size_bytes: int) -> bytes:
        data = b""
        while len(data) < size_bytes:
            part = self.sock.recv(size_bytes - len(data))
            if not part:
                raise EOFError
            data += part
        return data

    def option(self, option: int, data: bytes = b"") -> list[tuple[int, bytes]]:
        """Send an option; all replies to it."""
        self.sock.sendall(wire.OPTION.pack(wire.OPTION_MAGIC, option, len(data)) + data)
        replies = []
        while True:
            magic, about, reply, length = wire.OPTION_REPLY.unpack(self.receive(wire.OPTION_REPLY.size))
            assert (magic, about) == (wire.OPTION_REPLY_MAGIC, option)
            replies.append((reply, self.receive(length)))
            if reply == Reply.ACK or reply >> 31:
                return replies

    def choose(self, name: str = "", *, structured: bool = False, contexts: tuple[str, ...] = ()) -> int:
        """Go on with an export; its size."""
        if structured:
            assert self.option(Option.STRUCTURED_REPLY) == [(Reply.ACK, b"")]
        if contexts:
            queries = b"".join(text(context) for context in contexts)
            self.option(Option.SET_META_CONTEXT, text(name) + pack(">I", len(contexts)) + queries)
        replies = self.option(Option.GO, text(name) + pack(">H", 0))
        assert replies[-1][0] == Reply.ACK, replies
        (size_bytes,) = (
            unpack(">QH", data[2:])[0] for _, data in replies if data[:2] == pack(">H", Info.EXPORT)
        )
        return int(size_bytes)

    def send(
        self, command: int, offset: int = 0, length: int = 0, data: bytes = b"", cookie: int = 7
    ) -> None:
        self.sock.sendall(self.request(command, offset, length, data, cookie))

    def request(self, command: int, offset: int, length: int, data: bytes, cookie: int) -> bytes:
        self.data_bytes[cookie] = length if command & wire.COMMAND == wire.READ else 0
        return wire.REQUEST.pack(wire.REQUEST_MAGIC, command, cookie, offset, length) + data

    def answer(self) -> Answer:
        magic = self.receive(4)
        if magic == pack(">I", wire.SIMPLE_MAGIC):
            error, cookie = unpack(">IQ", self.receive(12))
            return Answer(cookie, error, b"" if error else self.receive(self.data_bytes[cookie]))
        assert magic == pack(">I", wire.CHUNK_MAGIC)
        kind, cookie, length = unpack(">IQI", self.receive(16))
        data = self.receive(length)
        if kind == wire.DONE_ERROR:
            return Answer(cookie, unpack(">IH", data)[0], b"")
        return Answer(cookie, 0, data[8 if kind == wire.DONE_DATA else 4 :])

    def ask(self, command: int, offset: int = 0, length: int = 0, data: bytes = b"") -> Answer:
        self.send(command, offset, length, data)
        return self.answer()


def text(of: str) -> bytes:
    return pack(">I", len(of.encode())) + of.encode()
