"""A backup target on a real NFS server. Run by `make test-nfs`."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event

from lucos.backups.repository import Target, new_key
from lucos.images.blobs import Blobs
from lucos.lab.processes import PATIENCE_S
from support.images.backups import BRANCH, Site
from support.images.memory_store import MemoryStore
from support.storage.nfs import Share


def test_a_writer_is_cut_off_and_returns_after_another_hosts_backup(tmp_path: Path) -> None:
    share, key, sending, cut = Share(), new_key(), Event(), Event()
    h1, h2, h3 = (Target(str(share.path(host) / "luc"), key) for host in ("h1", "h2", "h3"))

    def progress(step: str, *_: int) -> None:
        if step == "sending":
            sending.set()
            assert cut.wait(PATIENCE_S)

    with closing(Blobs([MemoryStore()])) as blobs, ThreadPoolExecutor() as threads:
        site = Site(tmp_path, blobs, h1)
        first, second = site.write(1, [*range(40), BRANCH]), site.write(2, range(20))
        late = threads.submit(site.back_up, first, "h1", progress)
        assert sending.wait(PATIENCE_S)
        with share.cut_off("h1"):
            cut.set()
            site.target = h2
            other = site.back_up_pieces(second, host="h2")
            assert not late.done()
        site.target = h3
        site.check(late.result(), first)
        site.check(other, second)
