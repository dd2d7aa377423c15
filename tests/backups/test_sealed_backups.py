"""Backups read seals from real disk services, and never take a stale block from an earlier backup."""

from __future__ import annotations

import errno
import secrets
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from lucos.actors.disks import ImageTask, Verb
from lucos.common.errors import OperationFailed, Refused, UnknownObject
from lucos.disks.mirrors import lazy_disk
from lucos.disks.mirrors.local.chain import allocated_bytes
from lucos.images.stores import StoreFailed
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model.vm.volume import seal_image
from lucos.storage.backups import sealed_disks
from lucos.storage.backups.images import sealed_source
from lucos.storage.repository import Repository, Target, new_key
from support.images.disk_hosts import ACTIONS, CHUNK, ROOT, VmHistory
from support.images.mirrors import read

ALL = {0, 1, 2}


class Counting(sealed_disks.SealedContent):
    reads: set[int]

    def read(self, index):
        self.reads.add(index)
        return super().read(index)


class Story(VmHistory):
    def __init__(self, chance: Random, folder: Path, patch: pytest.MonkeyPatch) -> None:
        super().__init__(chance, folder, patch)
        self.targets = [Target(str(folder / name), new_key()) for name in ("nas", "far")]
        self.parents = ["", ""]
        for target in self.targets:
            Repository.create(target)

    def put(self, *chunks: int) -> None:
        for chunk in chunks:
            self.host.served(self.names[ROOT]).write(chunk * CHUNK, memoryview(self.chance.randbytes(512)))
        self.models[ROOT].now = [{*range(256)} for _ in self.models[ROOT].now]

    def back_up(
        self, target: int = 0, meanwhile: Callable[[], object] = lambda: None, *, remote: bool = False
    ) -> set[int]:
        """Checks the backup, and returns the chunks that it has read."""
        host, disk, seal = self.host, self.names[ROOT], secrets.token_hex(8)
        expected = read(host.disks.opened(disk))
        host.tasks.change(ImageTask(Verb.SEAL, seal_image(seal)))
        if host.disks.folder(disk).ended:
            host.disks.shut(disk)
            host.seals.seal_stopped(disk, seal)
        else:
            host.disks.prepare_checkpoint(disk, ROOT, "base")
            assert host.seals.seal(disk, seal, temporary=True)
        with (
            closing(Counting(ROOT, seal, host.peer, None, remote=remote)) as self.content,
            Repository.open(self.targets[target]) as repository,
        ):
            self.content.reads = set()
            meanwhile()
            disks = {ROOT: sealed_source(self.blobs, ROOT, self.content)}
            backup = repository.write("shop", disks, piece_bytes=CHUNK // 4, parent=self.parents[target])
            self.content.bookmark(repository.id)
            assert repository.pages.content(backup.disks[ROOT]) == expected
        self.parents[target] = backup.id
        host.tasks.change(ImageTask(Verb.REMOVE, seal_image(seal)))
        host.seals.release(self.names[ROOT], seal)
        host.disks.mirror(self.names[ROOT]).seals.merge()
        return self.content.reads


@pytest.fixture
def story(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Story]:
    with closing(Story(Random(getattr(request, "param", 0)), tmp_path, monkeypatch)) as story:
        yield story


def test_each_target_gets_its_own_changes_and_the_store_gets_none(story: Story) -> None:
    stored = [*story.blobs.records.home.list("chunks/")]
    story.put(*ALL)
    assert story.back_up(0) == story.back_up(1, lambda: story.put(1)) == ALL
    assert story.back_up(0, lambda: story.put(1)) == {1}
    assert story.back_up(0) == {1}
    story.put(2)
    assert [story.back_up(target) for target in (0, 1, 1)] == [{2}, {1, 2}, set()]
    assert [*story.blobs.records.home.list("chunks/")] == stored


def test_after_a_reboot_all_is_read_but_another_host_sends_only_the_changes(story: Story) -> None:
    story.put(*ALL)
    story.back_up()
    for remote, reads in ((False, ALL), (True, {1})):
        story.patch.setattr(sealed_disks, "boot_id", remote.__str__)
        story.put(1)
        assert story.back_up(remote=remote) == reads


def test_a_local_disk_is_backed_up_after_the_loss_of_its_bases_tree(story: Story) -> None:
    def lost(pointer: bytes, _size_bytes: int) -> bytes:
        raise StoreFailed(pointer.hex())

    read(story.host.disks.opened(story.names[ROOT]))
    story.patch.setattr(story.blobs.versions.shelf, "node", lost)
    story.blobs.versions._node.cache_clear()
    assert story.back_up() == story.back_up(1, remote=True) == ALL
    story.put(1)
    assert story.back_up() == {1}


def test_a_migration_ends_a_backup_and_a_restart_of_the_vm_does_not(story: Story) -> None:
    story.put(*ALL)
    story.back_up(0, lambda: (story.content.read(0), story.stop_and_revive()))
    story.put(1)
    with pytest.raises(UnknownObject, match=r"shop\.db on h1: the disk has migrated"):
        story.back_up(0, lambda: (story.content.read(0), story.migrate()))
    assert story.back_up() == ALL
    with pytest.raises(OperationFailed, match="only 3 chunks"):
        story.back_up(0, lambda: story.content.read(3))


@pytest.mark.parametrize("filler", ["its guest", "a neighbour"])
def test_a_backup_gives_its_space_to_guests_and_says_so(story: Story, filler: str) -> None:
    disk, write_all = story.host.disks.mirror(story.names[ROOT]), lazy_disk.write_all
    folder = disk.local.folder
    disk.write(0, memoryview(b"a" * 2 * CHUNK))
    usage, limit_bytes = shutil.disk_usage(folder), allocated_bytes(folder) + CHUNK

    def measure(path: Path):
        return usage._replace(free=max(limit_bytes - allocated_bytes(folder), 0)) if path == folder else usage

    def write_if_fits(fd: int, offset: int, data: memoryview) -> None:
        if fd == disk.fd and not measure(folder).free:
            raise OSError(errno.ENOSPC, "full")
        write_all(fd, offset, data)

    def fill() -> None:
        disk.write(0, memoryview(b"b" * CHUNK))
        story.patch.setattr(shutil, "disk_usage", measure)
        story.patch.setattr(lazy_disk, "write_all", write_if_fits)
        if filler == "a neighbour":
            wait_until(lambda: measure(folder).free, PATIENCE_S, "free space")
        disk.write(CHUNK, memoryview(b"b" * CHUNK))

    with pytest.raises(OperationFailed, match=r"shop\.db on h1: .*its drive is nearly full"):
        story.back_up(0, fill)
    assert read(disk, 0, 2 * CHUNK) == b"b" * 2 * CHUNK


def test_a_backup_that_holds_no_space_succeeds_on_a_full_drive(story: Story) -> None:
    disk = story.host.disks.mirror(story.names[ROOT])
    story.put(*ALL)
    disk.seal("a checkpoint has the same blocks")

    def fill() -> None:
        story.put(*ALL)
        usage = shutil.disk_usage(disk.local.folder)._replace(free=0)
        with story.patch.context() as patch:
            patch.setattr(shutil, "disk_usage", lambda _: usage)
            assert not disk.seals.reclaim()

    story.back_up(0, fill)


def test_a_stopped_disk_keeps_its_tracked_changes_and_its_replica(story: Story) -> None:
    disk = story.names[ROOT]
    story.put(*ALL)
    story.back_up()
    story.put(2)
    with pytest.raises(Refused, match="in use"):
        story.host.seals.seal_stopped(disk, "0" * 16)
    story.host.disks.end(disk, ROOT, "base")
    assert [story.back_up(), story.back_up()] == [{2}, set()]
    assert story.host.tasks.change(ImageTask(Verb.PROBE, ROOT, fence=disk))[1]


@pytest.mark.slow
@pytest.mark.parametrize("story", range(16), indirect=True)
def test_backups_amid_faults_have_the_disk_as_it_was(story: Story) -> None:
    chance = story.chance
    for action in chance.choices([*ACTIONS], [*ACTIONS.values()], k=30):
        getattr(story, action)()
        if chance.random() < 0.4:
            meanwhile = chance.choice([story.write, story.write, story.checkpoint, story.resize])
            story.back_up(chance.randrange(2), meanwhile, remote=chance.random() < 0.5)
