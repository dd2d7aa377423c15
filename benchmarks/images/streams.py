"""A guest's memory on its way between two hosts: a process at each end, and mutual TLS between them."""

from __future__ import annotations

import os
import socket
import ssl
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import chain
from multiprocessing import get_context
from pathlib import Path

from rich.console import Console
from rich.table import Table

from lucos.cluster.pki import create_authority, issue_certificate
from lucos.disks.migration.memory import Decoder, Encoder, Uplink
from lucos.disks.service.streams import SILENT_S, relay
from lucos.images.stores.wire import Certificates

MEMORY_MIB = 2048
PIECE = os.urandom(1024 * 1024)
ADDRESS = "127.0.0.1"


def show_streams(console: Console) -> None:
    table = Table(title=f"{MEMORY_MIB} MiB over loopback", title_justify="left")
    for column in ("between the services", "MiB/s", "source's CPU, s/GiB", "destination's CPU, s/GiB"):
        table.add_column(column, justify="left" if column.startswith("between") else "right")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        create_authority(folder)
        certificates = Certificates(folder / "ca.pem", *issue_certificate(folder, "h1", [ADDRESS]))
        for what, secured, streams in (
            ("TLS", certificates, 1),
            ("TLS, 4 streams", certificates, 4),
            ("nothing (for comparison)", None, 1),
        ):
            table.add_row(
                what,
                *(f"{figure:.2f}" if figure < 10 else f"{figure:.0f}" for figure in send(secured, streams)),
            )
    console.print(table)


def send(certificates: Certificates | None, streams: int) -> tuple[float, float, float]:
    """MiB/s, and the seconds of CPU that a GiB costs each end."""
    spawn, uplink = get_context("fork"), Uplink()
    guests, leaving = zip(*(socket.socketpair() for _ in range(streams)), strict=True)
    arriving, there = zip(*(socket.socketpair() for _ in range(streams)), strict=True)
    cpu, listener = spawn.SimpleQueue(), socket.create_server((ADDRESS, 0))

    def stream(near: socket.socket, server_side: bool) -> None:
        far = listener.accept()[0] if server_side else socket.create_connection(listener.getsockname())
        far.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if certificates:
            purpose = ssl.Purpose.CLIENT_AUTH if server_side else ssl.Purpose.SERVER_AUTH
            name = None if server_side else ADDRESS
            far = certificates.context(purpose).wrap_socket(far, server_side, server_hostname=name)
        relay(Decoder(near) if server_side else Encoder(near, far, uplink), far, lambda: SILENT_S)

    def end(sockets: tuple[socket.socket, ...], server_side: bool) -> None:
        with ThreadPoolExecutor(streams) as threads:
            list(threads.map(partial(stream, server_side=server_side), sockets))
        cpu.put((server_side, time.process_time()))

    def feed(guest: socket.socket) -> None:
        for _ in range(MEMORY_MIB // streams):
            guest.sendall(PIECE)
        guest.shutdown(socket.SHUT_WR)

    def load(qemu: socket.socket) -> None:
        buffer = bytearray(len(PIECE))
        while qemu.recv_into(buffer):
            pass
        qemu.shutdown(socket.SHUT_WR)

    ends = [spawn.Process(target=end, args=args) for args in ((leaving, False), (arriving, True))]
    for process in ends:
        process.start()
    began_s = time.monotonic()
    with ThreadPoolExecutor(2 * streams) as threads:
        list(chain(threads.map(feed, guests), threads.map(load, there)))
    took_s = time.monotonic() - began_s
    spent = dict(cpu.get() for _ in ends)
    for process in ends:
        process.join()
    for sock in (*guests, *leaving, *arriving, *there, listener):
        sock.close()
    return MEMORY_MIB / took_s, *(spent[side] * 1024 / MEMORY_MIB for side in (False, True))
