"""The file store's checksums: whatever becomes of files and checksums, a read is right or fails."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from lucos.common.errors import InputError
from lucos.images.blobs import Blobs
from lucos.images.formats.checksums import compare
from lucos.images.stores import FileStore, StoreFailed
from lucos.images.stores.chunk_server import ChunkServer, store_handlers
from lucos.images.stores.remote import RemoteStore

SMALL = 4096
CHUNKS = [bytes([letter]) * SMALL for letter in b"ab"]
CHECKSUM = "user.luc.gmac"


@pytest.fixture
def store(tmp_path: Path) -> Iterator[FileStore]:
    made = FileStore(tmp_path / "store")
    made.put([("probe", b"")])
    if CHECKSUM not in os.listxattr(tmp_path / "store" / "probe"):
        pytest.skip("the file system of the temporary folder has no extended attributes")
    yield made
    made.close()


@pytest.fixture(params=["none", "lz4"])
def blob(store: FileStore, request: pytest.FixtureRequest) -> tuple[Blobs, str, list[Path]]:
    """Two chunks, and the files they are in."""
    blobs = Blobs([store])
    name = blobs.create(2 * SMALL, chunk_bytes=SMALL, codec=request.param, chunks=enumerate(CHUNKS))
    keys = [ref.key for ref in blobs.open(name).refs(0, 2) if ref]
    assert [store.vouches(key, store.get(key)) for key in keys] == [True, True]
    return blobs, name, [Path(store.name.removeprefix("file:")) / key for key in keys]


def flip(file: Path, _other: Path) -> None:
    data = file.read_bytes()
    with file.open("r+b") as changed:  # in place: the checksum stays
        changed.write(bytes([data[0] ^ 1]))


def cut(file: Path, _other: Path) -> None:
    os.truncate(file, file.stat().st_size - 1)


def swap(file: Path, other: Path) -> None:
    """Each file is whole and has its own checksum, and another chunk's name."""
    aside = file.with_name("aside")
    file.rename(aside)
    other.rename(file)
    aside.rename(other)


@pytest.mark.parametrize("damage", [flip, cut, swap])
def test_damaged_data_is_not_returned(
    blob: tuple[Blobs, str, list[Path]], damage: Callable[[Path, Path], None]
) -> None:
    blobs, name, (first, second) = blob
    damage(first, second)
    with pytest.raises(StoreFailed, match="has other data"):
        blobs.read(name, 1, 0, SMALL)


def test_a_damaged_or_lost_checksum_harms_nothing(blob: tuple[Blobs, str, list[Path]]) -> None:
    blobs, name, (first, second) = blob
    os.setxattr(first, CHECKSUM, os.getxattr(second, CHECKSUM))
    os.removexattr(second, CHECKSUM)
    assert blobs.read(name, 1, 0, 2 * SMALL) == b"".join(CHUNKS)


def test_what_other_hosts_bring_is_compared_with_its_hash(blob: tuple[Blobs, str, list[Path]]) -> None:
    blobs, name, _ = blob
    files = blobs.records.home
    assert isinstance(files, FileStore)
    server = ChunkServer("127.0.0.1", 0, store_handlers(files))
    other = RemoteStore("127.0.0.1", server.port)
    (ref,) = blobs.open(name).refs(0, 1)
    assert ref is not None
    other.put([(ref.key, b"wrong")])
    assert not files.vouches(ref.key, b"wrong")
    with pytest.raises(StoreFailed, match="has other data"):
        blobs.read(name, 1, 0, SMALL)
    other.close()
    server.close()


def test_a_file_that_is_listed_but_missing_is_named(tmp_path: Path) -> None:
    with pytest.raises(InputError, match=r"disk\.img: cannot read"):
        compare(tmp_path / "disk.img", "0" * 64, lambda *_: None)
