"""Records that races leave behind go with the next collection or repair."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from lucos.disks.guest.generations import Generations
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.maintenance.repair import repair, take_in
from support.images.memory_store import MemoryStore


@pytest.fixture
def blobs() -> Iterator[Blobs]:
    with closing(Blobs([MemoryStore("h1")], records=MemoryStore("registry"))) as blobs:
        yield blobs


def keys(blobs: Blobs, prefix: str) -> list[list[str]]:
    return [[entry.key for entry in place.store.list(prefix)] for place in blobs.records.everywhere]


def before_next(patch: pytest.MonkeyPatch, owner: object, call: str, rival: Callable[[], object]) -> None:
    original = getattr(owner, call)

    def late(*args: Any) -> Any:
        patch.setattr(owner, call, original)
        rival()
        return original(*args)

    patch.setattr(owner, call, late)


def test_a_collection_deletes_the_ends_of_former_writers(
    blobs: Blobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    lives = Generations(blobs)
    lives.begin("shop.db", "a")
    lives.end("shop.db", "a")
    lives.begin("shop.web", "b")
    before_next(monkeypatch, blobs.records, "put", lambda: lives.forget("shop.web"))
    lives.end("shop.web", "b")
    blobs.providers.all[0].store.put([("ended/c", b"")])
    assert keys(blobs, "ended/") == [["ended/a", "ended/b"], ["ended/a", "ended/b", "ended/c"]]
    collect(blobs)
    assert keys(blobs, "ended/") == [["ended/a"]] * 2


def test_a_disk_that_begins_and_ends_during_a_collection_stays_ended(
    blobs: Blobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    lives = Generations(blobs)
    blobs.records.put("ended/a", b"")

    def live() -> None:
        for vm, disk in (("shop.db", "a"), ("shop.web", "b")):
            lives.begin(vm, disk)
            lives.end(vm, disk)

    before_next(monkeypatch, blobs.records, "delete", live)
    collect(blobs)
    assert keys(blobs, "ended/") == [["ended/a", "ended/b"]] * 2


def test_a_collection_deletes_copies_whose_deletion_a_store_has_missed(blobs: Blobs) -> None:
    repair(blobs)
    Generations(blobs).begin("shop.db", "a")
    blobs.providers.all[0].store.put([("lives/shop.web", b"b"), ("journals/shop.web/c", b"h2 192.0.2.2:1")])
    collect(blobs)
    assert (keys(blobs, "lives/"), keys(blobs, "journals/")) == ([["lives/shop.db"]] * 2, [[], []])


def test_an_image_that_was_removed_during_a_cut_does_not_return_with_a_new_registry(
    blobs: Blobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    repair(blobs)
    store, catalogue = blobs.providers.all[0].store, Catalogue(blobs)
    for name in ("kept", "removed"):
        catalogue.add(name, blobs.create())
    with monkeypatch.context() as cut:
        cut.setattr(store, "delete", lambda _keys: None)
        catalogue.remove("removed")
    collect(blobs)
    with closing(Blobs([store], records=MemoryStore("new registry"))) as recovered:
        take_in(recovered)
        assert [image.name for image in Catalogue(recovered).all()] == ["kept"]
        assert Catalogue(recovered).resolve("kept").version.number == 1


def test_a_repair_leaves_no_copy_of_what_is_deleted_meanwhile(
    blobs: Blobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    repair(blobs)
    lives = Generations(blobs)
    lives.begin("shop.db", "a")
    before_next(monkeypatch, blobs.providers.all[0].store, "put", lambda: lives.forget("shop.db"))
    repair(blobs)
    assert keys(blobs, "lives/") == [[], []]
