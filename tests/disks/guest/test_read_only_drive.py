"""The drive with the disks turns read-only under a running VM."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from test_guests import HostOfDisks
from test_guests import blobs as blobs
from test_guests import hosts as hosts

from lucos.common.errors import OperationFailed
from lucos.disks.guest.attachment import Attach
from lucos.disks.service import control
from lucos.storage import protocol

pytestmark = pytest.mark.lab


@contextmanager
def read_only(folder: Path) -> Iterator[None]:
    subprocess.run(["mount", "--bind", "-o", "ro", folder, folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


def test_no_move_begins_whose_disk_could_not_follow(hosts: tuple[HostOfDisks, HostOfDisks]) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", "shop.db"))
    h1.write("a", 2)
    with read_only(h1.folder / "disks"):
        for begin in (h1.disks.outgoing.precopy, h1.disks.outgoing.send):
            with pytest.raises(OperationFailed, match="takes no writes"):
                begin("a", h2.address)
    assert not h2.listed()
    h1.disks.outgoing.send("a", h2.address)
    h2.disks.incoming.take("a")
    assert h2.has("a", 2, 0)


@pytest.mark.parametrize("source_hears_first", [False, True])
def test_a_vm_arrives_with_its_disk_and_the_old_copy_stays_stale_after_the_repair(
    hosts: tuple[HostOfDisks, HostOfDisks], source_hears_first: bool
) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", "shop.db"))
    h1.write("a", 2)
    h1.disks.outgoing.send("a", h2.address)
    with read_only(h1.folder / "disks"):
        if source_hears_first:
            h1.disks.outgoing.gone("a")
        h2.disks.incoming.take("a")
        assert h2.has("a", 2, 0)
        h2.write("a", 3)
        assert h1.listed()["a"].left
        h1.stop()
    h1.start()  # at another port, so h2 does not release the copy
    assert h1.listed()["a"].left
    h1.disks.drop("a", left=True)
    assert not h1.keys("handovers/")
    assert h2.has("a", 3, 0)


def test_a_read_only_destination_leaves_the_disk_to_the_source(
    hosts: tuple[HostOfDisks, HostOfDisks],
) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", "shop.db"))
    h1.disks.outgoing.send("a", h2.address)
    with read_only(h2.folder / "disks"), pytest.raises(OperationFailed, match="takes no writes"):
        h2.disks.incoming.take("a")
    h1.restart()
    h1.write("a", 2)


def test_the_drive_is_named_and_no_defect(hosts: tuple[HostOfDisks, HostOfDisks]) -> None:
    h1, _ = hosts
    h1.disks.attach(Attach("a", "base", "shop.db"))
    with (
        control.answering(h1.folder, [control.operation(protocol.End)(h1.disks.end)]),
        read_only(h1.folder / "disks"),
        pytest.raises(OperationFailed, match=r"the drive with .*/disks/.* is read-only"),
    ):
        control.ask(h1.folder, protocol.End("a", "shop.db", "base"))
