"""Screenshots and the VNC relay, with a QEMU that runs only its BIOS."""

from __future__ import annotations

import io
import socket
import subprocess
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from PIL import Image

from lucos.lab.processes import wait_until
from lucos.screens.relay import Relay
from lucos.screens.rfb import ZRLE, Screen

TIGHT = 7


@pytest.fixture(scope="module")
def connect(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[], Screen]]:
    path = tmp_path_factory.mktemp("screen") / "vnc"

    def opened() -> Screen:
        line = socket.socket(socket.AF_UNIX)
        wait_until(lambda: not line.connect_ex(str(path)), 60.0, "QEMU")
        line.settimeout(60.0)
        return Screen(line)

    command = ["qemu-system-x86_64", "-nodefaults", "-m", "16", "-vga", "std", "-vnc", f"unix:{path}"]
    with subprocess.Popen(command) as qemu:
        try:
            with (screen := opened()).socket:
                wait_until(lambda: screen.picture().text().endswith("No bootable device."), 60.0, "the BIOS")
            yield opened
        finally:
            qemu.kill()


def test_a_picture_is_a_png_file(connect: Callable[[], Screen]) -> None:
    with (screen := connect()).socket:
        picture = screen.picture()
    assert picture.text().startswith("SeaBIOS (version")
    image = Image.open(io.BytesIO(picture.png()))
    assert image.size == (720, 400)
    assert image.tobytes()[1::3] == picture.pixels[1::4]


def test_a_viewer_reads_one_stream_over_several_connections(connect: Callable[[], Screen]) -> None:
    opened: list[Screen] = []

    def remembered() -> Screen:
        opened.append(connect())
        return opened[-1]

    ours, theirs = socket.socketpair()
    ours.settimeout(60.0)
    with theirs, ThreadPoolExecutor(1) as pool, ours:
        pool.submit(Relay(theirs, remembered).run, "web")
        viewer, stream = Screen(ours), zlib.decompressobj()
        viewer.set_encodings([TIGHT, ZRLE])
        viewer.ask_for_all()
        for connections in (1, 2, 3):
            ((*place, data),) = viewer.message()
            assert place == [0, 0, 720, 400, ZRLE]
            assert len(stream.decompress(data)) > 1000
            assert len(opened) == connections
            opened[-1].socket.shutdown(socket.SHUT_RDWR)
