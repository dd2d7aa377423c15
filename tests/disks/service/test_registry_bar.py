"""A guest flushes a replicated disk while a site split switches its hosts, one after the other."""

import os
import signal
import subprocess
from contextlib import ExitStack, closing
from select import select

import pytest
from msgspec.structs import replace

from lucos.common.syscalls import pidfd_open
from lucos.disks.nbd.faults import ExportHealth
from lucos.disks.replicas import primary
from lucos.disks.service import control
from lucos.disks.service.succession import replace_service
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.peers import Peer
from lucos.images.stores.addresses import SHARED
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.storage import protocol
from lucos.storage.registry_bar import BAR
from lucos.storage.settings import ServiceSettings
from support.etcd_members import EtcdMembers
from support.ports import free_port


def stop(host):
    """The workers still answer when the control socket has gone, so this waits for the process."""
    if pid := control.server_pid(host.folder):
        with open(pidfd_open(pid)) as process:
            os.kill(pid, signal.SIGTERM)
            assert select([process], [], [], PATIENCE_S)[0]


@pytest.fixture
def hosts(tmp_path):
    """Real disk services on a real etcd. h1 serves the disk `a`, and h2 has its replica."""
    with ExitStack() as stack:
        stack.callback((etcd := EtcdMembers(tmp_path, (1,))).stop)
        etcd.start()
        etcd.wait()
        found = []
        for node in ("h1", "h2"):
            (state := tmp_path / node).mkdir()
            host = ServiceSettings(node, state / "guests", state / "nbd", "127.0.0.1", free_port(), (SHARED,))
            found.append(host := replace(host, offered=state / "store", registry=tuple(etcd.endpoints)))
            stack.callback(stack.enter_context(subprocess.Popen(host.command())).kill)
            stack.callback(stop, host)
            wait_until(lambda host=host: control.answers(host.folder), PATIENCE_S, node)
        h1, h2 = found
        control.ask(h1.folder, protocol.Know([Peer(h2.node, h2.listen, h2.port)]))
        with closing(h1.open_blobs()) as blobs, blobs.protecting():
            Catalogue(blobs).add("base", blobs.create(1 << 20))
        control.ask(h1.folder, protocol.Attach("a", "base", "vm", replicated=True))
        wait_until(lambda: control.ask(h1.folder, protocol.Replicas(["a"])) == "h2", PATIENCE_S, "a replica")
        yield h1, h2


def qemu_io(host, *orders):
    options = f"driver=nbd,server.type=unix,server.path={host.socket},export=a,reconnect-delay=300"
    return ["qemu-io", "--image-opts", *(f"--cmd={order}" for order in orders), options]


def test_a_flush_that_needs_the_registry_waits_for_the_next_service(hosts):
    h1, h2 = hosts
    (bar := h1.folder.with_name(BAR)).touch()
    stop(h2)  # with the site's new keys, it would refuse h1

    def is_held():
        assert guest.poll() is None, "the guest got an answer"
        health = control.ask(h1.folder, protocol.Health()).get("a", ExportHealth())
        return health.waiting_s > primary.PATIENCE_S + 1

    with subprocess.Popen(qemu_io(h1, "write -P 7 0 4k", "flush")) as guest:
        try:
            wait_until(is_held, PATIENCE_S, "a flush that outlasts the wait for its replica")
            bar.write_text("\n".join(h1.registry))
            replace_service(h1.command(), control.server_pid(h1.folder))
            assert guest.wait(PATIENCE_S) == 0
        finally:
            guest.kill()
    assert control.ask(h1.folder, protocol.Health())["a"].fault is None
    assert "at risk" in control.ask(h1.folder, protocol.Replicas(["a"]))
    subprocess.run(qemu_io(h1, "read -P 7 0 4k"), check=True)
