"""The model check of the hand-over between sites, and the broken protocols that it must reject."""

from __future__ import annotations

import inspect
from collections import Counter
from itertools import combinations

import pytest

from lucos.simulator.explore.handover import SOURCE, TARGET, Case, Faults, HandoverExplorer
from lucos.sites.handover import ending, protocol
from lucos.volumes.lineage import Lineage

SINGLES = [(kind,) for kind in Faults._fields if kind != "crashes"]
PAIRS = [*combinations(Faults._fields, 2), ("cuts", "cuts"), ("crashes", "crashes")]


@pytest.mark.parametrize(
    "faults",
    [
        Faults(crashes=1),
        *(pytest.param(Faults(**Counter(kinds)), marks=pytest.mark.slow) for kinds in (*SINGLES, *PAIRS)),
    ],
    ids=str,
)
def test_one_site_runs_the_vm_with_all_its_writes(faults, request):
    if sum(faults) > 1 and not request.config.getoption("--explore-long"):
        pytest.skip("make explore checks pairs of faults")
    result = HandoverExplorer().explore(faults)
    print(result.states, "states")
    assert not result.violation, "\n".join((result.violation, *result.path))


CASES = {
    "the only VM": Case(temporary=True),
    "the first VM": Case(temporary=True, others=(SOURCE,)),
    "the last VM": Case(temporary=True, others=(TARGET,)),
    "a stopped VM": Case(temporary=True, stopped=True),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("kinds", [("crashes",), *SINGLES, *PAIRS], ids="+".join)
def test_a_whole_ve_ends_up_ordinary_in_one_site(case, kinds, request):
    if len(kinds) > 1 and not request.config.getoption("--explore-long"):
        pytest.skip("make explore checks pairs of faults")
    result = HandoverExplorer(CASES[case]).explore(Faults(**Counter(kinds)))
    print(result.states, "states")
    assert not result.violation, "\n".join((result.violation, *result.path))


@pytest.mark.parametrize(
    ("old", "new", "violation"),
    [
        ("standing is Standing.LEFT", "standing is not Standing.OWNER", "the VE is ordinary"),
        ("len(left) == len(peers)", "left and not peers", "the span remains"),
        ("await member.hand_history(heirs[0])", "pass", "the span remains"),
    ],
)
def test_a_broken_end_of_the_span_is_found(old, new, violation, monkeypatch):
    mutate(monkeypatch, ending, "shrink", old, new)
    assert violation in HandoverExplorer(Case(temporary=True)).explore(Faults()).violation


def mutate(monkeypatch, module, function, old, new):
    source, mutated = inspect.getsource(getattr(module, function)), {}
    assert old in source
    exec(source.replace(old, new), vars(module), mutated)
    monkeypatch.setattr(module, function, mutated[function])


OFFER, RECORD = "await cell.change_handover(offered)", "await cell.change_move(partial(_created, move))"
TELL = "await cell.tell(move, True)"
MUTATIONS = {
    "the source resumes when the target is silent": (
        Faults(cuts=1),
        "_departure_owner",
        TELL,
        f"try: {TELL}\n    except LucError: return Owner.HERE",
    ),
    "the source does not wait for the target": (Faults(), "_departure_owner", TELL, "pass"),
    "an abort only reads": (
        Faults(suspicions=1),
        "_departure_owner",
        "partial(aborted, move.key)",
        "lambda same: same",
    ),
    "a commit overwrites": (
        Faults(failovers=1),
        "depart",
        "partial(committed, move.key)",
        "lambda _: Handover(move.key, move.peer, True)",
    ),
    "the move precedes the offer": (
        Faults(suspicions=1),
        "depart",
        f"{OFFER}\n    {RECORD}",
        f"{RECORD}\n    {OFFER}",
    ),
    "an outcome can change": (Faults(), "_conclude", " and now.owner is None", ""),
    "another host forgets the move": (Faults(suspicions=1), "settle", " or role is Role.FOR_SILENT", ""),
    "an incomplete copy survives its source": (
        Faults(losses=1),
        "_arrival_owner",
        " and await cell.release_if_complete(move)",
        "",
    ),
    "an abort is not told": (Faults(cuts=1), "_may_close", "await cell.tell(move, False)", "pass"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTATIONS)
def test_a_broken_protocol_is_found(name, monkeypatch):
    faults, function, old, new = MUTATIONS[name]
    mutate(monkeypatch, protocol, function, old, new)
    result = HandoverExplorer().explore(faults)
    print(f"{name}: {result.violation}")
    assert result.violation


def test_a_failover_that_ignores_the_tombstone_is_found(monkeypatch):
    monkeypatch.setattr(Lineage, "claimed", lambda lineage: lineage)
    assert HandoverExplorer().explore(Faults(failovers=1)).violation == "the VM runs twice"
