"""Keeps a VNC client connected during live migration.

QEMU's VNC connection closes with each migration. So the relay forwards only complete messages, and replays
the client's settings to the next QEMU.
"""

from __future__ import annotations

import select
import socket
import struct
from collections.abc import Callable
from contextlib import suppress

from lucos.screens import rfb
from lucos.screens.rfb import Line, Rectangle, Screen

# The bytes that follow the type of a message: update request, key, pointer, and QEMU's key with its code.
_FIXED_BYTES = {rfb.UPDATE_REQUEST: 9, 4: 7, 5: 5, 255: 11}
_CLIPBOARD = 6
_ZLIB_HEADER_BYTES = 2


class Relay:
    """A VNC proxy. `connect` opens the console on the VM's current host, or raises a `LucError`."""

    def __init__(self, viewer: socket.socket, connect: Callable[[], Screen]) -> None:
        self._viewer = Line(viewer)
        self._connect = connect
        self._screen = connect()
        self._encodings: list[int] = []
        self._compressed_by: Screen | None = None

    def run(self, title: str) -> None:
        """Relay messages until the VNC client disconnects."""
        try:
            with suppress(OSError):
                self._greet(title.encode())
                while True:
                    readable, _, _ = select.select([self._viewer.socket, self._screen.socket], [], [])
                    if self._viewer.socket in readable:
                        self._from_viewer()
                    else:
                        self._from_screen()
        finally:
            self._screen.socket.close()

    def _greet(self, title: bytes) -> None:
        viewer, screen = self._viewer, self._screen
        viewer.send(rfb.VERSION)
        version = viewer.read(len(rfb.VERSION))
        if version in (rfb.VERSION, b"RFB 003.007\n"):
            viewer.send(b"\1" + rfb.NO_PASSWORD)
            viewer.read(1)
            viewer.send(bytes(4) if version == rfb.VERSION else b"")
        else:
            viewer.send(bytes(3) + rfb.NO_PASSWORD)
        viewer.read(1)
        viewer.send(
            struct.pack(">HH16sI", screen.width, screen.height, screen.pixel_format, len(title)) + title
        )

    def _from_viewer(self) -> None:
        """Forward one client message. Write errors are ignored: the next read detects the disconnect."""
        viewer = self._viewer
        (kind,) = viewer.read(1)
        if kind == rfb.SET_PIXEL_FORMAT:
            (pixel_format,) = viewer.unpack(">3x16s")
            with suppress(OSError):
                self._screen.set_pixel_format(pixel_format)
        elif kind == rfb.SET_ENCODINGS:
            wanted = viewer.unpack(f">{viewer.unpack('>xH')[0]}i")
            self._encodings = [encoding for encoding in wanted if encoding in rfb.ENCODINGS]
            with suppress(OSError):
                self._screen.set_encodings(self._encodings)
        elif kind in _FIXED_BYTES:
            message = bytes([kind]) + viewer.read(_FIXED_BYTES[kind])
            with suppress(OSError):
                self._screen.send(message)
        elif kind == _CLIPBOARD:
            viewer.read(*viewer.unpack(">3xI"))  # guests have no device for it
        else:
            raise ConnectionError(f"the viewer sent the unknown message {kind}")

    def _from_screen(self) -> None:
        try:
            message = self._screen.message()
        except OSError:
            message = self._reconnect()
        if isinstance(message, list):
            message = struct.pack(">BxH", rfb.UPDATE, len(message)) + b"".join(map(self._packed, message))
        self._viewer.send(message)

    def _reconnect(self) -> list[Rectangle] | bytes:
        old = self._screen
        old.socket.close()
        new = self._screen = self._connect()
        with suppress(OSError):
            new.set_pixel_format(old.pixel_format)
            new.set_encodings(self._encodings)
            new.ask_for_all()
        resized = (new.width, new.height) != (old.width, old.height)
        return [(0, 0, new.width, new.height, rfb.DESKTOP_SIZE, b"")] if resized else b""

    def _packed(self, rectangle: Rectangle) -> bytes:
        *head, data = rectangle
        if rectangle[4] == rfb.ZRLE:
            # The viewer reads one zlib stream. QEMU flushes its own after each rectangle, so the next QEMU's
            # stream continues it when its header is cut off.
            if self._compressed_by not in (None, self._screen):
                data = data[_ZLIB_HEADER_BYTES:]
            self._compressed_by = self._screen
            data = len(data).to_bytes(4) + data
        return rfb.RECTANGLE.pack(*head) + data
