"""Changes to the images of volumes, which come twice, late, or after a crash."""

from __future__ import annotations

import time
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import pytest
from test_endings import ASIDE, FIRST, FOURTH, SECOND, THIRD, VM, Pair, ended, first_byte
from test_guests import HostOfDisks
from test_guests import blobs as blobs
from test_guests import hosts as hosts

from lucos.actors.disks import ImageTask, Verb
from lucos.common.errors import AlreadyExists, Refused
from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.generations import Generations
from lucos.disks.guest.image_tasks import ImageTasks
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.stores import StoreAway
from lucos.storage.library import Library
from support.images.memory_store import HookedStore, MemoryStore


def names(blobs: Blobs) -> set[str]:
    return {image.name for image in Catalogue(blobs).all()} - {"base"}


@pytest.fixture
def host(hosts: Pair, tmp_path: Path) -> HostOfDisks:
    """The VM is stopped. Version 2 begins with 2 and has memory, version 3 begins with 3."""
    host = hosts[0]
    host.disks.attach(Attach(FIRST, "base", VM))
    host.write(FIRST, 2)
    (tmp_path / "memory").write_bytes(b"asleep")
    host.disks.images.remember(f"{VM}@{host.checkpoint(FIRST, VM)}", str(tmp_path / "memory"))
    host.write(FIRST, 3)
    assert host.end(FIRST) == 3
    return host


def test_an_image_is_trashed_brought_back_and_removed(host: HostOfDisks, blobs: Blobs) -> None:
    assert host.change(Verb.RENAME, ASIDE, VM, SECOND) == host.change(Verb.RENAME, ASIDE, VM, SECOND)
    assert names(blobs) == {ASIDE, f"{ASIDE}+memory2"}
    assert Catalogue(blobs).get(ASIDE).about == {"ready": "up", "of": "aside"}
    assert host.change(Verb.RENAME, VM, ASIDE, THIRD) == host.change(Verb.RENAME, VM, ASIDE, THIRD)
    assert host.change(Verb.RENAME, ASIDE, VM, SECOND) == 0
    host.change(Verb.FORGET, VM, fence=FOURTH)
    assert names(blobs) == {VM, f"{VM}+memory2"}
    assert (first_byte(blobs, f"{VM}@2"), first_byte(blobs, VM), Generations(blobs).writer(VM)) == (
        2,
        3,
        THIRD,
    )
    with pytest.raises(Refused, match="not in the trash"):
        host.change(Verb.REMOVE, VM)
    host.change(Verb.RENAME, ASIDE, VM, FOURTH)
    host.change(Verb.FORGET, VM, fence=THIRD)
    assert host.keys("lives/")
    for _ in range(2):
        host.change(Verb.REMOVE, ASIDE)
        host.change(Verb.FORGET, VM, fence=FOURTH)
    Catalogue(blobs).remove("base")
    collect(blobs)
    assert not [
        key for kind in ("names", "lives", "ended", "pins", "chunks") for key in host.keys(f"{kind}/")
    ]


def test_a_rename_replaces_no_image(host: HostOfDisks, blobs: Blobs) -> None:
    host.change(Verb.RENAME, ASIDE, VM, SECOND)
    ended(host, "of-another-lineage", 4)
    host.end("of-another-lineage")
    host.change(Verb.RENAME, ASIDE, VM, SECOND)
    with pytest.raises(AlreadyExists):
        host.change(Verb.RENAME, VM, ASIDE, THIRD)
    assert (first_byte(blobs, ASIDE), first_byte(blobs, VM)) == (3, 4)
    assert Generations(blobs).writer(VM) == "of-another-lineage"


def test_a_users_own_image_keeps_its_name(hosts: Pair, blobs: Blobs) -> None:
    host = hosts[0]
    ended(host, FIRST, 2, "base")
    host.end(FIRST)
    for _ in range(2):
        host.change(Verb.RENAME, ASIDE, "base", SECOND)
    assert (first_byte(blobs, ASIDE), Catalogue(blobs).get("base").about) == (2, {"ready": "up"})
    host.change(Verb.RENAME, "base", ASIDE, THIRD)
    assert (names(blobs), first_byte(blobs, "base")) == (set(), 2)


@pytest.mark.parametrize(
    "task",
    [ImageTask(Verb.RENAME, ASIDE, VM, SECOND), ImageTask(Verb.REVERT, VM, f"{VM}@2", SECOND)],
    ids=lambda task: task.verb,
)
@pytest.mark.parametrize("trouble", ["crash", "rival"])
def test_a_task_is_interrupted_at_each_step(
    host: HostOfDisks, blobs: Blobs, task: ImageTask, trouble: str
) -> None:
    home = blobs.records.home
    assert isinstance(home, MemoryStore)
    before = dict(home.objects)
    for step in count():
        store, reached = MemoryStore(home.name, dict(before)), []
        with closing(Blobs([store])) as sound:
            other = ImageTasks(sound, host.disks.replication)

            def meanwhile(
                call: int, _: bool, step: int = step, other: ImageTasks = other, reached: list[int] = reached
            ) -> float:
                if call >= step and trouble == "crash":
                    reached.append(call)
                    raise StoreAway("it has crashed")
                if call == step:
                    reached.append(call)
                    other.change(task)
                return 1.0

            with closing(Blobs([HookedStore(store, meanwhile)])) as hooked, suppress(StoreAway):
                ImageTasks(hooked, host.disks.replication).change(task)
            if trouble == "crash":
                other.change(task)
            assert names(sound) == {task.image, f"{task.image}+memory2"}
            assert first_byte(sound, f"{task.image}@3") == 3
            assert first_byte(sound, task.image) == (2 if task.verb is Verb.REVERT else 3)
            assert (Generations(sound).writer(VM), Generations(sound).is_open(VM)) == (SECOND, False)
        if not reached:
            break
    assert step > 10


def test_a_revert_fences_the_disk_before_and_spares_the_one_after(host: HostOfDisks, blobs: Blobs) -> None:
    ended(host, SECOND, 4, again=True)
    version = host.change(Verb.REVERT, VM, f"{VM}@2", THIRD)
    assert host.change(Verb.REVERT, VM, f"{VM}@2", THIRD) == version
    assert (host.store(SECOND, VM), first_byte(blobs, VM)) == (0, 2)
    ended(host, FOURTH, 5, again=True)
    host.end(FOURTH)
    host.change(Verb.REVERT, VM, f"{VM}@2", THIRD)
    assert first_byte(blobs, VM) == 5
    host.store(SECOND, ASIDE)
    assert host.change(Verb.REVERT, "data+disk", ASIDE, FIRST) == 1
    assert (first_byte(blobs, "data+disk"), Catalogue(blobs).get("data+disk").about["of"]) == (4, "vm")


def test_a_copy_is_made_once_and_only_of_other_data(host: HostOfDisks, blobs: Blobs) -> None:
    assert host.change(Verb.COPY, ASIDE, "shop.none") == 0
    assert host.change(Verb.COPY, ASIDE, VM, unless=f"{VM}@3") == 0
    assert host.change(Verb.COPY, ASIDE, VM, unless=f"{VM}@2") == 1
    assert host.change(Verb.COPY, ASIDE, f"{VM}@2") == 1
    assert (first_byte(blobs, ASIDE), Generations(blobs).writer(VM)) == (3, FIRST)


def test_snapshots_and_images_for_users_have_all_writes(host: HostOfDisks, blobs: Blobs) -> None:
    assert host.publish(VM) == host.publish(VM) == ("shop-db",)
    assert Catalogue(blobs).get("shop-db").about == {"ready": "up"}
    assert (host.publish("shop.none"), host.change(Verb.SNAPSHOT, "shop.none")) == ((), 0)
    assert [host.change(Verb.SNAPSHOT, VM) for _ in range(2)] == [4, 5]
    ended(host, SECOND, 4, again=True)
    for verb in (Verb.SNAPSHOT, Verb.PUBLISH, Verb.RECOVER):
        with pytest.raises(Refused, match=r"newer writes|still has what was written"):
            host.change(verb, VM, VM, THIRD)
    assert host.store(SECOND, VM)
    assert host.publish(VM) == ("shop-db-2",)
    assert (first_byte(blobs, "shop-db"), first_byte(blobs, "shop-db-2")) == (3, 4)


def test_the_image_of_a_disk_gets_its_owner(host: HostOfDisks, blobs: Blobs) -> None:
    host.tasks.change(ImageTask(Verb.PUBLISH, source=VM, owner="anna"))
    assert Catalogue(blobs).get("shop-db").owner == "anna"


@pytest.mark.parametrize(
    ("name", "hint"), [("lab.db", "luc rm"), (f"lab.{'0' * 16}+memory", "luc checkpoint rm")]
)
def test_what_a_removed_lab_has_left_can_be_removed(
    blobs: Blobs, tmp_path: Path, name: str, hint: str
) -> None:
    images = Library(tmp_path / "state", blobs)
    images.catalogue.add(name, blobs.create())
    Generations(blobs).begin(name, SECOND)
    images.release_volumes({THIRD})  # of another lab
    with pytest.raises(Refused) as refused:
        images.remove(name)
    assert refused.value.hint.startswith(hint)
    images.release_volumes({SECOND})
    images.remove(name)


def test_users_cannot_remove_what_a_volume_needs(host: HostOfDisks, blobs: Blobs, tmp_path: Path) -> None:
    images = Library(tmp_path / "state", blobs)
    for state in ("is stopped", "runs"):
        for name in (VM, f"{VM}+memory2"):
            with pytest.raises(Refused, match=f"of a VM that {state}"):
                images.remove(name)
        if state == "is stopped":
            host.disks.attach(Attach(SECOND, "base", VM, again=True))
    host.change(Verb.RENAME, ASIDE, VM, THIRD)
    for change in (
        lambda: images.remove(ASIDE),
        lambda: images.remove(f"{ASIDE}+memory2"),
        lambda: images.drop(f"{ASIDE}@2"),
        lambda: images.revert(f"{ASIDE}@2"),
        lambda: images.clone("base", "2+aside"),
    ):
        with pytest.raises(Refused, match="in the trash") as refusal:
            change()
        assert "luc disk rm " in refusal.value.hint
    images.clone(ASIDE, VM)
    images.remove(VM)


@pytest.mark.parametrize("saved", [False, True])
def test_a_move_does_not_make_the_stored_data_look_newer(
    hosts: Pair, monkeypatch: pytest.MonkeyPatch, saved: bool
) -> None:
    h1, h2 = hosts
    now_s = time.time()
    monkeypatch.setattr(time, "time", lambda: now_s)
    h1.disks.attach(Attach(FIRST, "base", VM))
    h1.disks.prepare(FIRST, VM, "base")
    now_s += 60.0
    if saved:
        h1.write(FIRST, 2)
        h1.checkpoint(FIRST, VM)
    now_s += 3600.0
    h1.write(FIRST, 3)
    h1.disks.outgoing.send(FIRST, h2.address)
    h2.disks.incoming.take(FIRST)
    image = h2.tasks.look_up([VM])[0][VM]
    assert (image.version, round(image.age_s)) == ((3, 3600) if saved else (2, 3660))
