"""A disk that moves: the guest's pause, and the copy beside `nbdcopy`. Two processes talk TLS."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from multiprocessing import get_context
from pathlib import Path
from queue import Queue
from statistics import median
from threading import Event, Thread

from benchmarks.images.store import MIB, store
from rich.console import Console
from rich.table import Table

from lucos.agent.security import create_authority, issue_certificate
from lucos.images.blobs import Blobs
from lucos.images.mirrors import Mirror, MirrorSettings
from lucos.images.mirrors.local import DISK
from lucos.images.mirrors.masks import DIRTY
from lucos.images.serving.chunkserver import ChunkServer
from lucos.images.serving.moving import Frozen, RemoteDisk, disk_handlers
from lucos.images.stores.wire import Certificates, Dialler, Timeouts
from lucos.lab.processes import wait_until

ADDRESS = "127.0.0.1"
COPY_BYTES = 1024 * MIB
ROUNDS = 3
PIECE_BYTES, PIECES = 256 * 1024, 8
"""A delayed link holds so much each way. With the acknowledgements' way back that is Linux's 4 MiB."""
QUIET = MirrorSettings(learn=False)


class Former:
    """The disk service of the host that has the disk."""

    def __init__(self, mirror: Mirror) -> None:
        self._mirror = mirror

    def freeze(self, _disk: str, brief: bool) -> Frozen:
        return Frozen(self._mirror.freeze(brief=brief), 0)

    def read(self, _disk: str, offset: int, size_bytes: int) -> bytes:
        return self._mirror.read_surely(offset, size_bytes)

    def release(self, _disk: str) -> None:
        pass


class Watched(RemoteDisk):
    released = Event()

    def release(self) -> None:
        self.released.set()


@contextmanager
def beside(serve: Callable[[int], object]) -> Iterator[int]:
    """A process that listens on the port that it is given."""
    with socket.create_server((ADDRESS, 0)) as probe:
        port = probe.getsockname()[1]

    def listens() -> bool:
        with socket.socket() as client:
            return client.connect_ex((ADDRESS, port)) == 0

    process = get_context("fork").Process(target=serve, args=(port,))
    process.start()
    try:
        wait_until(listens, 120.0, "a server")
        yield port
    finally:
        process.kill()
        process.join()


def delay(port: int, to: int, round_trip_s: float) -> None:
    def read(source: socket.socket, line: Queue[tuple[float, bytes]]) -> None:
        with suppress(OSError):
            while data := source.recv(PIECE_BYTES):
                line.put((time.monotonic() + round_trip_s / 2, data))
        line.put((0.0, b""))

    def write(sink: socket.socket, line: Queue[tuple[float, bytes]]) -> None:
        with suppress(OSError):
            for due_s, data in iter(line.get, (0.0, b"")):
                time.sleep(max(0.0, due_s - time.monotonic()))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    listener = socket.create_server((ADDRESS, port))
    while True:
        near, far = listener.accept()[0], socket.create_connection((ADDRESS, to))
        # Requests are small, and must not be limited by their number.
        for source, sink, pieces in ((near, far, 0), (far, near, PIECES)):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            line: Queue[tuple[float, bytes]] = Queue(pieces)
            Thread(target=read, args=(source, line)).start()
            Thread(target=write, args=(sink, line)).start()


def written(folder: Path, blobs: Blobs, size_bytes: int) -> None:
    """A closed mirror whose maps say that all is written. Its file is sparse."""
    snapshot = blobs.open(blobs.create(size_bytes))
    Mirror.create(folder, blobs, snapshot, QUIET).close()
    chunks = -(-size_bytes // snapshot.chunk_bytes)
    (folder / "states").write_bytes(bytes((DIRTY,)) * chunks)
    for name in ("masks", "flushed"):
        (folder / name).write_bytes(b"\xff" * 8 * chunks)


@contextmanager
def former_host(folder: Path, blobs: Blobs, certificates: Certificates) -> Iterator[int]:
    def serve(port: int) -> None:
        ChunkServer(ADDRESS, port, disk_handlers(Former(Mirror.open(folder, blobs, QUIET))), certificates)  # type: ignore[arg-type]
        Event().wait()

    with beside(serve) as port:
        yield port


def take_over(folder: Path, blobs: Blobs, certificates: Certificates, port: int, *, whole: bool) -> float:
    """Seconds until the guest can write here, or until the disk is `whole` on the drive."""
    with closing(Dialler(ADDRESS, port, certificates, Timeouts())) as dialler:
        there = Watched(dialler, "disk")
        there.released.clear()
        there.read(0, 512)  # as QEMU does before its guest pauses
        began_s = time.monotonic()
        handover = there.freeze().handover
        snapshot = blobs.open(handover.blob, handover.number)
        with closing(Mirror.create(folder, blobs, snapshot, QUIET, handover=handover, source=there)):
            if whole:
                there.released.wait()
            took_s = time.monotonic() - began_s
    Mirror.delete(folder, blobs)
    return took_s


def nbdcopy(folder: Path, port: int) -> float:
    uri = f"nbds://{ADDRESS}:{port}/?tls-certificates={folder}"
    began_s = time.monotonic()
    subprocess.run(["nbdcopy", "--flush", uri, folder / "copy"], check=True)
    took_s = time.monotonic() - began_s
    (folder / "copy").unlink()
    return took_s


def qemu_nbd(folder: Path, file: Path, port: int) -> None:
    keys = f"tls-creds-x509,id=keys,endpoint=server,sanity-check=off,dir={folder}"
    options = f"--object {keys} --tls-creds keys -f raw -r -t -e 0 -b {ADDRESS} -p {port}"
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # it reports the look whether it listens
    os.execvp("qemu-nbd", ["qemu-nbd", *options.split(), file])


def show_moves(console: Console) -> None:
    if missing := [program for program in ("nbdcopy", "qemu-nbd") if shutil.which(program) is None]:
        console.print(f"left out: {' and '.join(missing)} not installed")
        return
    pauses = Table("all is written, TiB", "the guest waits, ms")
    copies = Table("round trip, ms", "MiB/s", "nbdcopy, MiB/s", "ratio")
    with store() as (blobs, folder):
        create_authority(folder)
        certificates = Certificates(folder / "ca.pem", *issue_certificate(folder, "h1", [ADDRESS]))
        here, there = folder / "here", folder / "there"
        for size_tib in (0.4, 4):
            written(here, blobs, int(size_tib * 2**20) * MIB)
            with former_host(here, blobs, certificates) as port:
                took_s = [take_over(there, blobs, certificates, port, whole=False) for _ in range(ROUNDS)]
            pauses.add_row(f"{size_tib:g}", f"{1000 * median(took_s):.0f}")
            Mirror.delete(here, blobs)
        written(here, blobs, COPY_BYTES)
        with (here / DISK).open("r+b") as disk:
            for _ in range(COPY_BYTES // MIB):
                disk.write(os.urandom(MIB))
            os.fsync(disk.fileno())
        (folder / "ca-cert.pem").symlink_to(certificates.ca)
        for end in ("server", "client"):
            (folder / f"{end}-cert.pem").symlink_to(certificates.certificate)
            (folder / f"{end}-key.pem").symlink_to(certificates.key)
        with ExitStack() as servers:
            ours = servers.enter_context(former_host(here, blobs, certificates))
            peer = servers.enter_context(beside(lambda port: qemu_nbd(folder, here / DISK, port)))
            far = [
                servers.enter_context(beside(lambda port, to=to: delay(port, to, 0.04)))
                for to in (ours, peer)
            ]
            for round_trip_ms, (mine, other) in ((0, (ours, peer)), (40, far)):
                turns = [
                    (take_over(there, blobs, certificates, mine, whole=True), nbdcopy(folder, other))
                    for _ in range(ROUNDS)
                ]
                speeds = (f"{COPY_BYTES / MIB / median(times):.0f}" for times in zip(*turns, strict=True))
                copies.add_row(str(round_trip_ms), *speeds, f"{median(b / a for a, b in turns):.2f}")
    console.print(pauses, copies)
