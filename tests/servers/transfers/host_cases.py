"""Long operations that move VMs and their data between hosts, or between the drives of a host."""

import os
import shlex
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event, Thread

from debian_guest import WEB, downloading, fetch
from loaded_servers import MEMORY
from machines import run
from store_cases import imported
from waves import Command, wave

from guests.debian_disk import lean_disk
from lucos.api import requests

DEBIAN = f"""\
[[vm.card]]
lan = "office"
address = "{WEB}/24"

[[disk]]
name = "orders"
vm = "db"
size_gib = 2

[[publish]]
port = 8000
to = "db"

[cloud-init]
"""
# Confirms each numbered order to its client once the order is on the data disk.
SERVER = """
import itertools, os, socket, threading, time

def serve(client, file):
    with open(file, "wb", 0) as orders:
        for number in itertools.count():
            orders.write(line := f"{number} {os.urandom(16).hex()}\\n".encode())
            os.fsync(orders)
            client.sendall(line)
            time.sleep(0.4)

server = socket.create_server(("", 8000))
for count in itertools.count():
    threading.Thread(target=serve, args=(server.accept()[0], f"/srv/orders{count}")).start()
"""


@wave(hosts=3)
def debian(luc):
    luc.create("h2", "h3", options="--lan office=host0")
    yield
    yield luc.throttle(4)


@debian.case(requests.Migrate, requests.Evacuate)
def migrate_a_server_and_drain_its_host(luc, size_mib):
    run("cp", "--sparse=always", lean_disk(), luc.home() / "debian.raw")
    luc.sh("h1", "luc image import debian.raw --name debian; rm debian.raw")
    settings = {"image": "debian", "memory_mib": 384, "more": DEBIAN}
    luc.run("shop", "h1", **settings)
    disk = "/dev/disk/by-id/virtio-orders"
    luc.in_guest("shop", f"mkfs.ext4 -q {disk} && mount {disk} /srv")
    data = [luc.fill("shop", size_mib, "/data"), luc.fill("shop", 2 * size_mib, "/srv/data")]
    luc.in_guest("shop", f"systemd-run python3 -c {shlex.quote(SERVER)}")
    luc.in_guest("shop", "until ss -ltn | grep -q :8000; do sleep 1; done")
    luc.luc("h1", "apply --yes", luc.describe("shop", **settings))
    ways = {"published port": luc.machines["h3"].address, "LAN address": WEB}
    with ExitStack() as stack:
        clients = [stack.enter_context(downloading(way, fetch(luc, ways[way], 8000))) for way in ways]
        yield Command("h3", "migrate shop.db h2")
        assert luc.host_of("shop") == "h2"
        luc.throttle(40)
        luc.sh("h1", "luc host drain h2")
        luc.throttle(None)
        assert luc.host_of("shop") != "h2"
    luc.machines["h2"].cut()
    luc.in_guest("shop", "sync; echo 3 >/proc/sys/vm/drop_caches")
    for each in data:
        luc.check("shop", each)
    stored = set(luc.in_guest("shop", "cat /srv/orders*").encode().splitlines())
    assert {line.strip() for confirmed in clients for _, line in confirmed} <= stored


@wave(hosts=2)
def migrations(luc):
    luc.create("h2")
    yield
    yield luc.throttle(2)


def moved(luc, name, hosts, size_mib, command, **settings):
    """The command takes a running VM from the first of two hosts to the second."""
    data, boot = luc.run_filled(name, hosts, size_mib, **settings), luc.boot_id(name)
    yield command
    assert (luc.host_of(name), luc.boot_id(name)) == (hosts.split()[1], boot)
    luc.check_vm(name, data)


@migrations.case(requests.Migrate)
def migrate_memory(luc, size_mib):
    yield from moved(luc, "cache", "h2 h1", size_mib, Command("h1", "migrate cache.db h1"), file=MEMORY)


@migrations.case(requests.Apply)
def apply_a_rule(luc, size_mib):
    data = luc.run_filled("ruled", "h1", size_mib)
    yield Command("h1", f"apply --yes {luc.describe('ruled', 'h2')}")
    assert luc.host_of("ruled") == "h2"
    luc.check_vm("ruled", data)


@migrations.case(requests.ApplyRules)
def rules_apply(luc, size_mib):
    data = luc.run_filled("banned", "h2 h1", size_mib)
    (luc.home() / "site.plasma").write_text("ban($banned, {@h2});\n")
    yield Command("h1", "rules apply site.plasma --yes")
    assert luc.host_of("banned") == "h1"
    luc.check_vm("banned", data)


@migrations.case(requests.Start, requests.Run)
def start_on_another_host(luc, size_mib):
    def pending():
        row = luc.disk("cold")
        return "h1" in row.hosts and row.safety

    data = luc.run_filled("cold", "h1", size_mib)
    luc.describe("cold", "h2")
    yield Command("h1", "stop cold && luc run cold.luc", pending)
    assert luc.host_of("cold") == "h2"
    luc.check_vm("cold", data)


@wave(hosts=2)
def drain(luc):
    """A plan holds its hosts, so beside another plan a drain would only wait."""
    luc.create("h2")
    yield
    yield luc.throttle(1.5)


@drain.case(requests.Drain, requests.Evacuate)
def host_drain(luc, size_mib):
    yield from moved(luc, "tenant", "h1 h2", size_mib, Command("h2", "host drain h1"))


@wave(hosts=3)
def reboot(luc):
    luc.create("h2", "h3")
    yield
    yield luc.throttle(1.5)


@reboot.case(requests.RestartHost, requests.RebootHost)
def host_reboot(luc, size_mib):
    machine = luc.machines["h3"]
    with restarting(machine):
        init = machine.init
        yield from moved(luc, "lodger", "h3 h2", size_mib, Command("h2", "host reboot h3 --yes"))
        assert machine.init != init


@contextmanager
def restarting(machine):
    """These machines stay off when they reboot."""

    def watch():
        while not over.wait(1.0):
            if machine.init is None:
                machine.cut()
                machine.start()
                machine.wait()

    over, thread = Event(), Thread(target=watch)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


class SlowDrives:
    """Two drives of a host, `old` and `new`. The first is slow to read, and the second has the outage."""

    def __init__(self, machine):
        self._machine = machine
        self._old, self._new = machine.root / "mnt/old", machine.root / "mnt/new"
        for place in (self._old, self._new):
            place.mkdir()
            run("mkfs.ext4", "-q", file := machine.root.with_name(f"{place.name}.img"), "8G")
            run("mount", "-o", "loop", file, place)
        machine.reboot()

    def throttle(self, mbit):
        for path in filter(Path.is_file, self._old.rglob("disk*") if mbit else ()):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        self._machine.throttle_reads(self._old, mbit)

    @contextmanager
    def outage(self):
        run("fsfreeze", "--freeze", self._new)
        try:
            yield
        finally:
            run("fsfreeze", "--unfreeze", self._new)


@wave(hosts=3)
def retirement(luc):
    """h3 joins when the others have both copies of all data, so it gets all that h2 stores."""
    drives = SlowDrives(luc.machines["h1"])
    luc.create("h2")
    yield
    luc.join("h3")
    drives.throttle(1.5)
    yield [drives, *luc.throttle(1.5)]


@retirement.case(requests.Depart)
def cluster_leave(luc, size_mib):
    data = imported(luc, "kept", 2 * size_mib)
    yield Command("h2", "cluster leave --yes")
    luc.luc("h3", "image verify")
    luc.check_image("kept", data, "h3")


@retirement.case(requests.DrainPool)
def pool_drain(luc, size_mib):
    for pool in ("old", "new"):
        luc.luc("h1", f"pool add {pool} /mnt/{pool} --host h1")
    data = luc.run_filled("pooled", "h1", size_mib, more='pool = "old"')
    yield Command("h1", "pool drain old --host h1 --to new")
    luc.luc("h1", "pool rm old --host h1")
    luc.check_vm("pooled", data)
