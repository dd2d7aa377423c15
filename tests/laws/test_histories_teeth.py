"""The histories bite: each fault that once destroyed data, put back into the code, breaks a law.

Some such faults lay in code that the simulation replaces, and have their tests in tests/images and tests/cli:
a data disk's promised version that the disk service dropped, `luc image rm` of an image in use,
`luc leave --force` deleting the folder of disks, and pins that blocked collections.
"""

from __future__ import annotations

import inspect
import textwrap
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from lucos.environments import checkpointing, checkpoints, protection, removal, termination
from lucos.environments.expiry import Expiry
from lucos.hypervisors.simulated_store import Store
from lucos.simulator.laws import LawBroken
from lucos.volumes import reports, transfers
from lucos.volumes.opening import Opening
from support.volume_history import lived

SEEDS_MAX = 500
Change = tuple[Callable[..., Any], str, str]


class Fault(NamedTuple):
    """`said` is in its finding. The search begins at `seed`, which found it when this was written."""

    said: str
    seed: int
    changes: tuple[Change, ...]


FAULTS = {
    "a VM restarts without its disk": Fault(
        "lacks the writes",
        3,
        (
            (protection.may_go_back, "vm.leased and (asked or", "vm.leased and (True or"),
            (Opening._without_hosts, "if replicated and", "if False and"),
        ),
    ),
    "a host that returns deletes its disk": Fault(
        "is nowhere",
        2,
        ((reports.duty, "volume.state is VolumeState.DELETED:", "volume.why in (Why.LOST, Why.REPLACED):"),),
    ),
    "drain and leave do not wait for disks": Fault(
        "is nowhere", 27, ((transfers._on_their_way, "return waits, stuck", "return False, {}"),)
    ),
    "a VM on a silent host counts as stopped": Fault(
        "law 10",
        35,
        (
            (termination.may_run, "if text}", "if False}"),
            (Opening._way, "if volume.state is VolumeState.OPEN and not frozen:", "if False:"),
        ),
    ),
    "--keep-disks does not wait for the upload": Fault(
        "image",
        26,
        (
            (removal.gather_disks, "await wait_stored(luc.calls, vms, tell, luc.gone)", "{}"),
            (Store._publish, "self._check_closed(source)", "pass"),
        ),
    ),
    "a stale disk becomes the current one, and the live one is deleted": Fault(
        "is nowhere",
        2,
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
        "has dropped", 116, ((checkpointing.make_checkpoint, " or vm in off)", ")"),)
    ),
    "checkpoints know a volume only by its name": Fault(
        "law 9", 35, ((checkpoints.locate, "if name not in checkpoint.volumes:", "if True:"),)
    ),
    "disks that no record names are deleted as stale": Fault(
        "is nowhere", 62, ((reports._unknown, "add(VolumeState.STRANDED,", "add(VolumeState.DELETED,"),)
    ),
    "what is set aside ages at each look": Fault(
        "is nowhere", 1, ((Expiry._is_due, "now_s >= self._seen[key][1] + STEP_S", "True"),)
    ),
    "a disk expires that a checkpoint needs": Fault(
        "not whole", 70, ((Expiry._tend, "volume.id in needed or ", ""),)
    ),
}


def mutate(monkeypatch: pytest.MonkeyPatch, function: Callable[..., Any], old: str, new: str) -> None:
    """Replace `old` in the source of a function, also for the modules that have imported it."""
    source = textwrap.dedent(inspect.getsource(function))
    assert old in source, f"{function.__qualname__} no longer says {old!r}: choose the fault anew"
    scope: dict[str, Any] = {}
    code = f"from __future__ import annotations\n{source.replace(old, new)}"
    exec(compile(code, function.__name__, "exec"), function.__globals__, scope)
    monkeypatch.setattr(function, "__code__", scope[function.__name__].__code__)


def finds(seed: int, said: str) -> bool:
    try:
        lived(seed)
    except LawBroken as broken:
        finding = str(broken).partition("\n")[0]
        print(f"seed {seed}: {finding[:200]}")
        return finding.startswith("law") and said in finding
    return False


@pytest.mark.parametrize("name", FAULTS)
def test_fault_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    fault = FAULTS[name]
    for change in fault.changes:
        mutate(monkeypatch, *change)
    seed = next((seed for seed in range(fault.seed, fault.seed + SEEDS_MAX) if finds(seed, fault.said)), None)
    assert seed is not None
    monkeypatch.undo()
    lived(seed)
