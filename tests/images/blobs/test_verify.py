"""Verification reports damage and the affected images. Repair fixes what it can."""

from __future__ import annotations

import pytest

from lucos.common.errors import LucError
from lucos.images.blobs import Blobs, BlobSettings
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect
from lucos.images.blobs.maintenance.repair import repair
from lucos.images.blobs.maintenance.verify import verify
from support.images.memory_store import FaultyStore

SMALL = 4096
DATA = b"".join(bytes([number]) * SMALL for number in range(1, 9))


def two_images(stores: list[FaultyStore], replicas: int) -> Blobs:
    """`one` has DATA at version 2 and another first chunk at 3; `two` is a clone of its version 2."""
    blobs = Blobs(stores, BlobSettings(replicas=replicas))
    with blobs.protecting():
        blob = blobs.create(chunk_bytes=SMALL, codec="lz4")
        blobs.append(blob, DATA)
        blobs.write(blob, 0, b"x" * SMALL)
        Catalogue(blobs).add("one", blob)
        Catalogue(blobs).add("two", blobs.clone(blob, 2))
    return blobs


def check_all_reads(blobs: Blobs) -> None:
    catalogue = Catalogue(blobs)
    for reference, expected in (("one@2", DATA), ("one@3", b"x" * SMALL + DATA[SMALL:]), ("two", DATA)):
        version = catalogue.resolve(reference).version
        assert blobs.open(version.blob, version.number).read(0, len(DATA)) == expected


def key_of(blobs: Blobs, reference: str, index: int) -> str:
    version = Catalogue(blobs).resolve(reference).version
    (ref,) = blobs.open(version.blob, version.number).refs(index, 1)
    assert ref is not None
    return ref.key


def test_a_sound_store_is_sound() -> None:
    blobs = two_images([FaultyStore("a"), FaultyStore("b")], 2)
    verified = verify(blobs)
    assert verified.damages == verified.away == ()
    assert verified.objects == 2 * (9 + 4)


def test_damage_is_named_with_the_versions_concerned() -> None:
    store = FaultyStore("a")
    blobs = two_images([store], 1)
    first, second = key_of(blobs, "one@2", 0), key_of(blobs, "one@2", 1)
    store.objects[first] = store.objects[first][:-1] + b"?"
    del store.objects[second]
    found = {damage.key: damage for damage in verify(blobs).damages}
    assert found.keys() == {first, second}
    assert (found[first].provider, found[second].problem) == ("a", "it is missing")
    assert found[first].lost
    assert found[first].images == ("one@2", "two@1")
    assert found[second].images == ("one@2", "one@3", "two@1")


@pytest.mark.parametrize("change", [b"", b"cut", b"\0" * 20_000])
def test_a_damaged_tree_is_noticed_and_never_read_as_zeros(change: bytes) -> None:
    store = FaultyStore("a")
    blobs = two_images([store], 1)
    blob = Catalogue(blobs).get("one").blob
    key = f"blobs/{blob}/00000002"
    store.objects[key] = store.objects[key][:1024] + change
    fresh = Blobs([store])
    with pytest.raises(LucError, match="damaged"):
        fresh.open(blob, 2).read(0, len(DATA))
    (damage,) = verify(fresh).damages
    assert damage.key == key
    assert damage.images == ("one@2", "two@1")


def test_a_wrong_copy_is_replaced_from_a_right_one() -> None:
    stores = [FaultyStore("a"), FaultyStore("b")]
    blobs = two_images(stores, 2)
    blob = Catalogue(blobs).get("one").blob
    for store, key in ((stores[0], key_of(blobs, "two", 3)), (stores[0], f"blobs/{blob}/00000002")):
        store.objects[key] = bytes(len(store.objects[key]))
    del stores[0].objects[f"blobs/{blob}/00000003"]
    verified = verify(blobs)
    assert [damage.lost for damage in verified.damages] == [False] * 3
    repaired = repair(blobs, verified.damages)
    assert repaired.lost == ()
    assert verify(blobs).damages == ()
    assert stores[0].objects.keys() == stores[1].objects.keys()
    check_all_reads(Blobs(stores[:1]))


@pytest.mark.parametrize("lost", [0, 1, 2])
def test_a_lost_provider_is_made_good(lost: int) -> None:
    stores = [FaultyStore(name) for name in "abc"]
    blobs = two_images(stores, 2)
    stores[lost].objects.clear()
    repair(Blobs(stores, BlobSettings(replicas=2)))
    blobs = Blobs(stores, BlobSettings(replicas=2))
    check_all_reads(blobs)
    assert verify(blobs).damages == ()
    chunks = [key for store in stores for key in store.objects if key.startswith("chunks/")]
    assert len(chunks) == 2 * len(set(chunks)) == 18
    # So another one may be lost now.
    stores[(lost + 1) % 3].failing = True
    check_all_reads(Blobs(stores, BlobSettings(replicas=2)))


def test_a_provider_that_is_gone_permanently_leaves_the_list() -> None:
    stores = [FaultyStore(name) for name in "abc"]
    two_images(stores, 2)
    blobs = Blobs(stores[1:], BlobSettings(replicas=2))
    repair(blobs)
    check_all_reads(blobs)
    assert collect(blobs).objects == 0


def test_writing_the_same_data_again_heals_what_was_lost() -> None:
    store = FaultyStore("a")
    blobs = two_images([store], 1)
    key = key_of(blobs, "two", 3)
    store.objects[key] = b"?"
    assert repair(blobs, verify(blobs).damages).lost == (key,)
    blobs.append(blobs.create(chunk_bytes=SMALL, codec="lz4"), DATA)
    check_all_reads(blobs)


def test_a_provider_that_is_unreachable_is_said() -> None:
    stores = [FaultyStore("a"), FaultyStore("b")]
    blobs = two_images(stores, 2)
    stores[1].failing = True
    assert verify(blobs).away == ("b",)
