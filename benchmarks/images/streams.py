"""A guest's memory on its way between two hosts: a process at each end, and mutual TLS between them."""

from __future__ import annotations

import resource
import socket
import ssl
import tempfile
import time
from multiprocessing import get_context
from pathlib import Path
from threading import Thread

from rich.console import Console
from rich.table import Table

from lucos.cluster.pki import create_authority, issue_certificate
from lucos.disks.service.streams import SILENT_S, relay
from lucos.images.stores.wire import Certificates

MEMORY_MIB = 2048
PIECE = bytes(1024 * 1024)
ADDRESS = "127.0.0.1"


def show_streams(console: Console) -> None:
    table = Table(title=f"{MEMORY_MIB} MiB over loopback", title_justify="left")
    for column in ("between the services", "MiB/s", "source's CPU, s/GiB", "destination's CPU, s/GiB"):
        table.add_column(column, justify="left" if column.startswith("between") else "right")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        create_authority(folder)
        certificates = Certificates(folder / "ca.pem", *issue_certificate(folder, "h1", [ADDRESS]))
        for what, secured in (("TLS", certificates), ("nothing (for comparison)", None)):
            table.add_row(
                what, *(f"{figure:.2f}" if figure < 10 else f"{figure:.0f}" for figure in send(secured))
            )
    console.print(table)


def send(certificates: Certificates | None) -> tuple[float, float, float]:
    """MiB/s, and the seconds of CPU that a GiB costs each end."""
    spawn = get_context("fork")
    (guest, leaving), (arriving, there) = socket.socketpair(), socket.socketpair()
    cpu, listener = spawn.SimpleQueue(), socket.create_server((ADDRESS, 0))

    def end(near: socket.socket, server_side: bool) -> None:
        for other in {guest, leaving, arriving, there} - {near}:
            other.close()
        far = listener.accept()[0] if server_side else socket.create_connection(listener.getsockname())
        if certificates:
            purpose = ssl.Purpose.CLIENT_AUTH if server_side else ssl.Purpose.SERVER_AUTH
            name = None if server_side else ADDRESS
            far = certificates.context(purpose).wrap_socket(far, server_side, server_hostname=name)
        before = resource.getrusage(resource.RUSAGE_SELF)
        relay(near, far, lambda: SILENT_S)
        after = resource.getrusage(resource.RUSAGE_SELF)
        cpu.put((server_side, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime))

    ends = [spawn.Process(target=end, args=args) for args in ((leaving, False), (arriving, True))]
    for process in ends:
        process.start()
    leaving.close()
    arriving.close()

    def feed() -> None:
        for _ in range(MEMORY_MIB):
            guest.sendall(PIECE)
        guest.shutdown(socket.SHUT_WR)

    Thread(target=feed).start()
    buffer, came, began_s = bytearray(len(PIECE)), there.recv(1), time.monotonic()
    while came:
        came = there.recv_into(buffer)
    took_s = time.monotonic() - began_s
    there.close()
    spent = dict(cpu.get() for _ in ends)
    for process in ends:
        process.join()
    guest.close()
    listener.close()
    return MEMORY_MIB / took_s, *(spent[side] * 1024 / MEMORY_MIB for side in (False, True))
