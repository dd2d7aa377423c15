"""The storage histories find each fault that once lost data, when it is put back into the code."""

from __future__ import annotations

import pytest

from lucos.disks.replication.copy_counter import CopyCounter
from lucos.images import drive
from lucos.images.blobs import integrity
from lucos.images.blobs.maintenance import evacuation, scrub
from lucos.images.salvage import DiskExport
from lucos.storage.repository import notes
from lucos.storage.repository.target import Objects

SEEDS = 500
# Words of the finding, a seed that found the fault and at which the search starts, and the fault.
FAULTS = {
    "a leave trusts an earlier repair": (
        "the leave of",
        11,
        (evacuation.evacuate, "range(_FOLDERS)", "()"),
    ),
    "a replica alone makes a disk safe": (
        "called safe, but lost without",
        7,
        (CopyCounter.risks, "self._risk([version])", "''"),
    ),
    "background work fills the drive": (
        "background work made a write fail",
        5,
        (drive.reserve_bytes, "return ", "return 0 * "),
    ),
    "EIO on a pack counts as an unreachable target": (
        "does not restore",
        9,
        (Objects.get, "media_error(error)", "''"),
    ),
    "backups build on damage that a scrub has found": (
        "does not restore",
        9,
        (notes.damaged_slots, "return slots", "return {}"),
    ),
    "a restore trusts a damaged chunk of the store": (
        "a restored disk cannot be read",
        0,
        (integrity.intact, " if _is_intact(store, key)", ""),
    ),
    "a scrub does not read the store": (
        "called safe, but lost without",
        10,
        (scrub._read, "store.list(prefix), ", "(), "),
    ),
    "one bad chunk blocks an export": (
        "a salvage of",
        0,
        (DiskExport.__init__, "= salvage", "= False"),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_storage_fault_is_found(name: str, storage_history) -> None:
    words, first, change = FAULTS[name]

    def finds(seed: int) -> bool:
        try:
            storage_history(seed, [change])
        except AssertionError as error:
            print(finding := str(error).partition("\n")[0])
            return words in finding
        return False

    seed = next(filter(finds, range(first, first + SEEDS)), None)
    assert seed is not None
    storage_history(seed)  # passes without the fault
