"""Pins between real image stores."""

import os
import socket
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest.mock import Mock

import pytest

from lucos.api.answers import ImageRow
from lucos.cli.commands.storage.image_sites import without_namesakes
from lucos.common.errors import AlreadyExists, Refused
from lucos.disks.guest.nvram import Nvram
from lucos.images.stores.base import StoreFull
from lucos.storage.copies import jobs, pinned, protocol, sender
from lucos.storage.copies.pinned import Alias
from lucos.storage.copies.protocol import Source
from lucos.storage.library import Library
from lucos.storage.source_fetch import fetched_version

CHUNK = 4096
ABOUT = {"firmware": "uefi", "memory_mib": "512"}


@pytest.fixture
def office(tmp_path):
    with closing(Library(tmp_path / "office")) as library:
        add(library, "till")
        yield library


@pytest.fixture
def shop(tmp_path):
    with closing(Library(tmp_path / "shop")) as library:
        yield library


def add(library, name, note="", **fields):
    data = [(index, os.urandom(CHUNK)) for index in range(0, 1500, 50)]
    blob = library.blobs.create(1500 * CHUNK, chunk_bytes=CHUNK, chunks=data, note=note)
    library.catalogue.add(name, blob, about=ABOUT, **fields)


def pin_of(library, reference="till"):
    pin = pinned.describe(library, reference, "office")
    assert jobs.run_pin_job(library, jobs.Keep(pin))
    return pin


def next_pin(library):
    library.blobs.write(library.catalogue.get("till").blob, 0, os.urandom(CHUNK))
    return pin_of(library)


def fetch(source, target, pin, sent=""):
    near, far = socket.socketpair()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(
            jobs.run_job, source, jobs.Send([Source(sent or pin.image, pinned=True)]), far.detach(), max
        )
        return jobs.run_job(target, jobs.ReceivePin(pin), near.detach(), max)


def data(library, reference):
    return library.open(reference).read(0, 2**30)


def names(library):
    return {image.name for image in library.catalogue.all()}


def test_a_pin_outlives_its_original_and_only_new_chunks_cross(office, shop):
    plain, variables = pin_of(office), {"uefi": zlib.compress(b"boot order")}
    Nvram(office.blobs).adopt(variables | {"tpm": zlib.compress(b"secret")}, office.open("till").version)
    first, second, expected = pin_of(office), next_pin(office), data(office, "till")
    office.clone("till", "cd", about={"cd": "yes"})
    assert len({it.digest for it in (plain, first, second, pin_of(office, "cd"))}) == 4
    office.remove("till")
    office.collect()
    assert [fetch(office, shop, it)[0].sent_bytes for it in (first, second)] == [30 * CHUNK, CHUNK]
    assert names(shop) == {first.image, second.image}
    image, version = shop.catalogue.resolve(second.image)
    assert (image.plain_about, Nvram(shop.blobs).of(image.name, version)) == (ABOUT, variables)
    assert data(shop, second.image) == expected
    with pytest.raises(Refused, match="is pinned"):
        shop.add_version(image, version, ABOUT, "")


def test_other_content_is_never_stored_and_the_next_source_completes_the_copy(office, shop, monkeypatch):
    pin, refs, write_leaves = pin_of(office), sender._refs, protocol.write_leaves
    add(office, "other")
    with pytest.raises(Refused, match="not the pinned version"):
        fetch(office, shop, pin, "other")

    def right_leaves(channel, snapshot):
        write_leaves(channel, office.open("till") if snapshot.blob == office.open("other").blob else snapshot)

    monkeypatch.setattr(protocol, "write_leaves", right_leaves)
    with pytest.raises(Refused, match="a chunk is not of the pinned version"):
        fetch(office, shop, pin, "other")
    assert not [*shop.blobs.records.home.list("chunks/")]
    monkeypatch.setattr(sender, "_refs", lambda snapshot, masks: refs(snapshot, {0: masks[0]}))
    with pytest.raises(Refused, match="a part of till is missing"):
        fetch(office, shop, pin)
    assert pin.image not in names(shop)
    monkeypatch.undo()
    shop.collect()
    assert fetch(office, shop, pin)[0].sent_bytes == 27 * CHUNK
    assert data(shop, pin.image) == data(office, "till")


def test_a_full_store_keeps_nothing(office, shop, monkeypatch):
    monkeypatch.setattr(shop.blobs.providers, "store", Mock(side_effect=StoreFull("full")))
    assert (fetch(office, shop, pin_of(office)), names(shop)) == ([], set())


def test_an_image_with_the_name_of_a_pin_is_not_taken_for_it(office, shop):
    add(shop, (pin := pin_of(office)).image)
    with pytest.raises(AlreadyExists):
        jobs.run_pin_job(shop, jobs.Keep(pin))


def offer(office, shop, download=""):
    fetch(office, shop, pin := next_pin(office))
    for _ in range(2):
        pinned.set_alias(shop, pin, Alias("till", ("shared",), download), ["anna"])
    assert data(shop, "till") == data(office, "till")
    return pin


@pytest.mark.parametrize("has_copy", [False, True])
def test_the_successor_of_the_origin_keeps_the_image_after_the_offer(office, shop, has_copy):
    if has_copy:
        pin = offer(office, shop)
    else:
        fetch(office, shop, pin := pin_of(office))
    for _ in range(2):
        jobs.run_pin_job(shop, jobs.SetAlias(pin, Alias("till"), (), is_origin=True))
    pinned.prune(shop, ())
    assert data(shop, "till") == data(office, "till")


def test_a_shop_keeps_few_versions_and_all_that_is_in_use(office, shop, monkeypatch):
    add(shop, "own")
    pins = [offer(office, shop) for _ in range(4)]
    pinned.prune(shop, {"till@1"})
    assert [version.number for version in shop.blobs.log(shop.catalogue.get("till").blob)] == [4, 3, 1]
    assert names(shop) == {"own", "till", *(pin.image for pin in pins)}
    monkeypatch.setattr(pinned, "UNNAMED_KEPT_S", 0)
    pinned.prune(shop, {pins[1].image})
    assert names(shop) == {"own", pins[1].image}


@pytest.mark.parametrize(
    ("note", "owner"), [("from till.qcow2", "root"), ("from office/till@1 (ab)", "anna")]
)
def test_an_offer_leaves_an_unrelated_or_private_image_alone(office, shop, note, owner):
    add(shop, "till", note, owner=owner)
    with pytest.raises(AlreadyExists, match="unrelated"):
        offer(office, shop)
    pinned.prune(shop, ())
    assert shop.open("till").number == 1


@pytest.mark.parametrize("note", ["from office/till@1 (ab)", "till, checksum 01"])
def test_an_offer_continues_an_earlier_copy_or_download(office, shop, note, monkeypatch):
    monkeypatch.setattr("lucos.storage.source_fetch.image_of", str)
    add(shop, "till", note)
    offer(office, shop, "till, checksum 02")
    pinned.prune(shop, ())
    assert fetched_version(shop, "till").number == 2


def test_each_offered_version_of_a_template_has_its_own_identity(office, shop):
    for identity in ("0000000a", "0000000b"):
        office.clone_as_version("till", "till", {}, f"template of shop.gold ({identity})")
        fetch(office, shop, pin := pin_of(office))
        pinned.set_alias(shop, pin, Alias("till"), ())
        assert shop.catalogue.resolve("till").image.about["template_id"] == identity
    pinned.prune(shop, ())
    assert "till" not in names(shop)


def test_the_copies_of_many_sites_share_a_row():
    listed = ["lyon/own", *(f"shop{number}/till" for number in range(200))]
    rows = [ImageRow(name, 1, 0, 0.0, {}, {}, None) for name in listed]
    assert [row.name for row in without_namesakes(rows)] == ["lyon/own", "shop0/till (+199 sites)"]
