"""A disk service takes the place of another, as real processes."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from lucos.common.errors import OperationFailed
from lucos.disks.service import control
from lucos.disks.service.succession import replace_service
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.stores.addresses import open_store
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.storage import protocol
from lucos.storage.daemon import ServiceSettings
from support.ports import free_port


@pytest.fixture
def settings(tmp_path: Path) -> Iterator[ServiceSettings]:
    """Of a service that runs, and has the disk `a`."""
    port = free_port()
    store = str(tmp_path / "store")
    with closing(Blobs([open_store(store)])) as blobs, blobs.protecting():
        Catalogue(blobs).add("base", blobs.create(1 << 20))
    settings = ServiceSettings("h1", tmp_path / "guests", tmp_path / "nbd", "127.0.0.1", port, (store,))
    with subprocess.Popen(settings.command()) as first:
        try:
            wait_until(lambda: control.answers(settings.folder), PATIENCE_S, "the service")
            control.ask(settings.folder, protocol.Attach("a", "base", "vm"))
            yield settings
        finally:
            first.kill()
            if pid := control.server_pid(settings.folder):
                os.kill(pid, signal.SIGKILL)


def qemu_io(settings: ServiceSettings, order: str) -> list[str]:
    """It connects once, and fails if nobody is there or the disk is unknown."""
    return ["qemu-io", "-f", "raw", "-c", order, f"nbd+unix:///a?socket={settings.socket}"]


def test_a_client_that_comes_between_two_services_is_served(settings: ServiceSettings) -> None:
    subprocess.run(qemu_io(settings, "write -P 7 0 4k"), check=True)
    old, inode = control.server_pid(settings.folder), settings.socket.stat().st_ino
    assert old

    def is_taken() -> bool:
        return settings.socket.with_suffix(".next").exists() and settings.socket.stat().st_ino != inode

    def is_queued() -> bool:
        return Path("/proc/net/unix").read_text().count(f"{settings.socket}.next") > 1

    def is_stopped() -> bool:
        return "State:\tT" in Path(f"/proc/{old}/status").read_text()

    with ThreadPoolExecutor() as threads:
        os.kill(old, signal.SIGSTOP)
        try:
            wait_until(is_stopped, PATIENCE_S, "the stop of the old service")
            replaced = threads.submit(replace_service, settings.command(), old)
            wait_until(is_taken, PATIENCE_S, "the successor at the socket")
            read = threads.submit(subprocess.run, qemu_io(settings, "read -P 7 0 4k"), check=True)
            wait_until(is_queued, PATIENCE_S, "the client")
        finally:
            os.kill(old, signal.SIGCONT)
        replaced.result()
        read.result()
    assert control.server_pid(settings.folder) not in (old, None)
    subprocess.run(qemu_io(settings, "read -P 7 0 4k"), check=True)


def test_the_service_goes_on_if_its_successor_cannot_start(settings: ServiceSettings) -> None:
    old = control.server_pid(settings.folder)
    assert old
    with pytest.raises(OperationFailed, match="did not start"):
        replace_service(replace(settings, stores=("no-such://store",)).command(), old)
    assert control.server_pid(settings.folder) == old
    subprocess.run(qemu_io(settings, "write 0 4k"), check=True)
