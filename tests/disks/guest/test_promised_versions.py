"""Versions that were reported to a user survive later saves and drops."""

from __future__ import annotations

import pytest
from test_disks_of_nobody import DATA, Pair, attach
from test_guests import CHUNK, HostOfDisks
from test_guests import blobs as blobs
from test_guests import hosts as hosts

from lucos.disks.guest.attachment import Attach
from lucos.disks.guest.guest_disks import SAVED
from lucos.images.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue


def save(host: HostOfDisks, life: str, *values: int) -> int:
    for value in values:
        host.write(life, value)
        host.disks.save(life, DATA, DATA, host.disks.mirror(life))
    return host.disks.mirror(life).base.number


def first_byte(blobs: Blobs, version: int | str) -> int:
    return blobs.snapshot(Catalogue(blobs).resolve(f"{DATA}@{version}").version).read(0, 1)[0]


@pytest.mark.parametrize("command", ["restore", "revert"])
def test_what_a_disk_held_before_it_went_back_stays(hosts: Pair, blobs: Blobs, command: str) -> None:
    h1, _ = hosts
    attach(h1, "a")
    h1.write("a", 2)
    checkpoint = f"{DATA}@{h1.checkpoint('a', DATA)}"
    before = save(h1, "a", 3)
    h1.end("a", DATA)
    if command == "revert":
        h1.disks.images.revert(checkpoint)
        attach(h1, "b")
    else:
        h1.disks.attach(Attach("b", checkpoint, DATA))
    save(h1, "b", 4, 5, 6)
    assert first_byte(blobs, before) == 3


def test_saves_replace_only_saves(hosts: Pair, blobs: Blobs) -> None:
    h1, _ = hosts
    attach(h1, "a")
    Catalogue(blobs).tag(f"{DATA}@{save(h1, 'a', 2)}", "good")
    save(h1, "a", 3)
    snapshots = [h1.checkpoint("a", DATA, SAVED) for _ in range(4)]
    save(h1, "a", 4, 5)
    assert [first_byte(blobs, version) for version in ("good", *snapshots)] == [2, 3, 3, 3, 3]
    assert sum(version.interim for version in blobs.log(Catalogue(blobs).get(DATA).blob)) == 2


def test_neither_a_commit_nor_the_last_before_a_revert_is_a_handover(blobs: Blobs) -> None:
    blob = Catalogue(blobs).get("base").blob
    chunks = [(0, b"\2" * CHUNK)]
    # So does a mirror that moved while the store was away.
    blobs.commit(blob, chunks, base=2, epoch=1, writer=bytes(8))
    checkpoint = blobs.commit(blob, (), base=3, epoch=1).number
    blobs.fence(blob, 2)
    blobs.fence(blob, 3)
    blobs.succeed(blob, blobs.versions.get(blob, 2))
    assert blobs.versions.with_handovers(blob, checkpoint) == [4, 5]
