"""A Linux guest in QEMU, with its disk in a shared pool. Run by `make test-nfs`."""

from __future__ import annotations

import socket
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from test_shared_pools import SharedHistory

from lucos.actors.disks import ImageTask, Verb
from lucos.disks.guest.attachment import Attach
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.mini import READY
from lucos.lab.processes import PATIENCE_S, wait_until
from support.images.disk_hosts import Host
from support.storage.nfs import MINI, SHARES

VM = "shop.web"


class Guest:
    def __init__(self, stack: ExitStack, host: Host, disk: str, more: str = "") -> None:
        port, self._console = host.folder / "port", host.folder / "console"
        server = f"server.type=unix,server.path={host.folder}/nbd"
        options = f"""-machine pc,accel=tcg -m 96 -nodefaults -display none -monitor stdio {more}
            -blockdev nbd,{server},export={disk},reconnect-delay=900,node-name=d
            -device virtio-blk-pci,drive=d,werror=stop -serial file:{self._console} -device virtio-serial
            -chardev socket,id=p,path={port},server=on
            -device virtserialport,chardev=p,name=org.lucos.guest.0"""
        command = [
            "qemu-system-x86_64",
            *options.split(),
            "-smbios",
            "type=1,serial=luc.name=a luc.workload=idle",
        ]
        self.qemu = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0))
        stack.callback(self.qemu.kill)
        connection = stack.enter_context(socket.socket(socket.AF_UNIX))
        connection.settimeout(3 * PATIENCE_S)
        wait_until(lambda: not connection.connect_ex(str(port)), PATIENCE_S, "QEMU", poll_s=0.5)
        self.lines = stack.enter_context(connection.makefile("rwb", buffering=0))

    def wait_booted(self) -> Guest:
        assert READY.encode() in self.lines.readline(), self._console.read_text()
        return self

    def ask(self, command: str) -> str:
        self.lines.write(f"{command}\n".encode())
        return self.lines.readline().decode().strip()

    def monitor(self, command: str) -> None:
        assert self.qemu.stdin
        self.qemu.stdin.write(f"{command}\n".encode())


def test_a_guest_migrates_and_fails_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with ExitStack() as stack:
        vm = stack.enter_context(closing(SharedHistory(1, tmp_path, monkeypatch)))
        monkeypatch.setattr("lucos.disks.migration.source.LEAVING_S", PATIENCE_S)
        vm.blobs.write(blob := vm.blobs.create(), 0, MINI.read_bytes())
        Catalogue(vm.blobs).add("mini", blob)
        first, memory = vm.host, tmp_path / "memory"
        first.disks.attach(Attach("a", "mini", VM, replicated=True, pool="nas"))
        second, third = sorted(vm.hosts[1:], key=lambda host: host.name == first.replica("a"))
        source = Guest(stack, first, "a").wait_booted()
        assert source.ask("write note one") == "ok note"
        inode = (vm.on_server(first, "a") / "disk").stat().st_ino

        vm.precopy("a", second)
        first.disks.outgoing.send("a", second.address)
        guest = Guest(stack, second, "a", f"-incoming unix:{memory}")
        wait_until(memory.exists, PATIENCE_S, "the destination", poll_s=0.5)
        source.monitor(f"migrate unix:{memory}")
        assert guest.ask("write moved two") == "ok moved"
        source.monitor("quit")
        assert source.qemu.wait(PATIENCE_S) == 0
        old = vm.on_server(second, "a") / "disk"
        assert old.stat().st_ino == inode
        assert second.replica("a") == third.name
        second.served("a").flush()  # on FAT, the guest's sync sends no flush

        late = b"written-while-cut-off"
        with vm.share.cut_off(second.name):
            guest.lines.write(b"write note " + late + b"\n")
            vm.wait_readable(third, VM)
            third.tasks.change(ImageTask(Verb.PROMOTE, VM, fence="b"))
            third.disks.attach(Attach("c", "mini", VM, again=True, former="b", pool="nas"))
            assert late not in old.read_bytes()
        if SHARES != ["cephfs"]:  # which refuses it
            wait_until(lambda: late in old.read_bytes(), PATIENCE_S, "the delayed write", poll_s=5.0)
        restarted = Guest(stack, third, "c").wait_booted()
        assert [restarted.ask(f"read {name}") for name in ("note", "moved")] == ["ok one", "ok two"]
        assert late not in (vm.on_server(third, "c") / "disk").read_bytes()
