"""Real disk services on loopback, each with a worker for each VM."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random

from lucos.actors.disks import LocalDisk
from lucos.cluster.pki import create_authority, issue_certificate
from lucos.disks.nbd import protocol as nbd
from lucos.disks.service import control
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.peers import Peer
from lucos.images.stores.addresses import open_store
from lucos.images.stores.wire import Certificates
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.storage import protocol
from lucos.storage.settings import ServiceSettings
from support.images.nbd_client import Client
from support.ports import free_port

BLOCK, BLOCKS = 4096, 256
IMAGE = Random(1).randbytes(BLOCK * BLOCKS)
PROGRAM = """
from lucos.storage import daemon
from lucos.storage.workers import owners
{}
daemon.main()
"""


class Service:
    def __init__(self, folder: Path, name: str, changes: str = "", tls: bool = False) -> None:
        self.peer = Peer(name, "127.0.0.1", free_port())
        guests, store = folder / name / "guests", str(folder / "store")
        files = (
            Certificates(folder / "ca.pem", *issue_certificate(folder, name, ["127.0.0.1"])) if tls else None
        )
        self.settings = ServiceSettings(
            name, guests, folder / f"{name}.nbd", "127.0.0.1", self.peer.port, (store,), certificates=files
        )
        self._program = PROGRAM.format(changes)
        self.start()

    def start(self) -> None:
        self.process = subprocess.Popen([sys.executable, "-c", self._program, self.settings.command()[-1]])
        wait_until(lambda: control.answers(self.settings.folder), PATIENCE_S, "the service")

    def close(self) -> None:
        self.process.kill()
        self.process.wait()

    def ask(self, request):
        return control.ask(self.settings.folder, request, PATIENCE_S)

    def attach(self, disk: str, vm: str = "", **options) -> None:
        self.ask(protocol.Attach(disk, "base", vm or f"shop.{disk}", **options))

    def pids(self) -> dict[str, int]:
        return self.ask(protocol.Workers())

    def listed(self) -> dict[str, LocalDisk]:
        return {it.disk: it for it in self.ask(protocol.ListDisks())[0]}

    def kill_worker(self, disk: str) -> None:
        os.kill(old := self.pids()[disk], signal.SIGKILL)
        wait_until(lambda: self.pids()[disk] not in (0, old), PATIENCE_S, "a new worker")

    def wait_replica(self, disk: str) -> None:
        wait_until(lambda: self.listed()[disk].replica, PATIENCE_S, "the replica")

    @contextmanager
    def guest(self, disk: str) -> Iterator[Client]:
        with Client(str(self.settings.socket)) as guest:
            guest.sock.settimeout(PATIENCE_S)
            guest.choose(disk)
            yield guest

    def write(self, disk: str, block: int, value: int) -> None:
        with self.guest(disk) as guest:
            write(guest, block, value)

    def read(self, disk: str, block: int) -> bytes:
        with self.guest(disk) as guest:
            return guest.ask(nbd.READ, block * BLOCK, BLOCK).data


def filled(value: int) -> bytes:
    return value.to_bytes(4) * (BLOCK // 4)


def write(guest: Client, block: int, value: int) -> None:
    assert not (guest.ask(nbd.WRITE, block * BLOCK, BLOCK, filled(value)).error)
    assert not (guest.ask(nbd.FLUSH).error)


@contextmanager
def services(folder: Path, number: int, changes: str = "", *, tls: bool = False) -> Iterator[list[Service]]:
    with closing(Blobs([open_store(str(folder / "store"))])) as blobs, blobs.protecting():
        blobs.write(blob := blobs.create(), 0, IMAGE)
        Catalogue(blobs).add("base", blob)
    if tls:
        create_authority(folder)
    with ExitStack() as stack:
        found = [stack.enter_context(closing(Service(folder, f"h{n}", changes, tls))) for n in range(number)]
        for each in found:
            each.ask(protocol.Know([it.peer for it in found if it is not each]))
        yield found
