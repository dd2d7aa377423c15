"""The store frees space automatically, also after host removals and failed garbage collections."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from test_storage_hosts import CHUNK, DATA, Host, make_image

from lucos.actors.disks import ImageTask, Verb
from lucos.common.errors import Refused
from lucos.disks.mirrors import Mirror
from lucos.disks.mirrors.pins import renew_pins
from lucos.disks.store import collector
from lucos.disks.store.collector import Collector
from lucos.disks.store.upkeep import release
from lucos.images.blobs import Blobs, intents
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import clear_dead, collect, last_collection
from lucos.images.blobs.pins import orphans, pins_of, release_removed
from lucos.images.stores import StoreAway, StoreFailed
from lucos.lab.processes import wait_until
from lucos.storage import protocol
from support.images.memory_store import MemoryStore
from support.ports import free_port


def closed_disk(blobs: Blobs, folder: Path) -> None:
    """A mirror of a blob without a name."""
    with blobs.protecting():
        blob = blobs.create(CHUNK, chunk_bytes=CHUNK, chunks=[(0, folder.name.encode().ljust(CHUNK))])
        Mirror.create(folder, blobs, blobs.open(blob)).close()


def move_away(store: MemoryStore, **fields: object) -> None:
    """Make all writers and collectors processes of another machine, or of another boot."""
    for key, data in list(store.objects.items()):
        if key.startswith(("intents/", "collections/")):
            record = msgspec.json.decode(data)
            process = record.get("by", record)
            process |= {"space": process["space"] and "elsewhere", **fields}
            store.objects[key] = msgspec.json.encode(record)


@pytest.fixture(params=["shared", "folder"])
def host(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    monkeypatch.setattr(collector, "PAUSE_S", 0.1)
    monkeypatch.setattr(collector, "PAUSE_PER_WORK", 0)
    monkeypatch.setattr(collector, "RETRY_S", 0.01)
    host = Host(tmp_path, 1, free_port())
    if request.param == "folder":
        host.settings = msgspec.structs.replace(host.settings, stores=(str(host.folder / "images"),))
    host.start()
    yield host
    host.stop()


def test_a_service_names_its_pins_and_frees_what_a_removed_host_held(host: Host, tmp_path: Path) -> None:
    with closing(host.settings.open_blobs()) as blobs:
        closed_disk(blobs, host.folder / "disks" / "served")
        assert [*pins_of(blobs).values()] == ["h1"]
        blobs.records.put(*pins_of(blobs), b"")
        host.stop()
        host.start()
        wait_until(lambda: [*pins_of(blobs).values()] == ["h1"], 30.0, "a name")
        blobs.node = "h2"
        closed_disk(blobs, tmp_path / "lost")
        chunks = len([*blobs.providers.all[0].store.list("chunks/")])
        host.ask(protocol.ForgetHost("h2"))
        assert sorted(pins_of(blobs).values()) == ["h1", "h2"]
        for gone in ("h1", "h2"):
            host.ask(protocol.Change(ImageTask(Verb.UNPIN, source=gone)))
        assert [*pins_of(blobs).values()] == ["h1"]
        store = blobs.providers.all[0].store
        wait_until(lambda: len([*store.list("chunks/")]) == chunks // 2, 60.0, "a collection")


def test_a_collection_follows_a_drop_and_is_repeated_for_writers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collector, "PAUSE_S", 0.01)
    monkeypatch.setattr(collector, "PAUSE_PER_WORK", 0)
    monkeypatch.setattr(collector, "RETRY_S", 0.01)
    store = MemoryStore()
    blobs = Blobs([store])
    make_image(blobs, "a")
    blob = Catalogue(blobs).get("a").blob
    blobs.write(blob, 0, bytes(len(DATA)))

    def command() -> list[str]:
        collect(blobs)
        return ["true"]

    with closing(Collector(blobs, command, lambda: None)) as background:
        blobs.freed = background.freed
        with blobs.protecting():
            blobs.drop(blob, 1)
            wait_until(lambda: last_collection(blobs).number > 1, 30.0, "a second collection")
            assert any("chunks/" in key for key in [*store.objects])
        wait_until(lambda: not any("chunks/" in key for key in [*store.objects]), 30.0, "the room")


def test_pins_without_a_name_go_when_no_member_can_need_them(tmp_path: Path) -> None:
    store = MemoryStore()
    for node in ("h1", "h2", "gone"):
        closed_disk(Blobs([store]), tmp_path / node / "aside" / node)
    h1, h2 = (Blobs([store], node=node) for node in ("h1", "h2"))
    renew_pins(h1, [tmp_path / "h1"])
    with pytest.raises(Refused, match="disks on h2 may need"):
        orphans(h1, lambda: ["h1", "h2"])
    renew_pins(h2, [tmp_path / "h2"])
    assert [*orphans(h1, lambda: ["h1", "h2"]).values()] == [""]
    assert sorted(orphans(h1, lambda: ["h1"]).values()) == ["", "h2"]


def test_a_pin_that_a_commit_failed_to_release_goes_with_its_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blobs = Blobs([MemoryStore()], node="h1")
    closed_disk(blobs, tmp_path / "disk")

    def away(*_: object) -> None:
        raise StoreAway("the store is away")

    with closing(Mirror.open(tmp_path / "disk", blobs)) as mirror, monkeypatch.context() as patch:
        mirror.write(0, memoryview(b"new"))
        patch.setattr(blobs, "unpin", away)
        with pytest.raises(StoreAway):
            mirror.commit()
    assert len(pins_of(blobs)) == 2
    Mirror.delete(tmp_path / "disk", blobs)
    assert not pins_of(blobs)


def test_a_host_that_joins_again_releases_the_pins_of_disks_that_went_meanwhile(tmp_path: Path) -> None:
    h2 = Blobs([MemoryStore()], node="h2")
    closed_disk(h2, tmp_path / "dropped")
    release(h2, "h2")
    Mirror.delete(tmp_path / "dropped", h2)
    assert pins_of(h2)
    renew_pins(h2, [tmp_path])
    assert not pins_of(h2)


def test_a_host_that_joins_again_pins_what_is_left(tmp_path: Path) -> None:
    store = MemoryStore()
    h1, h2 = (Blobs([store], node=node) for node in ("h1", "h2"))
    closed_disk(h2, tmp_path / "collected")
    release(h1, "h2")
    assert release_removed(h1, "") == ("h2",)
    assert release_removed(h1, "h2") == ()
    closed_disk(h2, tmp_path / "left")
    release(h1, "h2")
    collect(h1)
    renew_pins(h2, [tmp_path])
    release_removed(h1, "h2")
    collect(h1)
    assert [*pins_of(h1).values()] == ["h2"]
    with closing(Mirror.open(tmp_path / "left", h2)) as mirror:
        assert h2.snapshot(mirror.base).read(0, 4) == b"left"


def test_what_a_removed_host_took_along_fails_no_collection(tmp_path: Path) -> None:
    home = MemoryStore("home")
    closed_disk(Blobs([MemoryStore()], records=home, node="h2"), tmp_path / "disk")
    h1 = Blobs([MemoryStore()], records=home, node="h1")
    release(h1, "h2")
    collect(h1)
    assert [*home.list("blobs/")]
    release_removed(h1, "h2")
    collect(h1)
    assert not [*home.list("blobs/"), *home.list("pins/")]


@pytest.mark.parametrize(
    ("node", "named", "said"),
    [
        ("h2", False, "luc host rm h2"),
        ("", False, "luc image gc --orphans"),
        ("h2", True, "luc image rm a"),
    ],
)
def test_a_collection_that_fails_says_what_to_do_and_blocks_no_other_host(
    tmp_path: Path, node: str, named: bool, said: str
) -> None:
    home, lost = MemoryStore("home"), MemoryStore()
    closed_disk(Blobs([lost], records=home, node=node), tmp_path / "disk")
    h1 = Blobs([MemoryStore()], records=home, node="h1")
    (pin,) = pins_of(h1)
    if named:
        Catalogue(h1).add("a", pin.split("/")[1])
    with pytest.raises(StoreFailed, match="cannot be read") as failure:
        collect(h1)
    assert said in failure.value.hint
    move_away(home, host="another")
    h1.records.delete([pin, "names/a"])
    assert collect(h1).objects


@pytest.mark.parametrize("end", ["removed", "removed before it was upgraded", "rebooted"])
def test_a_host_that_died_holds_up_no_collection_once_that_is_known(end: str) -> None:
    store = MemoryStore()
    h1, h2 = (Blobs([store], node=node) for node in ("h1", "h2"))
    with h2.protecting() as name:
        intent = store.objects[f"intents/{name}"]
    store.objects |= {"intents/a": intent, "collections/00000001": b'{"by":%b}' % intent}
    move_away(store, **({"host": "h2.example.org", "node": ""} if "upgraded" in end else {}))
    clear_dead(h1)
    release(h1, "h3")
    with pytest.raises(Refused, match="of h2 is collecting"):
        collect(h1)
    clear_dead(h2) if end == "rebooted" else release(h1, "h2")
    assert not collect(h1).waiting_for


def test_a_writer_whose_host_was_removed_publishes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(intents, "SHARED_S", 0.0)
    store = MemoryStore()
    h1, h2 = (Blobs([store], node=node) for node in ("h1", "h2"))
    with h2.protecting():
        blob = h2.create()
        move_away(store)
        release(h1, "h2")
        with pytest.raises(Refused, match="its host was removed"):
            h2.append(blob, b"x")
