"""Placeholders and the empty bases of restored disks are never read as data."""

from __future__ import annotations

from contextlib import closing

import pytest
from msgspec.structs import replace

from lucos.common.errors import Refused
from lucos.disks.fuse.filesystem import _Files
from lucos.disks.guest.seal_numbers import reserve_number
from lucos.disks.mirrors import Mirror
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.headers import version_key
from support.images.memory_store import MemoryStore

CHUNK = 64 << 10


@pytest.fixture
def blobs():
    with closing(Blobs([MemoryStore()], records=MemoryStore())) as blobs:
        yield blobs


@pytest.fixture
def blob(blobs):
    return Catalogue(blobs).add("shop.db", blobs.create(3 * CHUNK, chunk_bytes=CHUNK)).blob


@pytest.fixture
def empty(blobs, blob):
    return blobs.succeed(blob, replace(blobs.latest(blob), data_in="pool"))


def test_an_empty_base_gets_no_tag(blobs, empty):
    with pytest.raises(Refused, match="none of its data"):
        Catalogue(blobs).tag("shop.db", "good")


def test_an_empty_base_is_no_file_of_a_mount(blobs, empty):
    files = _Files(blobs, {"shop.db": empty.blob}, {}, None, False, lambda: None)
    assert files.getattr("/shop.db/1")
    with pytest.raises(FileNotFoundError):
        files.getattr(f"/shop.db/{empty.number}")


def test_a_restored_replica_outlives_the_record_of_its_base(blobs, empty, tmp_path):
    with closing(Mirror.create(tmp_path, blobs, blobs.snapshot(empty), own=False)) as mirror:
        mirror.write(0, memoryview(b"data"))
        blobs.records.delete(blobs.records.keys("blobs/"))
        assert blobs.snapshot(mirror.commit()).read(0, 4) == b"data"


@pytest.mark.parametrize("seals", ["1", "12"])
def test_a_placeholder_does_not_pass_for_a_base_that_the_registry_has_lost(blobs, blob, tmp_path, seals):
    with closing(Mirror.create(tmp_path, blobs, blobs.open(blob))) as mirror:
        for chunk in (0, 1):
            mirror.write(chunk * CHUNK, memoryview(b"data"))
            lost = mirror.commit()
        mirror.write(2 * CHUNK, memoryview(bytes(CHUNK)))
        blobs.records.delete([version_key(blob, lost.number)])
        for seal in seals:
            reserve_number(blobs, blob, seal * 16, "")
        with pytest.raises(Refused, match="has lost the version"):
            mirror.commit()
