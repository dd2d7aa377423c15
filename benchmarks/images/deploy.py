"""One image on many hosts at once: lazy mirrors that share what they have, against full copies of it."""

from __future__ import annotations

import os
import random
import socket
import tempfile
import time
from pathlib import Path
from threading import Thread

from benchmarks.images.links import Host, hosts
from rich.console import Console
from rich.table import Table

from lucos.disks.mirrors import Mirror
from lucos.images.blobs import Blobs
from lucos.images.peers import Peer, Peers
from lucos.images.stores import FileStore
from lucos.images.stores.chunk_server import ChunkServer, store_handlers
from lucos.images.stores.remote import RemoteStore

HOSTS = 64
IMAGE_MIB, READ_MIB = 256, 16
"""As 64 MiB read of 1 GiB, but smaller, so that full copies end within minutes."""
LINK_MIB_S = 16
COPIED_ONE_BY_ONE = 2
"""Copies made one after the other; more would only take longer, each the same."""
STORE_PORT, COPY_PORT, PEER_PORT = 7001, 7002, 7003

_kept: list[object] = []
"""What a host's process goes on doing between two orders."""


def show_deploy(console: Console) -> None:
    if os.geteuid():
        console.print("deploy is left out: only root can make hosts with links of their own")
        return
    with tempfile.TemporaryDirectory() as name, hosts(HOSTS + 1, LINK_MIB_S) as (origin, *others):
        folder = Path(name)
        blob = origin.run(serve_image, folder)
        for host in others:
            host.begin(take_copies)
        for host in others:
            host.end()
        one_by_one_s = copy_one_by_one(folder, origin, others[:COPIED_ONE_BY_ONE])
        one_by_one_s *= len(others) / COPIED_ONE_BY_ONE
        as_tree_s = copy_as_tree(folder, [origin, *others])
        for host in others:
            host.begin(prepare, host.address, origin.address, [other.address for other in others])
        for host in others:
            host.end()
        first_s, first_mib = boot_all(folder / "first", blob, origin, others)
        later_s, later_mib = boot_all(folder / "later", blob, origin, others)
    title = f"{HOSTS} hosts, links of {LINK_MIB_S} MiB/s, {READ_MIB} MiB read of an image of {IMAGE_MIB} MiB"
    shown = Table(title=title, title_justify="left")
    for column in ("how", "s", "mirrors gain", "store sent"):
        shown.add_column(column, justify="left" if column == "how" else "right")
    one_by_one = f"full copies one after the other ({COPIED_ONE_BY_ONE} measured)"
    shown.add_row(one_by_one, f"{one_by_one_s:.1f}", f"{one_by_one_s / first_s:.1f} times")
    shown.add_row("full copies as a tree", f"{as_tree_s:.1f}", f"{as_tree_s / first_s:.1f} times")
    shown.add_row("mirrors, first boot of the image", f"{first_s:.1f}", "", f"{first_mib:.1f} MiB")
    shown.add_row("mirrors, when its order is learnt", f"{later_s:.1f}", "", f"{later_mib:.1f} MiB")
    console.print(shown)
    for what, met in (
        ("20 times as fast as copies one by one", one_by_one_s >= 20 * first_s),
        ("5 times as fast as copies as a tree", as_tree_s >= 5 * first_s),
        ("the store sends at most 1.5 times what a boot reads", max(first_mib, later_mib) <= 1.5 * READ_MIB),
    ):
        console.print(f"{'met' if met else 'NOT MET'}: {what}")


def boot_all(folder: Path, blob: str, origin: Host, others: list[Host]) -> tuple[float, float]:
    """Seconds until the last host has read all, and MiB that left the store."""
    sent_before = origin.sent_bytes()
    began_s = time.monotonic()
    for host in others:
        host.begin(boot, folder / host.address, blob, working_set())
    elapsed_s = max(host.end() for host in others) - began_s
    sent_mib = (origin.sent_bytes() - sent_before) / 1024**2
    for host in others:
        host.begin(shut_down)
    for host in others:
        host.end()
    return elapsed_s, sent_mib


def copy_one_by_one(folder: Path, origin: Host, others: list[Host]) -> float:
    began_s = time.monotonic()
    for host in others:
        origin.run(copy_to, folder, host.address)
    return time.monotonic() - began_s


def copy_as_tree(folder: Path, everybody: list[Host]) -> float:
    """Whoever has the image sends it to one who has not, until all have it."""
    began_s = time.monotonic()
    having = 1
    while having < len(everybody):
        pairs = list(zip(everybody[:having], everybody[having:], strict=False))
        for sender, receiver in pairs:
            sender.begin(copy_to, folder, receiver.address)
        for sender, _ in pairs:
            sender.end()
        having += len(pairs)
    return time.monotonic() - began_s


def serve_image(folder: Path, size_mib: int = IMAGE_MIB) -> str:
    """Make an image, as a blob and as a file, and serve the blob's store; the blob's id."""
    store = FileStore(folder / "store")
    blobs = Blobs([store])
    blob = blobs.create()
    with (folder / "image").open("wb") as file:
        for _ in range(size_mib):
            data = os.urandom(1024**2)
            file.write(data)
        file.flush()
    blobs.write(blob, 0, (folder / "image").read_bytes())
    _kept.append(ChunkServer("0.0.0.0", STORE_PORT, store_handlers(store)))
    return blob


def take_copies() -> None:
    """Accept copies and throw them away: no disk makes this slower."""
    listener = socket.create_server(("0.0.0.0", COPY_PORT))
    _kept.append(listener)

    def take() -> None:
        buffer = bytearray(1024**2)
        while True:
            sender, _ = listener.accept()
            with sender:
                while sender.recv_into(buffer):
                    pass
                sender.sendall(b"!")

    Thread(target=take, daemon=True).start()


def copy_to(folder: Path, address: str) -> None:
    with socket.create_connection((address, COPY_PORT)) as receiver, (folder / "image").open("rb") as file:
        receiver.sendfile(file)
        receiver.shutdown(socket.SHUT_WR)
        receiver.recv(1)


def prepare(here: str, origin: str, everybody: list[str]) -> None:
    """Start what runs on a host before an image is deployed: its peers' server."""
    peers = Peers(here)
    peers.know(Peer(address, address, PEER_PORT) for address in everybody if address != here)
    _kept[:] = [
        ChunkServer("0.0.0.0", PEER_PORT, peers.handlers),
        peers,
        Blobs([RemoteStore(origin, STORE_PORT)]),
    ]


def boot(folder: Path, blob: str, offsets: list[int]) -> float:
    """Make a mirror and read what a boot reads, one chunk after the other; when that was done."""
    _server, peers, blobs = _kept
    assert isinstance(peers, Peers)
    assert isinstance(blobs, Blobs)
    mirror = Mirror.create(folder, blobs, blobs.open(blob), peers=peers)
    _kept.append(mirror)
    for offset in offsets:
        mirror.ready(offset, 64 * 1024)
    return time.monotonic()


def shut_down() -> None:
    """Close the mirror, which adds what it saw to what is known of the image."""
    mirror = _kept.pop()
    assert isinstance(mirror, Mirror)
    mirror.close()


def working_set(size_mib: int = IMAGE_MIB) -> list[int]:
    """Where a boot reads, in order: runs of 1 MiB all over the disk."""
    runs = random.Random(1).sample(range(size_mib), READ_MIB)
    return [run * 1024**2 + part * 64 * 1024 for run in runs for part in range(16)]
