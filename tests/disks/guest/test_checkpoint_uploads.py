"""A VM ends while the disk service uploads its checkpoint."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest
from test_guests import HostOfDisks
from test_guests import blobs as blobs
from test_guests import hosts as hosts

from lucos.common.errors import OperationFailed, Refused
from lucos.disks.guest.attachment import Attach


@pytest.fixture
def finish(hosts: tuple[HostOfDisks, HostOfDisks], monkeypatch: pytest.MonkeyPatch) -> Iterator[Event]:
    """The checkpoint has the byte 2, the ended disk has 3. The upload lasts until the event is set."""
    h1, finish = hosts[0], Event()
    h1.disks.attach(Attach("a", "base", "shop.db"))
    h1.write("a", 2)
    h1.disks.prepare("a", "shop.db", "base")
    check = h1.disks.mirror("a")._check_wanted

    def send_chunks() -> None:
        while not finish.wait(0.01):
            check()

    monkeypatch.setattr(h1.disks.mirror("a"), "_check_wanted", send_chunks)
    h1.disks.mark("a")
    h1.write("a", 3)
    h1.disks.end("a", "shop.db", "base")
    yield finish
    finish.set()


@pytest.mark.usefixtures("finish")
def test_a_restart_aborts_the_upload_and_keeps_all_writes(hosts: tuple[HostOfDisks, HostOfDisks]) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("b", "base", "shop.db", again=True, former="a"))
    with pytest.raises(OperationFailed, match="its VM or the disk service restarts"):
        h1.disks.kept("a")
    h2.disks.attach(Attach("c", f"shop.db@{h1.checkpoint('b', 'shop.db')}", "copy.db"))
    assert h2.has("c", 3, 0)


def test_a_stop_is_stored_after_the_checkpoint(hosts: tuple[HostOfDisks, HostOfDisks], finish: Event) -> None:
    h1, h2 = hosts
    with ThreadPoolExecutor() as pool:
        stored = pool.submit(h1.store, "a", "shop.db")
        finish.set()
        version = h1.disks.kept("a")
        assert version < stored.result()
    for disk, image, byte in ("b", f"shop.db@{version}", 2), ("c", "shop.db", 3):
        h2.disks.attach(Attach(disk, image, f"copy.{disk}"))
        assert h2.has(disk, byte, 0)


def test_the_next_checkpoint_is_refused_at_once(
    hosts: tuple[HostOfDisks, HostOfDisks], finish: Event
) -> None:
    """A restarted agent does not know of the upload."""
    disks = hosts[0].disks
    with pytest.raises(Refused, match="still being uploaded"):
        disks.prepare_checkpoint("a", "shop.db", "base")
    finish.set()
    disks.kept("a")
    disks.prepare_checkpoint("a", "shop.db", "base")


def test_a_fetch_of_memory_is_aborted_and_the_next_one_works(
    hosts: tuple[HostOfDisks, HostOfDisks], tmp_path: Path
) -> None:
    images, saved, fetched = hosts[0].disks.images, tmp_path / "saved", tmp_path / "fetched"
    saved.write_bytes(b"m" * 2**25)
    images.remember("shop.db@1", str(saved))

    class KilledAtFirstProgress(dict):
        def __setitem__(self, vm: str, step: object) -> None:
            super().__setitem__(vm, step)
            images.abort_transfer(vm)

    images.transfers = KilledAtFirstProgress()
    with pytest.raises(OperationFailed, match="killed while fetching"):
        images.recall("shop.db@1", str(fetched))
    assert not [*tmp_path.glob("*fetched*")]
    images.transfers = {}
    images.recall("shop.db@1", str(fetched))
    assert fetched.read_bytes() == saved.read_bytes()
