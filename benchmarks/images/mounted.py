"""A disk mounted through FUSE, beside the local file that its mirror keeps."""

from __future__ import annotations

import os
from multiprocessing import get_context
from multiprocessing.synchronize import Event
from pathlib import Path

from benchmarks.images.store import MIB, compare, random_chunks, store
from rich.console import Console

from lucos.disks.fuse.filesystem import mount
from lucos.images.blobs import CHUNK_BYTES, Blobs
from lucos.images.stores import FileStore

SIZE_BYTES = 256 * MIB


def serve(folder: Path, blob: str, mounted: Event) -> None:
    names = {"image": blob}
    blobs = Blobs([FileStore(folder / "store")])
    mount(folder / "mnt", blobs, names, folder / "mirrors", writable=True, mounted=mounted.set)
    blobs.close()


def show_fuse(console: Console) -> None:
    """All of a warm mirror read and written in order, 1 MiB at a time."""
    buffer = memoryview(bytearray(MIB))

    def read(fd: int) -> None:
        for offset in range(0, SIZE_BYTES, MIB):
            os.preadv(fd, [buffer], offset)

    def read_mounted(fd: int) -> None:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)  # what the kernel has it would not ask for
        read(fd)

    def write(fd: int) -> None:
        for offset in range(0, SIZE_BYTES, MIB):
            os.pwritev(fd, [buffer], offset)

    with store() as (blobs, folder):
        blob = blobs.create(SIZE_BYTES)
        blobs.commit(blob, random_chunks(SIZE_BYTES // CHUNK_BYTES), base=1)
        (folder / "mnt").mkdir()
        context = get_context("spawn")
        mounted = context.Event()
        server = context.Process(target=serve, args=(folder, blob, mounted))
        server.start()
        try:
            if not mounted.wait(30):
                raise RuntimeError("nothing was mounted in 30 s")
            disk = os.open(folder / "mnt" / "image" / "2", os.O_RDWR)
            (path,) = (folder / "mirrors").glob("*/*/disk")
            file = os.open(path, os.O_RDWR)
            read(disk)
            for what, peer, ours in (
                ("read", lambda: read(file), lambda: read_mounted(disk)),
                ("written", lambda: write(file), lambda: write(disk)),
            ):
                title = f"{SIZE_BYTES // MIB} MiB {what} in order"
                ratio = compare(console, title, ("local file", peer), ("FUSE", ours))
                console.print(f"{ratio:.2f} of the speed of the file")
            os.close(disk)
            os.close(file)
        finally:
            server.terminate()
            server.join()
