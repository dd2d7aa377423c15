"""A replica's host can read the whole disk without the disk's host and without the image store."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

import pytest
from test_background_fetch import impatient as impatient

from lucos.disks.mirrors import Mirror
from lucos.disks.store.background_fetch import BackgroundFetch
from lucos.images.blobs import Blobs
from lucos.images.blobs.fetched import Fetched
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.lab.processes import wait_until
from support.images.disk_hosts import CHUNK
from support.images.memory_store import MemoryStore
from support.images.mirrors import QUIET, read
from support.storage.sealed_vm import SealedVm


@pytest.mark.slow
def test_a_replica_of_committed_data_becomes_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with ExitStack() as stack:
        vm = stack.enter_context(closing(SealedVm(Random(0), tmp_path, monkeypatch)))

        def replica_host():
            return next(host for host in vm.hosts if host.name == vm.host.replica(vm.name))

        vm.mirror.write(0, memoryview(b"only in the store"))
        vm.checkpoint()
        vm.burn(replica_host())
        host = replica_host()
        vm.mirror.write(CHUNK, memoryview(b"replaces the replica's base"))
        vm.checkpoint()
        collect(vm.blobs)
        vm.mirror.write(CHUNK + 100, memoryview(b"not in the store"))
        vm.flush()
        vm.primary.poll()
        (replica,) = host.disks.replication.secondaries.folders()
        fetched = stack.enter_context(closing(Fetched(host.folder / "fetched")))
        with closing(BackgroundFetch(host.disks_dir, vm.blobs, fetched, lambda: False, 1e9)) as fetch:
            wait_until(lambda: fetch.status(replica.name, vm.mirror.base) == "whole", 30.0, "a whole replica")
        host.stop()
        empty = stack.enter_context(closing(Blobs([MemoryStore()])))
        empty.fetched = fetched
        with closing(Mirror.open(replica.path, empty, QUIET)) as copy:
            assert read(copy) == read(vm.mirror)
