"""Several equal stores, with names and versions apart: any of them may be lost."""

from __future__ import annotations

import tarfile
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from lucos.compat.disk_labels import read_writers
from lucos.images.blobs import Blobs, BlobSettings
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.maintenance.repair import repair
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.stores import FileStore
from support.images.memory_store import FaultyStore, HookedStore, MemoryStore, Stopped

SMALL = 4096
DATA = b"".join(bytes([number]) * SMALL for number in range(1, 9))


class Hosts:
    def __init__(self) -> None:
        self.stores = [FaultyStore(name) for name in "abc"]
        self.records = FaultyStore("records")

    def open(self) -> Blobs:
        return Blobs(self.stores, BlobSettings(replicas=2), self.records)


@pytest.fixture
def hosts() -> Hosts:
    """With the image `one`: DATA at version 2."""
    hosts = Hosts()
    with closing(hosts.open()) as blobs, blobs.protecting():
        blob = blobs.create(chunk_bytes=SMALL)
        blobs.append(blob, DATA)
        Catalogue(blobs).add("one", blob)
    return hosts


@pytest.mark.parametrize("lost", range(3))
def test_all_goes_on_without_any_one_store(hosts: Hosts, lost: int) -> None:
    hosts.stores[lost].failing = True
    with closing(hosts.open()) as blobs:
        catalogue = Catalogue(blobs)
        with blobs.protecting():
            catalogue.add("two", blobs.clone(catalogue.get("one").blob))
            catalogue.add("new", blobs.create(SMALL, chunk_bytes=SMALL, chunks=[(0, b"n" * SMALL)]))
        two = catalogue.get("two").blob
        assert blobs.commit(two, [(0, b"x" * SMALL)], base=1).number == 2
        catalogue.tag("two@1", "first")
        assert [image.name for image in catalogue.all()] == ["new", "one", "two"]
        assert blobs.read(two, 2, 0, len(DATA)) == b"x" * SMALL + DATA[SMALL:]
        # What it had is copied again: then another one may be lost, too.
        assert repair(blobs).lost == ()
    hosts.stores[(lost + 1) % 3].failing = True
    with closing(hosts.open()) as blobs:
        assert blobs.read(Catalogue(blobs).resolve("two@first").version.blob, 1, 0, len(DATA)) == DATA


def test_images_are_read_while_nobody_can_agree(hosts: Hosts) -> None:
    hosts.records.failing = True
    with closing(hosts.open()) as blobs:
        (image,) = Catalogue(blobs).all()
        assert blobs.open(image.blob).read(0, len(DATA)) == DATA


def test_what_was_dropped_leaves_no_record(hosts: Hosts) -> None:
    """Else the checkpoints of years would fill the registry."""
    with closing(hosts.open()) as blobs:
        blob = Catalogue(blobs).get("one").blob
        for number in range(3, 40):
            blobs.write(blob, 0, b"%04d" % number * (SMALL // 4))
            blobs.drop(blob, number - 1)
        collect(blobs)
        left = [key for key in hosts.records.objects if key.startswith("blobs/")]
        # The first, the latest, and one whose part of the tree the others have in common.
        assert len(left) <= 3
        assert blobs.write(blob, 0, b"next") == 40
        assert [version.number for version in blobs.log(blob)] == [40, 39, 1]
        assert blobs.versions.with_handovers(blob, 39) == [39]
        assert blobs.read(blob, 40, SMALL, len(DATA)) == DATA[SMALL:]
        assert verify(blobs).damages == ()


@pytest.fixture
def earlier(tmp_path: Path) -> Iterator[FileStore]:
    """A store that the release 0.1.0 wrote."""
    with tarfile.open(Path(__file__).with_name("golden") / "store.tar.xz") as packed:
        packed.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12 has none
        packed.extractall(tmp_path)
    with closing(FileStore(tmp_path)) as store:
        yield store


def check_earlier(blobs: Blobs) -> None:
    """Check that all written data is present and usable."""
    catalogue = Catalogue(blobs)
    web = catalogue.get("web")
    assert (web.about, catalogue.tags(web)) == ({"memory_min_mib": "64"}, {"stable": 7})
    assert [version.number for version in blobs.log(web.blob)] == [*range(19, 3, -1), 2, 1]
    chunks = [bytes([at % 7 + 1]) * SMALL if at % 3 == 0 else bytes(SMALL) for at in range(300)]
    for number in range(1, 20):
        if number > 1:
            chunks[number * 10] = b"v%02d." % number * (SMALL // 4)
        if number != 3:
            assert blobs.read(web.blob, number, 0, 300 * SMALL) == b"".join(chunks)
    db = catalogue.get("db")
    assert blobs.read(db.parts["kernel"], 1, 0, 5) == b"linux"
    assert blobs.read(db.blob, 1, 50 * SMALL, 4) == b"v05."
    assert [entry.key for entry in blobs.records.list("pins/")] == [f"pins/{web.blob}/00000009/disk-1"]
    assert read_writers(blobs)["disk-1"].volume == "shop.web"
    assert verify(blobs).damages == ()


def test_a_store_of_an_earlier_release_opens_whole(earlier: FileStore) -> None:
    with closing(Blobs([earlier])) as blobs:
        check_earlier(blobs)
        assert blobs.append(Catalogue(blobs).get("web").blob, b"on") == 20


def test_a_store_with_names_of_its_own_becomes_one_of_several(earlier: FileStore) -> None:
    """Also when the processes that do the work die at any moment."""
    records, other, deaths = MemoryStore(), MemoryStore("other"), 0
    for last in range(0, 400, 7):

        def die(call: int, _changes: bool, last: int = last) -> float:
            if call > last:
                raise Stopped
            return 1.0

        home = HookedStore(records, die)
        blobs = Blobs([earlier, home.beside(other)], BlobSettings(replicas=2), home)
        with suppress(Stopped):
            repair(blobs)
            break
        deaths += 1
        blobs.threads.shutdown()
    assert deaths > 5
    blobs = Blobs([other], records=records)
    check_earlier(blobs)
    collect(blobs)
    check_earlier(blobs)
    blobs.close()
