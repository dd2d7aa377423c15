"""Mutation tests: a history finds each bug that once destroyed data or failed a migration.

Faults in code that the simulation replaces are left to the histories on the real store.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple
from unittest.mock import AsyncMock, patch

import pytest

from lucos.api import requests
from lucos.api.requests import REQUESTS
from lucos.cluster.join import leave
from lucos.disks.store import upkeep
from lucos.environments import durability
from lucos.environments.records import checkpoints
from lucos.environments.workflows import checkpoint, remove, terminate
from lucos.environments.workflows.disks import sealing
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
from support.history import draws, simulated
from support.history.draws import KINDS, RESTART
from support.history.runner import STEPS
from support.history.scale import Scale
from support.history.simulated import simulate
from support.images import store_history
from support.mutation import Change, mutate
from support.storage.volume_story import VM, Story

SEEDS_MAX = 500
SHORT_COPIES, LONG_COPIES = Scale(1000, 96, 1, 1000), Scale(1000, 96, 10, 10_000)
PLAIN, RESTARTS = [("", "")], [("", RESTART)]


class Fault(NamedTuple):
    """An injected bug, whose finding contains `said`. The search starts at `seed`, which once found it."""

    said: str
    seed: int
    changes: tuple[Change, ...]
    lived: Callable[[int], object] = simulate
    broken: str = "invariant"


def in_store(said: str, seed: int, *change: Any) -> Fault:
    return Fault(said, seed, (change,), store_history.lived)


def only(
    operations: str, kinds=KINDS, *, faults: bool = True, scale: Scale = SHORT_COPIES, **shares: float
) -> Callable[[int], object]:
    """Histories of few operations and kinds of VEs, which find a bug in few seeds. Commas fix their order."""
    words = f"run,{operations}".split(",") if "," in operations else [f"run {operations}"] * STEPS
    steps = [[REQUESTS[op] for op in step.split()] for step in words]

    def lived(seed: int) -> object:
        with patch.object(draws, "KINDS", kinds), patch.dict(simulated.FAULT_SHARES, shares):
            return simulate(2 * seed + faults, steps, scale)

    return lived


# These bugs need coincidences that few random histories have.


def _start_during_a_cut(_seed: int) -> None:
    story = Story()
    story.fault(story.home, "cut", 300.0)
    story.pass_time(15.0)
    for request in (requests.Kill(VM), requests.Start(VM, from_store=True)):
        story.type(request.op, request, [VM], story.others[0])


def _run_again_after_a_rollback(_seed: int) -> None:
    story = Story()
    story.do(requests.Stop(VM))
    story.take_out(story.home)
    story.recover_registry(kept_writes=0)
    story.type("run", requests.Run(story.ve), [VM])
    story.join()
    story.pass_time(60.0)


def _rollback_into_a_restore(lost_writes: int) -> None:
    story = Story("", RESTART)
    story.pass_time(10.0)
    story.do(requests.Checkpoint("a"))
    story.do(requests.Restore("a"), VM)
    story.write()
    story.recover_registry(story.registry_writes - lost_writes)
    story.type("restore", requests.Restore("a"), [VM])
    story.pass_time(90.0)


def _failover_after_a_rollback(lost_writes: int) -> None:
    story = Story("", RESTART)
    with patch.object(sealing, "all_upgraded", AsyncMock(return_value=False)):  # so it is uploaded
        story.do(requests.Suspend("a"))
    story.pass_time(10.0)
    story.do(requests.Resume("a"))
    story.write()
    story.pass_time(10.0)
    story.recover_registry(story.registry_writes - lost_writes)
    story.fault(story.home, "off", 60.0)
    story.pass_time(30.0)


_EXPIRES = (
    Preparations.connect,
    "self._connected.add(spec.id)",
    "self._connected.add(spec.id); "
    "self._calls.ask('nobody', UnderWay, 60.0, lambda _: self._world.send(NETWORKS, Unprepare(spec.id)))",
)

FAULTS = {
    "a prepared network expires after 60 s": Fault(
        "lacks the network",
        2,
        (_EXPIRES,),
        only("migrate", PLAIN, faults=False, scale=LONG_COPIES),
        "the list",
    ),
    "a prepared LAN port expires after 60 s": Fault("lacks the port", 84, (_EXPIRES,), broken="the list"),
    "a VM restarts without its disk": Fault(
        "lacks the writes",
        0,
        (
            (durability.may_roll_back, "vm.leased and (asked or", "vm.leased and (True or"),
            (Acquisition._without_hosts, "if replicated and", "if False and"),
        ),
        only("ps", RESTARTS, replica=0.3),
    ),
    "a VM restarts from a replica that is behind": Fault(
        "lacks the writes",
        0,
        (
            (
                durability.out_of_reach,
                "complete_replica and volume.complete_replica not in absent",
                "replicated",
            ),
            (Acquisition._without_hosts, "for how in ways:", "for how in (BEHIND,):"),
        ),
        only("ps", RESTARTS, replica=0.3),
    ),
    "the image of a stopped VM is read while its disk rests": Fault(
        "lacks what is on",
        1,
        ((transfers.store_images, "if not (names :=", "if True or not (names :="),),
        only("stop, store", PLAIN, faults=False),
    ),
    "a host that returns deletes its disk": Fault(
        "is nowhere",
        0,
        ((reports.duty, "volume.state is VolumeState.DELETED:", "volume.why in (Why.LOST, Why.REPLACED):"),),
        only("start", [("", f'{RESTART}\nrestart_from = "image"')]),
    ),
    "drain and leave do not wait for disks": Fault(
        "is nowhere",
        1,
        ((transfers._on_their_way, "return waits, stuck, resting", "return False, {}, []"),),
        only("stop, drain, depart", PLAIN, faults=False),
    ),
    "a VM on a silent host counts as stopped": Fault(
        "invariant 10",
        0,
        (
            (terminate.may_run, "if doubt}", "if False}"),
            (Acquisition._way_from_others, "if volume.state is VolumeState.OPEN and not", "if False and not"),
        ),
        _start_during_a_cut,
    ),
    "--keep-disks does not wait for the upload": Fault(
        "image",
        0,
        (
            (
                remove.gather_disks,
                "await wait_stored(ctx.calls, vms, ctx.progress, ctx.gone, patience_s=patience_s)",
                "{}",
            ),
            (Store._publish, "self._check_closed(volume)", "pass"),
        ),
        only("delete", PLAIN, faults=False),
    ),
    "a stale disk becomes the current one, and the live one is deleted": Fault(
        "is nowhere",
        0,
        (
            (
                reports.reported,
                "        if known is None:",
                "        if known and known.why is Why.LOST and known.state is VolumeState.STRANDED:\n"
                "            others = tuple(each for each in lineage.trash if each is not known)\n"
                "            lineage = _adopted(replace(lineage, trash=others), node, disk)\n"
                "            for live in lineage.trash[len(others) :]:\n"
                "                lineage = lineage.delete(live)\n"
                "        elif known is None:",
            ),
        ),
        only("start", [('durability = "host"', RESTART)]),
    ),
    "a restore drops VMs that were stopped": Fault(
        "has dropped",
        4,
        ((checkpoint._make, " or vm in off)", ")"),),
        only("stop, checkpoint, restore", PLAIN, faults=False),
    ),
    "checkpoints know a volume only by its name": Fault(
        "invariant 9",
        2,
        ((checkpoints.locate, "if name not in checkpoint.volumes:", "if True:"),),
        only("checkpoint, delete, restore", [('durability = "host"', RESTART)], faults=False),
    ),
    "disks that no record names are deleted as stale": Fault(
        "is nowhere",
        0,
        ((reports._unknown, "add(VolumeState.STRANDED,", "add(VolumeState.DELETED,"),),
        _run_again_after_a_rollback,
    ),
    "a repeated restore in place discards what was written in between": Fault(
        "is nowhere",
        4,
        ((reverts.revert_in_place, " and not volume.begun", ""),),
        _rollback_into_a_restore,
    ),
    "a host trusts its volumes' records after a recovery of the registry": Fault(
        "lacks the writes",
        3,
        ((Preparations.recheck_volumes, "if self.has_volumes:", "if False:"),),
        _failover_after_a_rollback,
    ),
    "what is set aside ages at each look": Fault(
        "is nowhere",
        2,
        ((Expiry._is_due, "now_s >= self._seen[key][1] + STEP_S", "True"),),
        only("delete", PLAIN, faults=False),
    ),
    "a disk expires that a checkpoint needs": Fault(
        "not whole",
        5,
        ((Expiry._tend, "volume.id in needed or ", ""),),
        only("checkpoint, delete, ps, ps, ps, ps, restore", PLAIN, faults=False),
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
        return finding.startswith(fault.broken) and fault.said in finding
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
