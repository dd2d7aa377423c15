"""`luc cluster recover` loses the store's records of a disk's creation."""

import pytest
from test_endings import FIRST, SECOND, VM
from test_guests import blobs as blobs
from test_guests import hosts as hosts

from lucos.disks.guest.attachment import Attach
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.maintenance.garbage_collection import collect


@pytest.mark.parametrize("replicated", [False, True])
def test_the_disk_starts_again_and_gets_checkpoints(hosts, blobs, replicated):
    h1, _ = hosts
    before = {*h1.keys("")}
    h1.disks.attach(Attach(FIRST, "base", VM, replicated=replicated))
    h1.write(FIRST, 2)
    data = h1.read(FIRST)
    h1.disks.end(FIRST, VM, "base")
    blobs.records.delete(sorted({*h1.keys("")} - before))
    h1.restart()
    h1.disks.attach(Attach(SECOND, "base", VM, again=True, former=FIRST, replicated=replicated))
    assert h1.read(SECOND) == data
    number = h1.checkpoint(SECOND, VM)
    collect(blobs)
    assert blobs.read(Catalogue(blobs).get(VM).blob, number, 0, len(data)) == data
