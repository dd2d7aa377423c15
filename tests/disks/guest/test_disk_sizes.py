"""Disks of VMs are larger than their images, and grow under a guest that uses them."""

from __future__ import annotations

import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from test_guests import CHUNK, SIZE, HostOfDisks
from test_guests import blobs as blobs
from test_guests import hosts as hosts

from lucos.common.errors import Refused
from lucos.disks.guest.attachment import Attach
from lucos.disks.mirrors.base import Base
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.mounts import file_system
from lucos.lab.processes import wait_until
from lucos.model.vm.data_disk import disk_bytes

VM = "shop.db"
Pair = tuple[HostOfDisks, HostOfDisks]


class Qemu:
    """A machine without a system, which has a disk as libvirt gives it one."""

    def __init__(self, host: HostOfDisks, disk: str) -> None:
        port = host.folder / "qmp.sock"
        server = {"type": "unix", "path": f"{host.folder}/nbd.sock"}
        nbd = {"driver": "nbd", "server": server, "export": disk, "reconnect-delay": 30, "node-name": "nbd"}
        raw = {"driver": "raw", "file": "nbd", "node-name": "disk"}
        machine = ["-machine", "pc,accel=tcg", "-nodefaults", "-display", "none"]
        disks = ["-blockdev", json.dumps(nbd), "-blockdev", json.dumps(raw)]
        command = [*machine, *disks, "-device", "virtio-blk-pci,drive=disk"]
        self.process = subprocess.Popen(["qemu-system-x86_64", *command, "-qmp", f"unix:{port},server=on"])
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.settimeout(30.0)
        wait_until(lambda: self.socket.connect_ex(str(port)) == 0, 30.0, "QEMU")
        self.lines = self.socket.makefile("rw")
        self.lines.readline()
        self.do("qmp_capabilities")

    def do(self, command: str, **arguments: Any) -> Any:
        self.lines.write(json.dumps({"execute": command, "arguments": arguments}) + "\n")
        self.lines.flush()
        while "event" in (answer := json.loads(self.lines.readline())):
            pass
        return answer["return"]


@contextmanager
def qemu(host: HostOfDisks, disk: str) -> Iterator[Qemu]:
    machine = Qemu(host, disk)
    try:
        yield machine
    finally:
        machine.lines.close()
        machine.socket.close()
        machine.process.kill()
        machine.process.wait()


def test_a_disk_grows_while_its_vm_runs(hosts: Pair) -> None:
    """As `Hotplug` does it: QEMU has to connect again before it takes the size."""
    h1, _ = hosts
    h1.disks.attach(Attach("a", "base", VM))
    with qemu(h1, "a") as machine:
        h1.disks.resize("a", 2 * SIZE)
        machine.do("stop")
        machine.do("cont")
        machine.do("block_resize", **{"node-name": "disk", "size": 2 * SIZE})
        (disk,) = [node for node in machine.do("query-named-block-nodes") if node["node-name"] == "disk"]
        assert disk["image"]["virtual-size"] == 2 * SIZE


@pytest.mark.slow
def test_the_largest_disk_fits_on_ext4_and_a_larger_one_changes_nothing(hosts: Pair, blobs: Blobs) -> None:
    h1, _ = hosts
    if file_system(h1.folder) != "ext4":
        pytest.skip("the temporary folder is not on ext4")
    with blobs.protecting():
        Catalogue(blobs).add("empty", blobs.create(2**20))
    h1.disks.attach(Attach("a", "empty", VM))
    with pytest.raises(Refused, match="holds no file of"):
        h1.disks.resize("a", 16 << 40)
    assert h1.disks.mirror("a").size_bytes == 2**20
    h1.disks.resize("a", disk_bytes(16384))
    assert h1.disks.mirror("a").size_bytes > disk_bytes(16383)


def test_what_was_written_before_and_after_is_kept(hosts: Pair) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", VM))
    h1.write("a", 2)
    h1.disks.resize("a", 2 * SIZE)
    assert h1.read("a") == bytes([2]) * CHUNK + bytes([1]) * 7 * CHUNK + bytes(2 * SIZE - 8 * CHUNK)
    h1.qemu("a", f"write -P 3 {2 * SIZE - CHUNK} {CHUNK}")
    h1.end("a", VM)
    h2.disks.attach(Attach("b", "base", VM, again=True, size_bytes=2 * SIZE))
    assert h2.has("b", 2, 0)
    assert h2.has("b", 3, 2 * SIZE // CHUNK - 1)
    with pytest.raises(Refused, match="only grow"):
        h2.disks.resize("b", SIZE)
    assert h2.has("b", 3, 2 * SIZE // CHUNK - 1)


def test_a_disk_begins_larger_than_its_image(hosts: Pair, blobs: Blobs) -> None:
    h1, _ = hosts
    odd = SIZE + 512  # ends within a chunk
    with blobs.protecting():
        blob = blobs.create(odd, chunk_bytes=CHUNK)
        blobs.write(blob, odd - 512, b"\5" * 512)
        Catalogue(blobs).add("odd", blob)
    h1.disks.attach(Attach("a", "odd", VM, size_bytes=2 * SIZE))
    assert h1.read("a") == bytes(SIZE) + b"\5" * 512 + bytes(SIZE - 512)
    with pytest.raises(Refused, match="its image odd has"):
        h1.disks.attach(Attach("b", "odd", "shop.web", size_bytes=SIZE))


def test_a_disk_that_was_left_here_grows_as_its_vm_starts(hosts: Pair) -> None:
    h1, _ = hosts
    h1.disks.attach(Attach("a", "base", VM))
    h1.write("a", 2)
    h1.disks.end("a", VM)
    h1.disks.attach(Attach("b", "base", VM, again=True, former="a", size_bytes=2 * SIZE))
    assert len(h1.read("b")) == 2 * SIZE
    assert h1.has("b", 2, 0)


def test_a_disk_that_grew_in_the_store_alone_is_kept_and_grows_again(
    hosts: Pair, blobs: Blobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answer of the store was lost, and with it that the disk has grown."""
    h1, _ = hosts
    with blobs.protecting():
        Catalogue(blobs).add("odd", blobs.create(SIZE + 512, chunk_bytes=CHUNK))
    h1.disks.attach(Attach("a", "odd", VM))
    h1.disks.prepare("a", VM, "odd")

    def lost(*_: object) -> None:
        raise Refused("its answer was lost")

    with monkeypatch.context() as patch:
        patch.setattr(Base, "move", lost)
        with pytest.raises(Refused, match="lost"):
            h1.disks.resize("a", 2 * SIZE)
    h1.qemu("a", f"write -P 6 {SIZE} 512")
    version = h1.checkpoint("a", VM)
    assert blobs.read(Catalogue(blobs).get(VM).blob, version, SIZE, CHUNK) == b"\6" * 512 + bytes(CHUNK - 512)
    assert len(h1.read("a")) == SIZE + 512
    h1.disks.resize("a", 2 * SIZE)
    assert h1.read("a")[SIZE:] == b"\6" * 512 + bytes(SIZE - 512)
