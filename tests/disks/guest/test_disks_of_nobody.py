"""A data disk at the disk services of two hosts: empty at first, then wherever its VM is."""

from __future__ import annotations

import pytest
from test_guests import CHUNK, HostOfDisks
from test_guests import blobs as blobs
from test_guests import hosts as hosts

from lucos.actors.disks import Verb
from lucos.common.errors import Refused, UnknownObject
from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.guest_disks import SAVED
from lucos.disks.replication.durability import Durability
from lucos.images.blobs import CHUNK_BYTES, Blobs
from lucos.images.blobs.catalogue import Catalogue

GIB = 1 << 30
DATA = "data+disk"
Pair = tuple[HostOfDisks, HostOfDisks]


def attach(host: HostOfDisks, life: str, force: bool = False, image: str = "") -> None:
    host.disks.images.make(DATA, GIB, image)
    host.disks.attach(Attach(life, DATA, DATA, again=True, force=force, size_bytes=GIB))


def test_a_data_disk_keeps_what_was_written_on_any_host(hosts: Pair) -> None:
    h1, h2 = hosts
    attach(h1, "a")
    h1.qemu("a", f"write -P 7 {GIB - CHUNK} {CHUNK}")
    with pytest.raises(Refused, match="the host that had the disk data last still has what was written"):
        attach(h2, "b")
    h1.end("a", DATA)
    attach(h2, "b")
    assert h2.has("b", 7, GIB // CHUNK - 1)
    assert h2.has("b", 0, 0)


def test_a_data_disk_goes_back_to_a_snapshot(hosts: Pair) -> None:
    h1, _ = hosts
    attach(h1, "a", image="base")
    h1.write("a", 2)
    h1.disks.prepare("a", DATA, DATA)
    h1.disks.mark("a")
    saved = h1.disks.kept("a")
    h1.write("a", 3)
    images = h1.disks.images
    with pytest.raises(Refused, match="has yet to hand it over"):
        images.revert(f"{DATA}@{saved}")
    h1.end("a", DATA)
    latest = images.revert(DATA)
    assert saved < latest < images.revert(DATA)
    latest += 1
    assert images.revert(f"{DATA}@{saved}") == latest + 2
    attach(h1, "b")
    assert h1.has("b", 2, 0)
    assert h1.has("b", 1, 1)
    h1.end("b", DATA)
    h1.change(Verb.RENAME, "1+aside", DATA, "fence")
    with pytest.raises(UnknownObject):
        images.revert(DATA)


def test_the_store_gets_a_disk_in_the_background_and_keeps_the_last_of_these(
    hosts: Pair, blobs: Blobs
) -> None:
    h1, h2 = hosts
    saving = Durability(h1.disks, blobs)
    attach(h1, "a")
    for byte in (2, 3, 4):
        h1.write("a", byte)
        assert saving.unsaved(["a"])[0] == CHUNK_BYTES
        saving.save("a", DATA, DATA)
        saving.save("a", DATA, DATA)  # nothing is new
        assert saving.unsaved(["a"]) == (0, 0.0)
    notes = [version.note for version in blobs.log(Catalogue(blobs).get(DATA).blob)]
    assert notes.count(SAVED) == 1
    attach(h2, "b", force=True)
    assert h2.has("b", 4, 0)


def test_what_a_lost_host_had_is_given_up_when_that_is_asked_for(hosts: Pair) -> None:
    h1, h2 = hosts
    attach(h1, "a")
    h1.write("a", 2)
    attach(h2, "b", force=True)
    assert h2.has("b", 0, 0)
    h2.write("b", 4)
    assert not h1.end("a", DATA)  # it is back, and nothing of it counts
    h2.end("b", DATA)
    attach(h1, "c")
    assert h1.has("c", 4, 0)
