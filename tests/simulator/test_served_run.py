"""`luc sim run --web`, as a process."""

from __future__ import annotations

from pathlib import Path

import pytest

from lucos.lab.processes import PATIENCE_S, wait_until
from support.web.page_link import linked


def test_a_visitor_steers_a_simulation_that_leaves_nothing_behind(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder: Path = tmp_path_factory.mktemp("s")
    monkeypatch.setenv("TMPDIR", str(folder))
    with linked(
        "sim", "run", "demo", "--set", "hosts=2", "--set", "vms.per_host=2", "--web", "--speed", "20"
    ) as ask:
        assert ask("stop", target="sim.vm1")[0]["ok"]
        wait_until(
            lambda: ask("vmwindow?state=stopped&fresh=true")["total"] == 1, PATIENCE_S, "the stop shows"
        )
        assert ask("start", target="sim.vm1")[0]["ok"]
        assert ask("launch", image=ask("images")["images"][0]["name"], name="shop")["running"] == 1
        assert "this cluster is simulated" in ask("doctor", everyone=True)["message"]
        assert ask("vmwindow?sort=id%0A")["kind"] == "InputError"
    assert not list(folder.iterdir())
