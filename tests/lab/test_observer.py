"""The observer tells a guest that has moved from one that runs twice."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from lucos.lab.campaign.observer import Observer
from lucos.lab.processes import PATIENCE_S, wait_until


@pytest.mark.parametrize(("late", "twice"), [(2, False), (3, True)])
def test_a_tick_that_is_read_late_is_no_second_run(tmp_path: Path, late: int, twice: bool) -> None:
    with closing(Observer({host: tmp_path / host for host in ("h1", "h2")}, ["a.b"])) as observer:
        for host, number in (("h1", 1), ("h2", 3), ("h1", late)):
            (tmp_path / host).mkdir(exist_ok=True)
            before = observer.last("a.b")
            with (tmp_path / host / "a.b.log").open("a") as log:
                log.write(f"tick {number} uptime=1.0 boot={'a' * 36}\r\n")
            wait_until(lambda before=before: observer.last("a.b") != before, PATIENCE_S, "the tick")
    assert bool(observer.ran_twice) is twice
