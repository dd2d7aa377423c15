"""One lab of two hosts for all tests here, which drive it with `luc` as a user does."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from guest_lab import GuestLab

from lucos.lab import lab_down, lab_together, lab_up


@pytest.fixture(scope="session")
def two_hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuestLab]:
    lab = GuestLab(f"g{os.getpid()}", tmp_path_factory.mktemp("guests"))
    try:
        lab_together(lab_up(lab.name, nodes=2, cpus=2.0, memory_mib=2048))
        yield lab
    finally:
        lab_down(lab.name)
        lab.remove_images()


@pytest.fixture
def lab(two_hosts: GuestLab) -> Iterator[GuestLab]:
    yield two_hosts
    print(two_hosts.console()[-3000:])
    two_hosts.attempt("rm", "-y", two_hosts.ve)


@pytest.fixture(scope="session")
def mini(two_hosts: GuestLab) -> Path:
    """The raw disk of the mini guest."""
    disk = two_hosts.file.with_name("mini.raw")
    two_hosts.luc("image", "build", "mini")
    two_hosts.luc("image", "export", "mini", str(disk))
    return disk
