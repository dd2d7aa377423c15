"""The local copies of images that a host keeps for a store outage: their selection, limits and content."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from threading import Event

import pytest

from lucos.images.blobs import Blobs, standby_copies
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.standby import Standby
from lucos.images.blobs.standby_copies import Copies
from lucos.images.stores import FileStore, StoreAway
from support.images.memory_store import HookedStore, MemoryStore

CHUNK = 64 * 1024


class Host:
    """A host, its copies, and whether it reaches the store."""

    def __init__(self, folder: Path) -> None:
        self.away = False
        self.copies = FileStore(folder)
        self.memory = MemoryStore()
        self.standby = Standby(HookedStore(self.memory, self.before), self.copies)
        self.blobs = Blobs([self.standby])
        self.catalogue = Catalogue(self.blobs)
        self.copier = Copies(self.blobs, self.standby, lambda: False, lambda: 1)

    def before(self, _call: int, _changes: bool) -> float:
        if self.away:
            raise StoreAway("it is away")
        return 1.0

    def add(self, name: str, *chunks: int) -> None:
        with self.blobs.protecting():
            data = [(index, bytes([byte]) * CHUNK) for index, byte in enumerate(chunks)]
            self.catalogue.add(name, self.blobs.create(len(chunks) * CHUNK, chunk_bytes=CHUNK, chunks=data))

    def keep(self, *images: str) -> int:
        """How many chunks there are copies of then."""
        self.copier.keep(images, [], Event())
        return sum(1 for _ in self.copies.list("chunks/"))

    def read(self, image: str) -> bytes:
        """The first byte of each chunk."""
        version = self.catalogue.resolve(image).version
        disk = self.blobs.open(version.blob, version.number)
        return disk.read(0, disk.size_bytes)[::CHUNK]


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    host = Host(tmp_path)
    host.add("web", 1, 2, 0, 3)
    host.add("db", 1, 4)
    with closing(host.blobs):
        yield host


def test_only_what_is_needed_is_kept_and_equal_chunks_once(host: Host) -> None:
    assert host.keep("web", "db", "gone") == 4
    assert host.keep("db") == 2
    host.blobs.write(host.catalogue.get("db").blob, 0, b"\5" * CHUNK)
    host.catalogue.tag("db@1", "old")
    assert host.keep("db@old", "db") == 3
    host.away = True
    assert (host.read("db"), host.read("db@old")) == (b"\5\4", b"\1\4")
    with pytest.raises(StoreAway):
        host.read("web")


def test_a_disk_whose_data_is_in_a_backup_holds_up_no_other_copy(host: Host) -> None:
    host.memory.delete([entry.key for entry in host.memory.list("chunks/")])
    host.blobs.is_in_backup = host.catalogue.resolve("web").version.__eq__
    host.add("mail", 7, 8)
    assert host.keep("web", "mail") == 2


def test_a_damaged_copy_is_not_used(host: Host) -> None:
    host.keep("db")
    for copy in host.copies.list("chunks/"):
        host.copies.put([(copy.key, b"x" * CHUNK)], vouch=False)
    assert host.read("db") == b"\1\4"
    host.away = True
    with pytest.raises(StoreAway):
        host.read("db")


def test_copies_leave_room_for_guests(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.keep("db")
    with monkeypatch.context() as patch:
        patch.setattr(standby_copies, "FREE_MIN", 1.1)
        assert host.keep("db", "web") == 2  # what is here stays
        patch.setattr(standby_copies, "FREE_LOW", 1.1)
        assert host.keep("db", "web") == 0
    assert host.keep("db", "web") == 4


def test_what_is_let_go_while_the_store_is_unreachable_is_let_go_later(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    blob = host.catalogue.get("db").blob
    host.blobs.pin("disk", blob, 1)
    host.away = True
    host.blobs.unpin("disk", blob, 1)
    host.away = False
    host.standby.there.wait(10.0)
    host.standby.settle()  # another host may need a pin of its own first
    assert list(host.memory.list("pins/"))
    monkeypatch.setattr("lucos.images.blobs.standby.OWED_S", 0.0)
    host.standby.settle()
    assert not list(host.memory.list("pins/"))
    assert not list(host.copies.list("owed/"))
