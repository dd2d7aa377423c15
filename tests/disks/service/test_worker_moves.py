"""A stopped disk moves, and returns from the trash, on two real disk services with workers."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from lucos.actors.disks import ImageTask, TakeDisk, Verb
from lucos.disks.pools.table import PoolChange
from lucos.hypervisors.disk_client import Disks
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model.vm.volume import Token
from lucos.storage import protocol
from support.storage.services import Service, filled, services

VM, SEAL = "shop.db", "1" * 16
CHANGES = """
from lucos.disks.pools import table
owners.IDLE_S = {}
table.file_system = lambda _: {!r}
table.PoolTable._check_path = lambda *_: None
"""


def replicate(host: Service, disk: str, to: str = "") -> None:
    host.ask(protocol.RepairDisk(disk, host=to))
    wait_until(lambda: host.listed()[disk].replicated_seals, PATIENCE_S, "the replica")


@pytest.mark.slow
@pytest.mark.parametrize(("file_system", "idle_s"), [("ext4", 600.0), ("nfs4", 0.0)])
def test_a_disk_moves_and_returns_from_the_trash(tmp_path: Path, file_system: str, idle_s: float) -> None:
    first, moved, removal, undo, recovered, heir, last = (Token("0" * 12, n).name(0) for n in range(1, 8))
    (pool := tmp_path / "pool").mkdir()
    with services(tmp_path, 2, CHANGES.format(idle_s, file_system)) as (source, target):
        for host in (source, target):
            host.ask(protocol.Pools(PoolChange("add", "data", str(pool))))
        source.attach(first, VM, replicated=True, pool="data")
        source.write(first, 1, 1)
        source.wait_replica(first)
        assert source.ask(protocol.Seal(first, SEAL))
        source.write(first, 1, 2)
        source.ask(protocol.End(first))

        source.ask(protocol.Know([target.peer], leaves=True))
        target.ask(protocol.Know([replace(source.peer, leaves=True)]))
        replicate(source, first, target.peer.name)
        order = TakeDisk(0, VM, first, moved, source.peer.name, "data", VM)
        Disks(target.settings.folder, 0).take_stopped(order)
        replicate(target, moved)
        wait_until(lambda: not source.listed(), PATIENCE_S, "the release of the source")
        source.ask(protocol.Know([target.peer]))
        target.ask(protocol.Know([source.peer]))

        target.ask(protocol.Change(ImageTask(Verb.RENAME, "x+aside", VM, removal, held=True)))
        target.ask(protocol.Change(ImageTask(Verb.RENAME, VM, "x+aside", undo)))
        for former in (moved, moved, recovered):
            target.ask(protocol.ReclaimDisk(recovered, former))
        assert [*target.listed()] == [recovered]
        replicate(target, recovered)

        target.ask(protocol.Shut(recovered))
        source.ask(protocol.Change(ImageTask(Verb.PROMOTE, VM, fence=heir)))
        source.attach(last, VM, again=True, former=heir, pool="data")
        assert source.read(last, 1) == filled(2)
        assert source.listed()[last].seals == (SEAL,)
