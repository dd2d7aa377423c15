"""A whole server with the package installed, and the disks of its guests in root's home."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from whole_server import Rack, Server

from guests.debian_disk import bios_disk, quick_disks
from lucos.images.mini import build_mini
from support.stock_debian import run


def guest_disks(folder: Path) -> list[Path]:
    """As one downloads them. `debian` has systemd and cloud-init; `uefi` starts only the guest's agent."""
    build_mini(folder / "mini.raw", progress=print)
    disks = {"debian": bios_disk(), "uefi": quick_disks() / "uefi", "mini": folder / "mini.raw"}
    for name, disk in disks.items():
        run("qemu-img", "convert", "-f", "raw", "-O", "qcow2", disk, folder / f"{name}.qcow2")
    return [folder / f"{name}.qcow2" for name in disks]


@pytest.fixture(scope="session")
def rack() -> Iterator[Rack]:
    with closing(Rack.in_cache()) as rack:
        rack.build(guest_disks(rack.folder))
        yield rack


@pytest.fixture(scope="session")
def h1(rack: Rack) -> Server:
    rack.servers[0].boot()
    return rack.servers[0]
