"""A chunk that has rotted in a pack counts as no copy, and is written again."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from lucos.images.blobs import Blobs
from lucos.images.blobs.maintenance.verify import verify
from lucos.images.stores import StoreFailed
from lucos.images.stores.chunk_server import ChunkServer, handler, store_handlers
from lucos.images.stores.remote import RemoteStore
from lucos.images.stores.wire import Op
from support.images.backups import CHUNK, Site, bad_sector, flip, locate, noise, packed_store


@pytest.mark.parametrize("fault", ["flip", "EIO"])
@pytest.mark.parametrize("host", ["this", "other", "earlier release"])
def test_a_commit_does_not_deduplicate_against_a_rotten_chunk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, host: str
) -> None:
    with ExitStack() as stack:
        store = stack.enter_context(closing(packed_store(tmp_path / "store")))
        handlers = store_handlers(store)
        if host == "earlier release":
            handlers[Op.HAS] = handler(lambda _, keys: "\n".join(store.has(keys.decode().split())).encode())
        server = stack.enter_context(closing(ChunkServer("127.0.0.1", 0, handlers)))
        used = store if host == "this" else RemoteStore("127.0.0.1", server.port)
        site = Site(tmp_path, stack.enter_context(closing(Blobs([used]))))
        site.write("monday", range(40))
        data = noise(("monday", 35))
        if fault == "flip":
            flip(*locate(store, data))
        else:
            bad_sector(monkeypatch, *locate(store, data))
        assert site.write("monday", range(40)).read(35 * CHUNK, CHUNK) == data
        assert not [*store.damaged()]


def test_a_read_error_is_damage_and_deletes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = packed_store(tmp_path / "store")
    with closing(Blobs([store])) as blobs:
        disk, data = Site(tmp_path, blobs).write("monday", range(3)), noise(("monday", 1))
        bad_sector(monkeypatch, *locate(store, data))
        with pytest.raises(StoreFailed, match="Input/output error"):
            disk.read(CHUNK, CHUNK)
        (key,) = store.damaged()
        assert not store.has([key])
        found = verify(blobs)
        assert ([(each.key, each.images) for each in found.damages], found.away) == ([(key, ("db@2",))], ())
        monkeypatch.undo()
        assert disk.read(CHUNK, CHUNK) == data
