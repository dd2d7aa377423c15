"""Guests that do not come up say why, healthy ones never do, and a screen follows its VM."""

from __future__ import annotations

import json
import re
import signal
import socket
import struct
import subprocess
import sys
from pathlib import Path

import pytest
from debian_disk import bios_disk, uefi_disk
from guest_lab import BOOT_S, GuestLab
from PIL import Image

from lucos.api.client import Client
from lucos.lab.processes import run, wait_until
from lucos.lab.record import read_record
from lucos.screens.rfb import Screen

pytestmark = pytest.mark.lab

NO_ROOT = "kernel panic: VFS: Unable to mount root fs"


def trouble(lab: GuestLab) -> str:
    def row() -> dict[str, str]:
        return json.loads(lab.luc("info", "web", "-o", "json"))["row"]

    wait_until(lambda: row()["state"] == "stuck", BOOT_S, "a stuck guest", poll_s=5.0)
    return row()["trouble"]


def events(lab: GuestLab, kind: str) -> list[dict[str, str]]:
    found = map(json.loads, lab.luc("events", "-o", "json").splitlines())
    return [event for event in found if event["kind"] == kind and event["subject"].startswith(f"{lab.ve}.")]


def edited(lab: GuestLab, disk: Path, file: str, text: str, at: str = "") -> str:
    """An image of `disk` with another configuration of its boot loader."""
    copy = lab.file.with_name(f"{abs(hash(text))}.raw")
    run(["cp", "--sparse=always", str(disk), str(copy)])
    subprocess.run(
        ["mcopy", "-o", "-i", f"{copy}{at}", "-", f"::{file}"], input=f"{text}\n".encode(), check=True
    )
    image = lab.image(copy)
    copy.unlink()
    return image


def boot_sector(lab: GuestLab, code: bytes) -> str:
    disk = lab.file.with_name(f"sector{code.hex()}.raw")
    disk.write_bytes((code and code.ljust(510, b"\0") + b"\x55\xaa").ljust(2**20, b"\0"))
    return lab.image(disk)


def test_no_boot_device(lab: GuestLab, tmp_path: Path) -> None:
    lab.run(image=boot_sector(lab, b""))
    assert trouble(lab) == "no boot device"
    assert f"{lab.ve}.web: no boot device" in lab.luc("ps")
    (event,) = events(lab, "vm.stuck")
    kept = read_record(lab.name).host(event["node"]).root_dir / event["text"].partition(": /")[2]
    lab.luc("screen", "web", "-o", str(tmp_path / "shot.png"))
    for file in (kept, tmp_path / "shot.png"):
        with Image.open(file) as picture:
            assert picture.getbbox()


def test_firmware_shell_also_after_a_move(lab: GuestLab) -> None:
    lab.run(image=boot_sector(lab, b""), firmware="uefi", memory_mib=256)
    assert trouble(lab) == "firmware shell"
    lab.move()
    assert trouble(lab) == "firmware shell"


@pytest.mark.parametrize("options", ["quiet", "quiet console=ttyS0 panic=1"], ids=["stays", "loops"])
def test_kernel_panic(options: str, lab: GuestLab, mini: Path) -> None:
    lab.run(image=edited(lab, mini, "syslinux.cfg", f"DEFAULT vmlinuz {options}"))
    assert trouble(lab).startswith(NO_ROOT)


@pytest.mark.parametrize(
    ("script", "cause"),
    [("", "boot loader prompt"), ("linux /vmlinuz quiet\nboot", NO_ROOT)],
    ids=["grub", "framebuffer"],
)
def test_debian_by_uefi(script: str, cause: str, lab: GuestLab) -> None:
    lab.run(image=edited(lab, uefi_disk(), "EFI/debian/grub.cfg", script, "@@1M"), memory_mib=384)
    assert trouble(lab).startswith(cause)


def test_secure_boot_refuses_an_unsigned_boot_loader(lab: GuestLab, tmp_path: Path) -> None:
    """Only shim knows Debian's key, so the firmware does not trust GRUB."""
    disk = tmp_path / "unsigned.raw"
    run(["mformat", "-C", "-T", "32768", "-i", str(disk), "::"])
    run(["mmd", "-i", str(disk), "::EFI", "::EFI/BOOT"])
    run(["mcopy", "-i", f"{uefi_disk()}@@1M", "::EFI/debian/grubx64.efi", f"{tmp_path}/BOOTX64.EFI"])
    run(["mcopy", "-i", str(disk), f"{tmp_path}/BOOTX64.EFI", "::EFI/BOOT"])
    lab.run("[network]", image=lab.image(disk), firmware="secure-boot", memory_mib=256)
    assert trouble(lab) == "refused by secure boot"


def test_no_root_file_system(lab: GuestLab) -> None:
    line = "DEFAULT vmlinuz initrd=initrd.img quiet root=/dev/sdz1"
    lab.run(image=edited(lab, bios_disk(), "syslinux.cfg", line, "@@1M"), memory_mib=256)
    assert trouble(lab) == "no root file system"


def test_a_spinning_boot_loader_beside_a_busy_guest_that_looks_stuck(lab: GuestLab, mini: Path) -> None:
    line = 'DEFAULT vmlinuz initrd=initrd quiet rdinit=/bin/sh -- -c "echo Shell\\>; while :; do :; done"'
    healthy = f'[[vm]]\nname = "busy"\nmemory_mib = 96\nimage = "{edited(lab, mini, "syslinux.cfg", line)}"\n'
    lab.run(healthy, image=boot_sector(lab, b"\xeb\xfe"))  # jmp $
    assert trouble(lab) == "boot loader hangs"
    with (screen := Screen(*Client(lab.environment["LUC_SOCKET"]).screen("busy"))).socket:
        assert screen.picture().text().endswith("Shell>")
    assert {event["subject"] for event in events(lab, "vm.stuck")} == {f"{lab.ve}.web"}


def test_a_user_repairs_a_guest_at_its_screen_while_it_moves(lab: GuestLab, mini: Path) -> None:
    lab.run(
        image=edited(lab, mini, "syslinux.cfg", "PROMPT 1\nLABEL abc\nKERNEL vmlinuz\nAPPEND initrd=initrd")
    )
    assert trouble(lab) == "boot loader prompt"
    command = [sys.executable, "-m", "lucos.cli", "screen", "web"]
    with (
        subprocess.Popen(
            command, env=lab.environment | {"DISPLAY": ""}, stderr=subprocess.PIPE, text=True
        ) as luc,
        socket.socket(socket.AF_UNIX) as line,
    ):
        try:
            line.settimeout(BOOT_S)
            line.connect(next(found[1] for said in luc.stderr if (found := re.search(r"5900:(\S+)", said))))
            viewer = Screen(line)

            def press(key: int, shown: str) -> None:
                viewer.picture()
                viewer.send(b"".join(struct.pack(">BBxxI", 4, down, key) for down in (1, 0)))
                wait_until(lambda: shown in viewer.picture().text(), 60.0, shown)

            press(ord("a"), "boot: a")
            lab.move()
            press(ord("b"), "boot: ab")
            lab.move()
            press(ord("c"), "boot: abc")
            assert trouble(lab) == "boot loader prompt"
            press(0xFF0D, "")  # Enter
            assert lab.sh("echo up") == "up"
        finally:
            luc.send_signal(signal.SIGINT)
    wait_until(lambda: bool(events(lab, "vm.unstuck")), 120.0, "vm.unstuck", poll_s=3.0)
