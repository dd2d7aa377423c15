"""Chunks are stored in pieces, and a backup takes from its parent what has not changed."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from lucos.backups.files import chunks_of
from lucos.images.blobs import Blobs, Snapshot
from lucos.images.blobs.chunks import digest
from lucos.storage.backups.follower import Follower
from lucos.storage.backups.images import is_same, restore_disk
from lucos.storage.backups.known_targets import KnownTargets
from lucos.storage.backups.recovery import Recovery
from lucos.storage.backups.restores import restores_in, with_restores
from lucos.storage.repository import Backup
from lucos.storage.repository.contents import StoredContent
from lucos.storage.repository.pages import Pages
from support.images.backups import BRANCH, CHUNK, PIECE, Site, content, flip, noise
from support.images.memory_store import MemoryStore

SPREAD = [*range(40), 300, 2 * BRANCH + 5]


class Tracked(StoredContent):
    """Like a guest's disk, it knows which chunks have changed, and none of their hashes."""

    def __init__(self, site: Site, *, sure: bool = True) -> None:
        self.snapshot = site.blobs.open(site.blob)
        super().__init__(self.snapshot)
        self.site, self.sure, self.seal, self.reads = site, sure, str(self.snapshot.number), set()

    def changed(self, since):
        if not (since and self.sure):
            return None
        flags = bytearray(-(-self.size_bytes // CHUNK))
        for first, count in self.snapshot.tree.differences(
            self.site.blobs.open(self.site.blob, int(since)).tree
        ):
            flags[first : first + count] = b"\1" * count
        return flags

    def hashes(self, leaf):
        return dict.fromkeys(super().hashes(leaf))

    def read(self, index):
        self.reads.add(index)
        return super().read(index)


def poke(site: Site, offset: int, data: bytes) -> Snapshot:
    return site.blobs.open(site.blob, site.blobs.write(site.blob, offset, data))


def test_whole_chunks_are_not_sent_again_and_are_split_when_they_change(site: Site) -> None:
    backup = site.back_up(disk := site.write("monday", SPREAD))
    assert site.back_up_pieces(Tracked(site), backup).sent_bytes == 0
    for cost_bytes in (CHUNK, PIECE):
        backup = site.back_up_pieces(disk := poke(site, 7 * CHUNK + 5, noise(cost_bytes, 9)), backup)
        assert (backup.read_bytes, backup.data_bytes) == (cost_bytes, len(SPREAD) * CHUNK)
        site.check(backup, disk)


def test_only_changed_chunks_are_read_unless_in_doubt(site: Site) -> None:
    site.write("monday", SPREAD)
    first = site.back_up_pieces(Tracked(site))
    poke(site, 7 * CHUNK, b"new")
    for sure, reads in ((True, {7}), (False, {*SPREAD})):
        site.check(site.back_up_pieces(disk := Tracked(site, sure=sure), first), disk.snapshot)
        assert disk.reads == reads


def test_the_pages_of_unchanged_leaves_are_downloaded_once(site: Site, monkeypatch) -> None:
    disk = site.write("monday", range(0, 20 * 128, 128))
    second = site.back_up_pieces(disk, site.back_up_pieces(disk))
    seen, read = [], Pages._read
    monkeypatch.setattr(Pages, "_read", lambda self, wanted: seen.extend(wanted) or read(self, wanted))
    monkeypatch.delattr(StoredContent, "read")
    assert site.back_up_pieces(disk, second).disks == second.disks
    assert len(seen) == 4, "two levels above the leaves, in two trees"


def test_a_lazy_restore_gives_the_chunks_of_the_store(site: Site, tmp_path: Path) -> None:
    site.back_up(site.write("whole", [50, 51]))
    site.write("monday", SPREAD)
    backup = site.back_up_pieces(disk := poke(site, 4 * CHUNK - PIECE, bytes(2 * PIECE)))
    (targets := KnownTargets(tmp_path / "targets")).add([site.target])
    with closing(with_restores(Blobs([MemoryStore()]), targets)) as blobs, site.open() as repository:
        restore = restore_disk(blobs, site.target, backup.id, "db", "copy")
        assert restores_in(blobs) == [restore]
        assert is_same(disk, repository.pages, backup.disks["db"])
        assert chunks_of(repository.pages, backup.disks["db"]).fetch(3) == disk.read(3 * CHUNK, CHUNK)
        repository.remove([each.id for each in repository.backups()])
        repository.prune()
        assert (blobs.open(restore.blob).chunk_bytes, content(blobs.open(restore.blob))) == (
            CHUNK,
            content(disk),
        )
        Follower(blobs, restore, targets).run()
        repository.prune()
        assert not site.packs()
        assert content(blobs.open(restore.blob)) == content(disk)


def test_the_store_and_a_backup_repair_each_other(site: Site, tmp_path: Path) -> None:
    backup = site.back_up_pieces(disk := site.write("monday", SPREAD))
    flip(site.packs()[0], 50_000)
    targets = KnownTargets(tmp_path / "targets")
    with site.open() as repository, closing(Recovery(site.blobs, targets)) as recovery:
        assert [*repository.verify().damaged] == [backup.id]
        assert repository.verify(fetch=recovery.plain).repaired == 1
    site.check(backup, disk)
    targets.add([site.target])
    with closing(Blobs([MemoryStore()])) as empty, closing(Recovery(empty, targets)) as recovery:
        assert recovery.plain(digest(data := disk.read(300 * CHUNK, CHUNK))) == data
        assert recovery.plain(digest(b"other")) is None


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(12))
def test_a_backup_takes_nothing_from_its_parent_that_is_lost(site: Site, seed: int) -> None:
    chance, backups = random.Random(seed), list[Backup]()
    site.write(seed, SPREAD)
    for step in range(8):
        for index in chance.sample(SPREAD, chance.randrange(4)):
            size_bytes = chance.choice([9, PIECE, CHUNK])
            poke(site, index * CHUNK, chance.choice([bytes(size_bytes), noise(step, size_bytes)]))
        disk, parent = Tracked(site), chance.choice(backups or [None])
        backups.append(site.back_up_pieces(chance.choice([disk, disk.snapshot]), parent, chance.choice("ab")))
        site.check(backups[-1], disk.snapshot)
        pack = chance.choice(site.packs())
        with site.open() as repository:
            match chance.randrange(5):
                case 0:
                    pack.unlink()
                case 1:
                    os.truncate(pack, pack.stat().st_size - 1)
                case 2:
                    flip(pack, chance.randrange(pack.stat().st_size))
                    repository.verify()
                case 3:
                    repository.remove([each.id for each in backups[:-1]])
                    repository.prune()
                    site.check(backups[-1], disk.snapshot)
                case _:
                    site.blobs.enlarge(disk.snapshot.version, disk.size_bytes + 512)


def test_the_parent_may_be_pruned_during_a_backup(site: Site) -> None:
    site.write("monday", SPREAD)
    parent = site.back_up_pieces(Tracked(site))

    class Pruning(Tracked):
        def changed(self, since):
            repository.remove([parent.id])
            assert repository.prune().freed_bytes
            return super().changed(since)

    with site.open("h2") as repository:  # this plan was made while the parent was being written
        repository.sessions.add_plan({bytes.fromhex(site.packs()[0].name): 0xFF})
        site.check(site.back_up_pieces(disk := Pruning(site), parent), disk.snapshot)
    assert disk.reads == {0, 1}


RELEASED = """
import sys
from pathlib import Path
from lucos.images.backups import Repository, Target
from lucos.images.backups.repository import Source
from lucos.images.blobs import Blobs
from lucos.images.stores import FileStore

blobs = Blobs([FileStore(Path("store"))])
with Repository.open(Target(*sys.argv[1:]), Path("h1")) as repository, blobs.keeping():
    if backups := repository.backups():
        assert [[*each.disks] for each in backups] == [["db"], []]
        repository.remove([backups[0].id])
        assert repository.prune().freed_bytes
        assert not repository.verify().damaged
    else:
        blob = blobs.create(3 * 128 * 128 * 4096, chunk_bytes=4096)
        blobs.write(blob, 0, sys.stdin.buffer.read())
        repository.write("shop", {"db": Source(blobs.open(blob))})
"""


@pytest.mark.slow
def test_release_0_3_shares_a_target_with_this_one(site: Site, tmp_path: Path) -> None:
    root, disk = Path(__file__).parents[3], site.write("monday", range(40))
    archive = subprocess.check_output(["git", "-C", root, "archive", "bd5fe081", "src"])
    subprocess.run(["tar", "-x"], input=archive, cwd=tmp_path, check=True)

    def released(data: bytes) -> None:
        command = [sys.executable, "-c", RELEASED, site.target.address, site.target.key]
        subprocess.run(command, input=data, cwd=tmp_path, env={"PYTHONPATH": "src"}, check=True)

    released(disk.read(0, 40 * CHUNK))
    with site.open() as repository:
        (old,) = repository.backups()
        assert (repository.prune().freed_bytes, repository.verify().damaged) == (0, {})
    site.check(old, disk)
    new = site.back_up_pieces(disk := site.write("tuesday", range(20)), old)
    assert new.read_bytes == 20 * CHUNK
    released(b"")
    site.check(new, disk)
