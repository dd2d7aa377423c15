"""A migrated disk finds its former host at a new address."""

from __future__ import annotations

import pytest

from lucos.disks.guest.attachment import Attach
from lucos.disks.mirrors.mirror import Mirror
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.lab.processes import PATIENCE_S, wait_until
from support.images.disk_hosts import CHUNK, Host
from support.images.memory_store import MemoryStore
from support.images.mirrors import read


@pytest.mark.slow
def test_the_rest_of_a_disk_comes_from_the_new_address(tmp_path, monkeypatch):
    blobs = Blobs([MemoryStore()])
    Catalogue(blobs).add("base", blobs.create(CHUNK, chunk_bytes=CHUNK))
    source, target = hosts = [Host(tmp_path / name, blobs) for name in ("h1", "h2")]
    try:
        source.disks.attach(Attach("disk", "base", "shop.db"))
        source.served("disk").write(0, memoryview(b"x" * CHUNK))
        source.disks.outgoing.send("disk", target.address)
        with monkeypatch.context() as patch:
            patch.setattr(Mirror, "_pull", lambda *_: None)
            target.disks.incoming.take("disk")
        assert not target.served("disk").whole
        for host in hosts:  # each start takes another port
            host.stop()
            host.start()
        target.peers.know([source.peer])
        wait_until(lambda: target.served("disk").whole, PATIENCE_S, "the rest of the disk")
        assert read(target.served("disk"), 0, CHUNK) == b"x" * CHUNK
    finally:
        for host in hosts:
            host.stop()
        blobs.close()
