"""An agent leaves the unit of the disk service alone while systemd reloads it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from lucos.cluster.disk_service import UNIT_VARIABLE, DiskService
from lucos.common.errors import OperationFailed
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent

# It reloads until it is asked for the third time, and starts nothing.
SYSTEMCTL = """#!/bin/sh
echo "$1" >>"$0.log"
if [ "$(wc -l <"$0.log")" -lt 3 ]; then echo reloading; else echo failed; fi
"""


def test_the_unit_is_started_only_after_its_reload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "systemctl").write_text(SYSTEMCTL)
    (tmp_path / "systemctl").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv(UNIT_VARIABLE, "played.service")
    config = SimulatedAgent(SimulatedCluster.small(1, 1), "h1").config
    with pytest.raises(OperationFailed, match="did not start"):
        DiskService(replace(config, agent=replace(config.agent, state_dir=str(tmp_path)))).start()
    assert (tmp_path / "systemctl.log").read_text().split() == ["is-active"] * 3 + ["start"]
