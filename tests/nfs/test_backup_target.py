"""A backup target on a real NFS server. Run by `make test-nfs`."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event

import pytest

from lucos.common.errors import LucError
from lucos.images.blobs import Blobs
from lucos.lab.processes import PATIENCE_S
from lucos.storage.repository import Target, new_key
from support.images.backups import BRANCH, Site
from support.images.memory_store import MemoryStore
from support.storage.nfs import Share


@pytest.mark.parametrize("abandoned", [False, True])
def test_a_writer_is_cut_off_and_returns_after_a_backup_and_a_prune(tmp_path: Path, abandoned: bool) -> None:
    share, key, sending, cut = Share(), new_key(), Event(), Event()
    h1, h2, h3 = (Target(str(share.path(host) / "luc"), key) for host in ("h1", "h2", "h3"))

    def progress(step: str, *_: int) -> None:
        if step == "sending":
            sending.set()
            assert cut.wait(PATIENCE_S)

    with closing(Blobs([MemoryStore()])) as blobs, ThreadPoolExecutor() as threads:
        site = Site(tmp_path, blobs, h1)
        second = site.write(2, [*range(20), BRANCH])
        earlier = site.back_up(site.write(1, range(20)))
        first = site.write(3, range(30, 50))  # it relies on chunks of the earlier backup
        late = threads.submit(site.back_up, first, "h1", progress)
        assert sending.wait(PATIENCE_S)
        with share.cut_off("h1"):
            cut.set()
            site.target = h2
            other = site.back_up_pieces(second, host="h2")
            with site.open("h2") as repository:
                repository.remove([earlier.id])
                (session,) = repository.prune().waiting_for
                assert not abandoned or repository.prune([session.id]).freed_bytes
            assert not late.done()
        site.target = h3
        if abandoned:
            with pytest.raises(LucError, match="abandoned"):
                late.result()
            with site.open("h3") as repository:
                assert [it.id for it in repository.backups()] == [other.id]
        else:
            site.check(late.result(), first)
        site.check(other, second)
