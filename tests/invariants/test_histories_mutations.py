"""Mutation tests: each bug that once destroyed data, put back into the code, violates an invariant.

Faults in code that the simulation replaces are left to the histories on the real store.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from lucos.cluster.join import leave
from lucos.disks.store import upkeep
from lucos.environments import durability
from lucos.environments.records import checkpoints
from lucos.environments.workflows import checkpoint, remove, terminate
from lucos.environments.workflows.disks.expiry import Expiry
from lucos.hypervisors.simulated.store import Store
from lucos.images.blobs import Blobs, pins
from lucos.images.blobs.maintenance import garbage_collection
from lucos.images.blobs.versions import Versions
from lucos.resources.host.preparations import Preparations
from lucos.simulator.invariants.cluster import InvariantViolated
from lucos.storage.library import Library
from lucos.volumes import reports, reverts, transfers
from lucos.volumes.acquisition import Acquisition
from support import volume_history
from support.images import store_history
from support.mutation import Change, mutate

SEEDS_MAX = 500


class Fault(NamedTuple):
    """An injected bug, whose finding contains `said`. The search starts at `seed`, which once found it."""

    said: str
    seed: int
    changes: tuple[Change, ...]
    lived: Callable[[int], object] = volume_history.lived


def in_store(said: str, seed: int, *change: Any) -> Fault:
    return Fault(said, seed, (change,), store_history.lived)


class _Forgetful(volume_history.History):
    """A history with frequent registry rollbacks, which leave disks that no record names."""

    def _choices(self) -> dict[Callable[[], None], float]:
        return super()._choices() | {self.recover_registry: 6}


def _forgetful(seed: int) -> None:
    history = _Forgetful(seed)
    history.live()
    history.end()


FAULTS = {
    "a VM restarts without its disk": Fault(
        "lacks the writes",
        12,
        (
            (durability.may_roll_back, "vm.leased and (asked or", "vm.leased and (True or"),
            (Acquisition._without_hosts, "if replicated and", "if False and"),
        ),
    ),
    "a VM restarts from a replica that is behind": Fault(
        "lacks the writes",
        12,
        (
            (durability.out_of_reach, " and volume.replica and volume.replica not in absent:", ":"),
            (Acquisition._without_hosts, 'for how in ("", BEHIND):', "for how in (BEHIND,):"),
        ),
    ),
    "the image of a stopped VM is read while its disk rests": Fault(
        "lacks what is on", 6, ((transfers.store_images, "if not (names :=", "if True or not (names :="),)
    ),
    "a host that returns deletes its disk": Fault(
        "is nowhere",
        3,
        ((reports.duty, "volume.state is VolumeState.DELETED:", "volume.why in (Why.LOST, Why.REPLACED):"),),
    ),
    "drain and leave do not wait for disks": Fault(
        "is nowhere", 72, ((transfers._on_their_way, "return waits, stuck", "return False, {}"),)
    ),
    "a VM on a silent host counts as stopped": Fault(
        "invariant 10",
        51,
        (
            (terminate.may_run, "if doubt}", "if False}"),
            (Acquisition._way_from_others, "if volume.state is VolumeState.OPEN and not", "if False and not"),
        ),
    ),
    "--keep-disks does not wait for the upload": Fault(
        "image",
        26,
        (
            (
                remove.gather_disks,
                "await wait_stored(ctx.calls, vms, tell, ctx.gone, patience_s=patience_s)",
                "{}",
            ),
            (Store._publish, "self._check_closed(source)", "pass"),
        ),
    ),
    "a stale disk becomes the current one, and the live one is deleted": Fault(
        "is nowhere",
        3,
        (
            (
                reports.reported,
                "        if known is None:",
                "        if known and known.why is Why.LOST and known.state is VolumeState.STRANDED:\n"
                "            others = tuple(each for each in lineage.aside if each is not known)\n"
                "            lineage = _adopted(replace(lineage, aside=others), node, disk)\n"
                "            for live in lineage.aside[len(others) :]:\n"
                "                lineage = lineage.delete(live)\n"
                "        elif known is None:",
            ),
        ),
    ),
    "a restore drops VMs that were stopped": Fault(
        "has dropped", 137, ((checkpoint.make_checkpoint, " or vm in off)", ")"),)
    ),
    "checkpoints know a volume only by its name": Fault(
        "invariant 9", 65, ((checkpoints.locate, "if name not in checkpoint.volumes:", "if True:"),)
    ),
    "disks that no record names are deleted as stale": Fault(
        "is nowhere",
        49,
        ((reports._unknown, "add(VolumeState.STRANDED,", "add(VolumeState.DELETED,"),),
        _forgetful,
    ),
    "a repeated restore in place discards what was written in between": Fault(
        "is nowhere", 32, ((reverts.revert_in_place, " and not volume.begun", ""),), _forgetful
    ),
    "a host trusts its volumes' records after a recovery of the registry": Fault(
        "lacks the writes",
        127,
        ((Preparations.recheck_volumes, "if self.has_volumes:", "if False:"),),
        _forgetful,
    ),
    "what is set aside ages at each look": Fault(
        "is nowhere", 7, ((Expiry._is_due, "now_s >= self._seen[key][1] + STEP_S", "True"),)
    ),
    "a disk expires that a checkpoint needs": Fault(
        "not whole", 73, ((Expiry._tend, "volume.id in needed or ", ""),)
    ),
    "saves drop what a data disk held before a restore": in_store(
        "is lost: image data+disk has no version",
        1,
        Versions.replaced_by,
        "if not version.follows:",
        "if False:",
    ),
    "luc image rm removes the disk of a VM that runs": in_store(
        "no image shop.",
        1,
        Library.check_unused,
        "generations.is_taken(name):",
        "generations.is_taken(name) and not generations.is_open(name):",
    ),
    "luc cluster leave --force deletes the disks": in_store(
        "join with the disks of", 1, leave._clear, "path.name in kept or ", ""
    ),
    "pins of a removed host stay for ever": in_store(
        "pins/", 0, upkeep.release, "mark_removed(blobs, node)", "pass"
    ),
    "pins of a removed host go at once": in_store(
        "join with the disks of",
        1,
        pins.mark_removed,
        "blobs.records.put(key + REMOVED, node.encode())",
        "pass",
    ),
    "checkpoints start no collection": in_store("by itself", 2, Blobs.drop, "self.freed()", "pass"),
    "a collection that failed blocks later ones": in_store(
        "is collecting", 0, garbage_collection.clear_dead, "if not record.done and", "if False and"
    ),
}


def finds(seed: int, fault: Fault) -> bool:
    try:
        fault.lived(seed)
    except InvariantViolated as broken:
        finding = str(broken).partition("\n")[0]
        print(f"seed {seed}: {finding[:200]}")
        return finding.startswith("invariant") and fault.said in finding
    return False


@pytest.mark.parametrize("name", FAULTS)
@pytest.mark.sample(3)
def test_fault_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    fault = FAULTS[name]
    for change in fault.changes:
        mutate(monkeypatch, *change)
    seed = next((seed for seed in range(fault.seed, fault.seed + SEEDS_MAX) if finds(seed, fault)), None)
    assert seed is not None
    monkeypatch.undo()
    fault.lived(seed)
