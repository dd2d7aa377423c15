"""The invariants hold in all interleavings of small systems. A violation prints its path and replay."""

from __future__ import annotations

import pytest

from lucos.simulator.explore.cases import CASES
from lucos.simulator.explore.explorer import Explorer
from lucos.simulator.explore.transcript import decode, story, tell


@pytest.mark.sample(1)
def test_invariants_hold_in_every_state(explored_case: str, explore_path: str | None) -> None:
    explorer = Explorer(CASES[explored_case]())
    if explore_path is not None:
        path = decode(explorer, explore_path)
        print(f"\n{story(explorer, path, len(path))}")
        return
    report = explorer.explore()
    print(report)
    assert report.finding is None, tell(explorer, report.finding)
    assert report.complete
