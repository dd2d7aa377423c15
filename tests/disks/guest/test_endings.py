"""A stopped VM's disk stays on its host until the host is told to store, revive or drop it."""

from __future__ import annotations

import errno
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from threading import Event, Semaphore
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from test_guests import CHUNK, SIZE, HostOfDisks
from test_guests import blobs as blobs
from test_guests import hosts as hosts

from lucos.actors.disks import LocalDisk, ScrubStatus, Verb
from lucos.common.errors import AlreadyExists, OperationFailed, Refused, UnknownObject, Unreachable
from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.generations import Generations
from lucos.disks.guest.locks import UPLOADS_MAX
from lucos.disks.guest.vm_images import AS_LEFT
from lucos.disks.mirrors import Mirror, lazy_disk
from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.disks.service import control
from lucos.hypervisors.disk_client import Disks
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.stores import StoreAway
from lucos.images.stores.chunk_server import handler
from lucos.images.stores.wire import Op
from lucos.lab.processes import wait_until
from lucos.model import VmSpec
from lucos.model.vm.volume import Token
from lucos.storage import protocol
from support.images.memory_store import HookedStore, MemoryStore

VM, ASIDE = "shop.db", "1+aside"
FIRST, SECOND, THIRD, FOURTH = (Token("0" * 12, epoch).name(0) for epoch in range(1, 5))
Pair = tuple[HostOfDisks, HostOfDisks]


def ended(host: HostOfDisks, disk: str, byte: int, vm: str = VM, **how: Any) -> None:
    """A VM runs, writes its first chunk, and ends."""
    host.disks.attach(Attach(disk, "base", vm, **how))
    host.write(disk, byte)
    host.disks.end(disk)


def first_byte(blobs: Blobs, image: str) -> int:
    return blobs.snapshot(Catalogue(blobs).resolve(image).version).read(0, 1)[0]


class Outage:
    """A host that reaches the store only while it is not `on`."""

    def __init__(self, folder: Path, blobs: Blobs) -> None:
        assert isinstance(blobs.records.home, MemoryStore)
        self.on = False
        self._blobs = Blobs([HookedStore(blobs.records.home, self._before)])
        self.host = HostOfDisks(folder, self._blobs)

    def _before(self, _call: int, _changes: bool) -> float:
        if self.on:
            raise StoreAway("the store is away")
        return 1.0

    def close(self) -> None:
        self.host.stop()
        self._blobs.close()


class SlowUploads:
    """Commits block before their first chunk until `go` is set."""

    def __init__(self, blobs: Blobs, patch: pytest.MonkeyPatch) -> None:
        self.go, self.begun, commit = Event(), Semaphore(0), blobs.commit
        patch.setattr(blobs, "commit", lambda blob, chunks, **how: commit(blob, self._slowly(chunks), **how))

    def _slowly(self, chunks: Iterable[Any]) -> Iterator[Any]:
        self.begun.release()
        assert self.go.wait(60.0)
        yield from chunks


def test_a_vm_goes_on_with_its_disk_on_another_host(hosts: Pair, blobs: Blobs) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", VM, again=True))
    for number, (here, there) in enumerate(((h1, h2), (h2, h1), (h1, h2)), 2):
        disk, following = "abcd"[number - 2 : number]
        here.write(disk, number)
        here.end(disk, VM)
        assert not list((here.folder / "disks").iterdir())
        collect(blobs)
        there.disks.attach(Attach(following, "base", VM, again=True))
        assert there.has(following, number, 0)
        assert there.has(following, 1, 7)


def test_an_ended_disk_stays_closed_and_whole_until_it_is_stored(hosts: Pair, blobs: Blobs) -> None:
    h1, _ = hosts
    ended(h1, "a", 2)
    closed = LocalDisk(
        "a", VM, ended=True, served=False, size_bytes=SIZE, unsaved_bytes=CHUNK, scrub=ScrubStatus()
    )
    h1.disks.shut("a")
    assert h1.listed() == {"a": closed}
    h1.stop()
    Catalogue(blobs).remove("base")
    collect(blobs)
    h1.start()
    assert h1.listed() == {"a": closed}
    assert not Catalogue(blobs).has(VM)
    version = h1.store("a", VM)
    assert h1.store("a", VM) == version
    h1.disks.shut("a")
    assert h1.listed()["a"].unsaved_bytes == 0
    assert Catalogue(blobs).resolve(VM).version.note == AS_LEFT
    assert blobs.read(Catalogue(blobs).get(VM).blob, version, CHUNK - 1, 2) == b"\2\1"


def test_a_disk_that_was_stored_and_closed_goes_on_where_it_lies(hosts: Pair, blobs: Blobs) -> None:
    h1, _ = hosts
    ended(h1, FIRST, 2)
    version = h1.store(FIRST, VM)
    h1.disks.shut(FIRST)
    image = h1.tasks.look_up([VM])[0][VM]
    assert (image.writer, image.version, image.open) == (FIRST, version, False)
    h1.disks.attach(Attach(SECOND, "base", VM, again=True, former=FIRST, least=version))
    assert h1.tasks.look_up([VM])[0][VM].open
    assert h1.listed()[SECOND].local_bytes
    assert h1.has(SECOND, 2, 0)
    h1.write(SECOND, 3)
    h1.end(SECOND, VM)
    assert first_byte(blobs, VM) == 3


def test_a_disk_that_is_in_use_is_not_taken_away(hosts: Pair) -> None:
    h1, _ = hosts
    h1.disks.attach(Attach("a", "base", VM))
    for order in (
        lambda: h1.store("a", VM),
        lambda: h1.disks.drop("a"),
        lambda: h1.disks.drop("a", left=True),
        lambda: h1.disks.attach(Attach("b", "base", VM, again=True, former="a")),
    ):
        with pytest.raises(Refused):
            order()
    with pytest.raises(AlreadyExists):
        h1.disks.attach(Attach("a", "base", VM))
    with pytest.raises(UnknownObject):
        h1.disks.attach(Attach("b", "base", VM, again=True, former="gone"))
    assert [(disk.disk, disk.ended) for disk in h1.listed().values()] == [("a", False)]
    h1.disks.end("a")
    with pytest.raises(Refused, match="cannot become the image base"):
        h1.store("a", "base")
    assert h1.store("a", VM) == 1, "an image, though nothing changed"


def test_what_is_still_on_a_host_is_given_up_only_by_force_and_then_set_aside(
    hosts: Pair, blobs: Blobs
) -> None:
    h1, h2 = hosts
    ended(h1, FIRST, 2)
    h1.end(FIRST)
    ended(h1, SECOND, 3, again=True)
    with pytest.raises(Refused, match="still has what was written") as refusal:
        h2.disks.attach(Attach(THIRD, "base", VM, again=True))
    assert "--from-store" in refusal.value.hint
    h2.disks.attach(Attach(THIRD, "base", VM, again=True, force=True))
    assert h2.has(THIRD, 2, 0)
    before = blobs.log(Catalogue(blobs).get(VM).blob), h1.keys("lives/"), h1.keys("ended/")
    assert h1.store(SECOND, VM) == 0
    assert h1.store(SECOND, ASIDE) == h1.store(SECOND, ASIDE)
    assert (blobs.log(Catalogue(blobs).get(VM).blob), h1.keys("lives/"), h1.keys("ended/")) == before
    assert Catalogue(blobs).get(ASIDE).about == {"ready": "up", "of": "aside"}
    with pytest.raises(Refused, match="began again elsewhere"):
        h1.disks.attach(Attach(FIRST, "base", VM))
    h1.disks.attach(Attach(FOURTH, f"{ASIDE}@2", VM))
    assert h1.has(FOURTH, 3, 0)


def test_a_disk_is_trashed_whose_upload_a_removal_has_overtaken(hosts: Pair, blobs: Blobs) -> None:
    h1, _ = hosts
    ended(h1, FIRST, 2)
    mirror = h1.disks.at_rest(FIRST)
    h1.disks.prepare(FIRST, VM, "base")
    h1.change(Verb.RENAME, ASIDE, VM, SECOND)
    with pytest.raises(Refused, match="has taken this disk over"):
        mirror.commit()
    assert h1.store(FIRST, ASIDE)
    assert first_byte(blobs, ASIDE) == 2


@pytest.mark.parametrize("interrupted", [False, True])
def test_an_upload_leaves_no_image_under_a_name_that_a_removal_has_just_freed(
    hosts: Pair, blobs: Blobs, monkeypatch: pytest.MonkeyPatch, interrupted: bool
) -> None:
    h1, h2 = hosts
    ended(h1, FIRST, 2)
    add = Catalogue.add

    def late(catalogue: Catalogue, *args: Any, **how: Any) -> None:
        monkeypatch.undo()
        h2.change(Verb.RENAME, ASIDE, VM, SECOND)
        add(catalogue, *args, **how)
        if interrupted:
            raise StoreAway("the store is away")

    monkeypatch.setattr(Catalogue, "add", late)
    with suppress(StoreAway):
        assert h1.store(FIRST, VM) == 0
    assert Catalogue(blobs).has(VM) == interrupted
    h1.store(FIRST, ASIDE)
    h2.change(Verb.RENAME, VM, ASIDE, THIRD)
    assert first_byte(blobs, VM) == 2


def test_no_data_goes_when_the_registry_has_forgotten_a_removal(hosts: Pair, blobs: Blobs) -> None:
    h1, _ = hosts
    ended(h1, FIRST, 2)
    version = h1.store(FIRST, VM)
    h1.change(Verb.RENAME, ASIDE, VM, SECOND)
    with pytest.raises(Refused, match="has lost the image"):
        h1.disks.attach(Attach(THIRD, "base", VM, again=True, least=version))
    ended(h1, THIRD, 3, again=True, least=version, force=True)
    h1.store(THIRD, VM)
    h1.change(Verb.RENAME, ASIDE, VM, FOURTH)
    assert (first_byte(blobs, ASIDE), first_byte(blobs, "1-aside")) == (3, 2)


def test_a_disk_that_is_revived_after_its_image_was_trashed_leaves_that_alone(
    hosts: Pair, blobs: Blobs
) -> None:
    h1, _ = hosts
    ended(h1, FIRST, 2)
    h1.store(FIRST, VM)
    h1.change(Verb.RENAME, ASIDE, VM, SECOND)
    ended(h1, THIRD, 3, again=True, former=FIRST)
    h1.store(THIRD, VM)
    assert (first_byte(blobs, VM), first_byte(blobs, ASIDE)) == (3, 2)


@pytest.mark.parametrize("superseded", [False, True])
def test_a_disk_migrates_after_its_image_was_renamed_twice(
    hosts: Pair, blobs: Blobs, superseded: bool
) -> None:
    h1, h2 = hosts
    ended(h1, FIRST, 2)
    h1.store(FIRST, VM)
    h1.change(Verb.MOVE, "shop.sql", VM, SECOND, FIRST)
    h1.change(Verb.MOVE, VM, "shop.sql", THIRD, FIRST)
    h1.disks.attach(Attach(FOURTH, "base", VM, again=True, former=FIRST))
    h1.write(FOURTH, 3)
    h1.disks.outgoing.send(FOURTH, h2.address)
    if superseded:
        Generations(blobs).fence(VM, Token("0" * 12, 5).name(0))
        with pytest.raises(Refused, match="began again elsewhere"):
            h2.disks.incoming.take(FOURTH)
        return
    h2.disks.incoming.take(FOURTH)
    h2.disks.end(FOURTH)
    h2.store(FOURTH, VM)
    assert first_byte(blobs, VM) == 3


def test_nothing_is_kept_of_a_fresh_disk_even_if_the_store_is_unreachable_at_its_end(
    tmp_path: Path, blobs: Blobs
) -> None:
    with closing(Outage(tmp_path / "h1", blobs)) as outage:
        host = outage.host
        for disk, away in (("a", False), ("b", True)):
            host.disks.attach(Attach(disk, "base", VM, fresh=True))
            host.write(disk, 2)
            outage.on = away
            host.disks.end(disk)
            if away:
                host.stop()
                host.start()
                outage.on = False
                wait_until(
                    lambda: not host.listed() and not any((host.folder / "disks").iterdir()), 30.0, "it"
                )
            assert not host.keys("lives/") + host.keys("pins/") + [*(host.folder / "disks").iterdir()]


def test_a_move_copies_what_the_guest_has_used_even_if_the_store_has_it(hosts: Pair) -> None:
    h1, _ = hosts
    h1.disks.attach(Attach("a", "base", VM, size_bytes=1 << 30))
    h1.qemu("a", f"write -P 2 {SIZE} {8 * CHUNK}", "flush")
    h1.checkpoint("a", VM)
    disk = h1.listed()["a"]
    assert disk.unsaved_bytes == 0
    assert 8 * CHUNK <= disk.moved_bytes < disk.size_bytes // 8


@pytest.mark.parametrize(
    ("total_gib", "free_gib", "room_gib"), [(1000, 40, 30), (1000, 0.5, 0), (10, 2, 1.5)]
)
def test_a_drive_keeps_some_room_spare(
    hosts: Pair, monkeypatch: pytest.MonkeyPatch, total_gib: int, free_gib: float, room_gib: float
) -> None:
    usage = SimpleNamespace(total=total_gib << 30, free=int(free_gib * 2**30))
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage)
    assert hosts[0].inventory.list()[2] == room_gib * 2**30


@pytest.mark.parametrize("fresh", [False, True])
def test_both_copies_of_a_disk_are_served_until_it_has_moved(hosts: Pair, fresh: bool) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", VM, fresh=fresh))
    h1.write("a", 2)
    h1.disks.outgoing.send("a", h2.address)
    assert h2.listed() == {
        "a": LocalDisk("a", VM, fresh=fresh, arriving=True, whole=False, size_bytes=SIZE, scrub=ScrubStatus())
    }
    read = h1.handlers.pop(Op.DISK_READ)
    h2.disks.incoming.take("a")
    h1.disks.shut("a")
    h2.stop()
    h2.start()
    old, new = h1.listed()["a"], h2.listed()["a"]
    assert (old.left, old.served, new.whole, new.unsaved_bytes) == (True, True, False, CHUNK)
    assert new.progress.startswith("fetching from its former host")
    h1.handlers[Op.DISK_READ] = read
    wait_until(lambda: not h1.listed(), 30.0, "the copy of the disk")
    assert h2.listed()["a"].whole
    assert h2.has("a", 2, 0)
    assert h1.keys("lives/")


@pytest.mark.parametrize("cause", ["does not answer", "No space left on device"])
def test_a_copy_that_fails_says_why(hosts: Pair, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", VM))
    h1.write("a", 2)
    h1.disks.outgoing.send("a", h2.address)
    with monkeypatch.context() as patch:
        if cause == "does not answer":
            patch.setitem(h1.handlers, Op.DISK_READ, handler(Mock(side_effect=StoreAway(f"it {cause}"))))
            patch.setattr(lazy_disk, "AWAY_S", 0.0)
        else:
            patch.setattr(LocalCopy, "fill", Mock(side_effect=OSError(errno.ENOSPC, "")))
        h2.disks.incoming.take("a")
        wait_until(lambda: cause in h2.listed()["a"].progress, 30.0, "the cause")
        kind = (
            Unreachable if cause == "does not answer" else OperationFailed
        )  # a migration waits for the first
        with pytest.raises(kind, match=f"its last move has not ended: .*{cause}"):
            h2.disks.incoming.elsewhere_bytes(["a"])
    wait_until(lambda: not h2.listed()["a"].progress, 30.0, "the copy of the disk")


def test_a_host_knows_how_much_of_a_disk_is_yet_to_come(hosts: Pair) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", VM))
    h1.write("a", 2)
    h1.disks.outgoing.send("a", h2.address)
    go, read = Event(), h1.handlers[Op.DISK_READ]
    h1.handlers[Op.DISK_READ] = lambda *request: go.wait(60.0) and read(*request)
    h2.disks.incoming.take("a")
    agent, spec = Disks(h2.folder, 0), VmSpec(VM, "shop", "base")
    with control.answering(
        h2.folder, [control.operation(protocol.ElsewhereBytes)(h2.disks.incoming.elsewhere_bytes)]
    ):
        try:
            assert agent.elsewhere_bytes("a", spec) == CHUNK
        finally:
            go.set()
        wait_until(lambda: h2.listed()["a"].whole, 30.0, "the copy of the disk")
        assert agent.elsewhere_bytes("a", spec) is None


def test_a_vm_that_moved_starts_again_only_with_all_of_its_disk(hosts: Pair) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", VM))
    h1.write("a", 2)
    h1.disks.outgoing.send("a", h2.address)
    read = h1.handlers.pop(Op.DISK_READ)
    h2.disks.incoming.take("a")
    h2.disks.shut("a")
    with pytest.raises(OperationFailed, match="still on its former host"):
        h2.disks.attach(Attach("b", "base", VM, again=True, former="a"))

    def read_when_awaited(*request: Any) -> Any:
        wait_until(lambda: h2.disks.transfers().get(VM, ())[1:] == (0, CHUNK), 30.0, "its progress")
        return read(*request)

    h1.handlers[Op.DISK_READ] = read_when_awaited
    h2.disks.attach(Attach("b", "base", VM, again=True, former="a"))
    # First, as both hosts are one process: a child that starts meanwhile inherits the disk's lock.
    wait_until(lambda: not h1.listed(), 30.0, "the release")
    assert h2.has("b", 2, 0)


def test_an_old_copy_does_not_release_what_the_next_host_needs(hosts: Pair) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", VM))
    h1.disks.outgoing.send("a", h2.address)
    h2.disks.incoming.take("a")
    wait_until(lambda: not h1.listed(), 30.0, "the release")
    h2.disks.outgoing.send("a", h1.address)
    del h2.handlers[Op.DISK_RELEASE]
    h1.write("a", 2)
    h1.disks.outgoing.freeze("a")  # for a third host
    h2.stop()
    h2.start()
    wait_until(lambda: not h2.disks.mirror("a")._puller.is_alive(), 30.0, "the end of its copy")
    assert h1.listed()["a"].left


def test_a_copy_that_goes_while_it_is_listed_is_not_taken_for_the_disk(
    hosts: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    h1, _ = hosts
    h1.disks.attach(Attach("a", "base", VM))
    h1.disks.outgoing.freeze("a")
    assert h1.listed()["a"].left

    def drop(_: Mirror) -> bool:
        h1.disks.drop("a", left=True)
        return True

    monkeypatch.setattr(Mirror, "whole", property(drop))
    assert not h1.listed()


def test_a_disk_is_not_revived_after_a_host_of_an_earlier_release_ran_its_vm(hosts: Pair) -> None:
    h1, h2 = hosts
    ended(h1, FIRST, 2)
    ended(h2, "a", 3)
    with pytest.raises(Refused, match="began again elsewhere"):
        h1.disks.attach(Attach(SECOND, "base", VM, again=True, former=FIRST))
    assert not h1.store(FIRST, VM)
    assert h2.store("a", VM)


@pytest.mark.parametrize("stored_there", [False, True])
def test_the_copy_that_a_move_left_is_stored_unless_the_store_has_more(
    hosts: Pair, blobs: Blobs, stored_there: bool
) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", VM))
    h1.write("a", 2)
    h1.disks.outgoing.send("a", h2.address)
    del h1.handlers[Op.DISK_RELEASE]
    h2.write("a", 3)
    if stored_there:
        h2.checkpoint("a", VM)
    assert bool(h1.store("a", VM)) != stored_there
    assert first_byte(blobs, VM) == (3 if stored_there else 2)


@pytest.mark.parametrize("fresh", [False, True])
def test_the_new_host_gets_a_disk_that_was_closed_before_it_took_over(hosts: Pair, fresh: bool) -> None:
    h1, h2 = hosts
    h1.disks.attach(Attach("a", "base", VM, fresh=fresh))
    h1.write("a", 2)
    h1.disks.outgoing.send("a", h2.address)
    if fresh:
        h1.disks.outgoing.gone("a")
    h1.disks.shut("a")
    h2.disks.incoming.take("a")
    h2.disks.outgoing.gone("a")  # late word of an earlier move
    assert not h2.listed()["a"].left
    assert h2.has("a", 2, 0)


@pytest.mark.parametrize("order", ["close", "drop", "revive"])
def test_uploads_take_turns_and_give_way(
    hosts: Pair, blobs: Blobs, monkeypatch: pytest.MonkeyPatch, order: str
) -> None:
    h1, _ = hosts
    names = [f"vm{number}" for number in range(UPLOADS_MAX + 2)]
    for name in names:
        ended(h1, name, 2, name)
    slow = SlowUploads(blobs, monkeypatch)

    def abort(name: str) -> None:
        if order == "revive":
            h1.disks.attach(Attach(f"new{name}", "base", name, again=True, former=name))
        else:
            h1.disks.shut(name) if order == "close" else h1.disks.drop(name)

    with ThreadPoolExecutor(16) as threads:
        try:
            uploads = [threads.submit(h1.store, name, name) for name in names[:UPLOADS_MAX]]
            assert all(slow.begun.acquire(timeout=60.0) for _ in uploads)
            uploads += [threads.submit(h1.store, name, name) for name in names[UPLOADS_MAX:]]
            second = threads.submit(h1.store, names[1], names[1])
            wait_until(lambda: len(h1.disks.locks.uploads()) == len(names), 30.0, "all requests")
            steps = [disk.progress.partition(":")[0] for disk in h1.listed().values()]
            assert steps == ["storing its disk"] * UPLOADS_MAX + ["waiting for other disks"] * 2
            abort(names[-1])
            running = h1.disks.mirror(names[0])
            aborting = threads.submit(abort, names[0])
            assert running._abort.wait(60.0)
        finally:
            slow.go.set()
        aborting.result()
    assert [bool(upload.exception()) for upload in uploads] == [True, *[False] * UPLOADS_MAX, True]
    assert second.result() == uploads[1].result()
    if order == "close":
        h1.store(names[0], names[0])
        assert first_byte(blobs, names[0]) == 2
    if order == "revive":
        assert h1.has(f"new{names[0]}", 2, 0)


def test_a_small_upload_begins_beside_large_ones(
    hosts: Pair, blobs: Blobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    h1, _ = hosts
    sizes = {f"vm{number}": 1 << 40 for number in range(UPLOADS_MAX)} | {"small": CHUNK}
    for name in sizes:
        ended(h1, name, 2, name)
    slow = SlowUploads(blobs, monkeypatch)
    with ThreadPoolExecutor(len(sizes)) as threads:
        try:
            uploads = [threads.submit(h1.store, name, name, size) for name, size in sizes.items()]
            assert all(slow.begun.acquire(timeout=30.0) for _ in uploads)
        finally:
            slow.go.set()
    assert all(upload.result() for upload in uploads)


def test_a_disk_whose_upload_goes_on_is_neither_published_without_it_nor_lost(
    hosts: Pair, blobs: Blobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    """luc stop, and at once luc rm, with or without --keep-disks."""
    h1, h2 = hosts
    ended(h1, FIRST, 2)
    slow = SlowUploads(blobs, monkeypatch)
    with ThreadPoolExecutor(1) as thread:
        upload = thread.submit(h1.store, FIRST, VM)
        try:
            assert slow.begun.acquire(timeout=60.0)
            with pytest.raises(Refused, match="newer writes"):
                h2.publish(VM)
            h2.change(Verb.RENAME, ASIDE, VM, SECOND)
        finally:
            slow.go.set()
    assert (upload.result(), first_byte(blobs, ASIDE)) == (0, 1)
    h1.store(FIRST, ASIDE)
    assert first_byte(blobs, ASIDE) == 2
    assert not Catalogue(blobs).has(VM)


@pytest.mark.parametrize("damage", [b"", b'{"id":"\xff"}'])
def test_a_disk_whose_state_is_damaged_is_dropped_with_its_pin(hosts: Pair, damage: bytes) -> None:
    h1, _ = hosts
    h1.disks.attach(Attach("other", "base", "shop.web"))
    pins = h1.keys("pins/")
    h1.disks.attach(Attach("a", "base", VM))
    h1.stop()
    (h1.folder / "disks/a/state.json").write_bytes(damage)
    h1.start()
    assert h1.listed()["a"].unsaved_bytes == SIZE
    h1.disks.shut("a")
    h1.disks.drop("a")
    assert ([*h1.listed()], h1.keys("pins/")) == (["other"], pins)
