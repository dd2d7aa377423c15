"""A client of QEMU's VNC server. The protocol is RFB 3.8 (RFC 6143). Calls block."""

from __future__ import annotations

import socket
import struct
from typing import Any

from lucos.screens.picture import Picture

VERSION = b"RFB 003.008\n"
NO_PASSWORD = b"\1"
# What clients send.
SET_PIXEL_FORMAT, SET_ENCODINGS, UPDATE_REQUEST = 0, 2, 3
# What servers send.
UPDATE, _COLOUR_MAP, _BELL = 0, 1, 2
# Encodings. The last two are QEMU's: they carry no data, and switch on relative mice and key codes.
RAW, ZRLE, DESKTOP_SIZE, POINTER_TYPE, KEY_CODES = 0, 16, -223, -257, -258
ENCODINGS = (RAW, ZRLE, DESKTOP_SIZE, POINTER_TYPE, KEY_CODES)
RECTANGLE = struct.Struct(">HHHHi")
_RGBX = struct.pack(">4B3H3B3x", 32, 24, 0, 1, 255, 255, 255, 0, 8, 16)
_MESSAGES_MAX = 100

Rectangle = tuple[int, int, int, int, int, bytes]
"""x, y, width, height, encoding and data."""


class Line:
    """A socket with exact-length reads. Raises `OSError` when the connection closes."""

    def __init__(self, connection: socket.socket, pending: bytes = b"") -> None:
        self.socket = connection
        self.send = connection.sendall
        self._pending = pending

    def read(self, size_bytes: int) -> bytes:
        data, self._pending = bytearray(self._pending[:size_bytes]), self._pending[size_bytes:]
        while len(data) < size_bytes:
            if not (more := self.socket.recv(min(size_bytes - len(data), 2**18))):
                raise ConnectionError("the connection ended")
            data += more
        return bytes(data)

    def unpack(self, form: str) -> tuple[Any, ...]:
        return struct.unpack(form, self.read(struct.calcsize(form)))


class Screen(Line):
    """A shared VNC session: other clients stay connected."""

    def __init__(self, connection: socket.socket, pending: bytes = b"") -> None:
        super().__init__(connection, pending)
        try:
            self.read(len(VERSION))
            self.send(VERSION)
            if NO_PASSWORD not in self.read(*self.unpack(">B")):
                raise ConnectionError("its VNC server wants a password")
            self.send(NO_PASSWORD + b"\1")
            self.width, self.height, self.pixel_format, name_bytes = self.unpack(">4xHH16sI")
            self.read(name_bytes)
        except BaseException:
            connection.close()
            raise

    def set_pixel_format(self, pixel_format: bytes) -> None:
        self.pixel_format = pixel_format
        self.send(struct.pack(">B3x16s", SET_PIXEL_FORMAT, pixel_format))

    def set_encodings(self, encodings: list[int]) -> None:
        self.send(struct.pack(f">BxH{len(encodings)}i", SET_ENCODINGS, len(encodings), *encodings))

    def ask_for_all(self) -> None:
        self.send(struct.pack(">BB4H", UPDATE_REQUEST, 0, 0, 0, self.width, self.height))

    def message(self) -> list[Rectangle] | bytes:
        """The rectangles of the next update, or another message as it came."""
        kind = self.read(1)
        if kind[0] == UPDATE:
            return [self._rectangle() for _ in range(*self.unpack(">xH"))]
        if kind[0] == _COLOUR_MAP:
            head = self.read(5)
            return kind + head + self.read(6 * int.from_bytes(head[3:]))
        if kind[0] != _BELL:
            raise ConnectionError(f"its VNC server sent the unknown message {kind[0]}")
        return kind

    def _rectangle(self) -> Rectangle:
        x, y, width, height, encoding = self.unpack(RECTANGLE.format)
        data = b""
        if encoding == RAW:
            data = self.read(width * height * self.pixel_format[0] // 8)
        elif encoding == ZRLE:
            data = self.read(*self.unpack(">I"))
        elif encoding == DESKTOP_SIZE:
            self.width, self.height = width, height
        return x, y, width, height, encoding, data

    def picture(self) -> Picture:
        """Take a screenshot."""
        self.set_pixel_format(_RGBX)
        self.set_encodings([RAW, DESKTOP_SIZE])
        for _ in range(_MESSAGES_MAX):
            self.ask_for_all()
            message = self.message()
            parts = [] if isinstance(message, bytes) else [part for part in message if part[4] == RAW]
            if sum(len(part[5]) for part in parts) >= 4 * self.width * self.height:
                return self._painted(parts)
        raise ConnectionError("its VNC server sends no whole picture")

    def _painted(self, parts: list[Rectangle]) -> Picture:
        pixels = bytearray(4 * self.width * self.height)
        for x, y, width, height, _, data in parts:
            # QEMU rounds widths up to 16 pixels.
            row_bytes = 4 * min(width, self.width - x)
            for row in range(height):
                at, start = 4 * ((y + row) * self.width + x), 4 * row * width
                pixels[at : at + row_bytes] = data[start : start + row_bytes]
        return Picture(self.width, self.height, bytes(pixels))
