"""Power cuts of two whole servers with a replicated disk. Unlike a kill, they lose the page cache.

Each server runs the package's disk service. The image store and the guest are outside, so that they outlast
both servers: the guest is a client of NBD, through ssh.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from random import Random
from shlex import join
from threading import Event, Thread

import pytest
from whole_server import NETWORK, PATIENCE_S, Rack, Server

from lucos.actors.keeping import ImageTask, LocalDisk, Verb
from lucos.disks.nbd import protocol as wire
from lucos.disks.service import control
from lucos.images.peers import Peer
from lucos.lab.processes import wait_until
from lucos.storage import protocol
from lucos.storage.daemon import ServiceSettings
from support.images.nbd_client import Client

VOLUME, PORT = "orders+disk", 7000
STORE = f"luc://{NETWORK}.254:{PORT}"
HOME = Path("/var/lib/cuts")
BLOCK, SIZE_BYTES = 4096, 1 << 30
PLACES = [at for start in range(0, SIZE_BYTES, 200 << 20) for at in range(start, start + 200 * BLOCK, BLOCK)]
"""In several chunks and regions, some of which are written in part only."""
CUTS = ("both", "replica", "both", "host, which returns", "both", "host")


class Host:
    def __init__(self, server: Server) -> None:
        self.server, self.name = server, server.name
        self._near = server.rack.folder / f"{server.name}-sockets"
        self._near.mkdir()

    def boot(self) -> None:
        server = self.server
        settings = ServiceSettings(self.name, HOME / "guests", HOME / "nbd", server.address, PORT, (STORE,))
        server.boot()
        server.sh(f"systemd-run -qp Type=notify {join(['/opt/luc/bin/python', *settings.command()[1:]])}")
        server.forward(self._near / control.NAME, settings.folder / control.NAME)
        server.forward(self._near / "nbd", settings.socket)
        others = [each for each in server.rack.servers if each is not server]
        self.ask(protocol.Know([Peer(it.name, it.address, PORT) for it in others]))

    def ask(self, request: control.Request):
        return control.ask(self._near, request)

    def disks(self) -> dict[str, LocalDisk]:
        return {disk.disk: disk for disk in self.ask(protocol.ListDisks())[0]}

    def attach(self, disk: str, former: str = "") -> None:
        self.ask(
            protocol.Attach(disk=disk, image=VOLUME, vm=VOLUME, again=True, former=former, replicated=True)
        )

    def guest(self, disk: str) -> Client:
        client = Client(str(self._near / "nbd"))
        client.sock.settimeout(PATIENCE_S)
        client.choose(disk)
        return client


class Guest:
    """Writes numbered blocks. `may` has the numbers that each place may hold after a power cut."""

    def __init__(self) -> None:
        self.may = {place: {0} for place in PLACES}
        self.acknowledged = 0
        self._chance, self._numbers = Random(1), count(1)

    def write(self, client: Client, enough: Event) -> None:
        unflushed: dict[int, int] = {}
        with client, suppress(OSError, EOFError):  # the power cut
            while not enough.is_set():
                place, number = self._chance.choice(PLACES), next(self._numbers)
                self.may[place].add(number)
                how = self._chance.choice(("fua", "flush", "later", "later"))
                command = wire.WRITE | (wire.FUA if how == "fua" else 0)
                if client.ask(command, place, BLOCK, number.to_bytes(8) * (BLOCK // 8)).error:
                    return
                unflushed[place] = number
                if how == "flush" and client.ask(wire.FLUSH, 0, 0).error:
                    return
                for at in {"fua": [place], "flush": [*unflushed], "later": []}[how]:
                    self.may[at] = {unflushed.pop(at)}
                    self.acknowledged += 1

    def check(self, client: Client) -> None:
        """What it reads has to stay, too, once it has flushed."""
        with client:
            for place, may in self.may.items():
                data = client.ask(wire.READ, place, BLOCK).data
                assert data in [number.to_bytes(8) * (BLOCK // 8) for number in may], (place, data[:8], may)
                self.may[place] = {int.from_bytes(data[:8])}
            assert client.ask(wire.FLUSH, 0, 0).error == 0


@pytest.fixture
def store(bare_rack: Rack) -> Iterator[None]:
    home = bare_rack.folder / "store"
    settings = ServiceSettings(
        "store", home / "guests", home / "nbd", f"{NETWORK}.254", PORT, (STORE,), offered=home / "images"
    )
    with subprocess.Popen(bare_rack.outside(*settings.command())) as service:
        try:
            wait_until(lambda: control.answers(settings.folder), PATIENCE_S, "the store")
            yield
        finally:
            service.kill()


@pytest.fixture
def bare_rack() -> Iterator[Rack]:
    with closing(Rack.in_cache()) as rack:
        rack.build([])
        yield rack


def test_no_acknowledged_write_is_lost(bare_rack: Rack, store: None) -> None:
    host, other = map(Host, bare_rack.servers)
    guest, names = Guest(), (f"disk{number}" for number in count(1))

    def wait(condition, what: str) -> None:
        wait_until(condition, PATIENCE_S, what, poll_s=0.5)

    def write_some(more: int) -> None:
        wanted = guest.acknowledged + more
        wait(lambda: guest.acknowledged >= wanted or not writer.is_alive(), "writes")
        assert writer.is_alive(), "a write has failed"

    for each in (host, other):
        each.boot()
    host.ask(protocol.Make(disk=VOLUME, size_bytes=SIZE_BYTES))
    host.attach(disk := next(names))
    for cut in CUTS:
        wait(lambda host=host, disk=disk: host.disks()[disk].replica, "the replica")
        enough = Event()
        (writer := Thread(target=guest.write, args=(host.guest(disk), enough), daemon=True)).start()
        write_some(300)
        for each in {"both": (host, other), "replica": (other,)}.get(cut, (host,)):
            each.server.cut()
        if cut in ("both", "replica"):
            other.boot()
        if cut == "replica":
            write_some(100)
        enough.set()
        writer.join()
        if cut == "host, which returns":
            host.boot()
        elif cut != "replica":
            fence, lost, host, other = next(names), disk, other, host
            assert host.ask(protocol.Change(ImageTask(Verb.PROMOTE, VOLUME, fence=fence)))[1] == (host.name,)
            host.attach(disk := next(names), fence)
            if cut != CUTS[-1]:
                other.boot()
                other.ask(protocol.Shut(lost))
                other.ask(protocol.Drop(lost))
        guest.check(host.guest(disk))
        print(f"after the power cut of {cut}: none of {guest.acknowledged} acknowledged writes is lost")
