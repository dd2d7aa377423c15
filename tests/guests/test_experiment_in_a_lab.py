"""An experiment with real guests is killed while they run, in a lab of its own and on a running LUC."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from guest_lab import GuestLab

from lucos.api import requests
from lucos.api.client import Client
from lucos.experiments import Results
from lucos.lab import lab_list, lab_state

FILE = """\
experiment = { name = "killed" }
sweep = { n = [1, 2] }
hosts = { count = 1, cpus = 1 }
ve = { name = "killed-experiment", image = "mini" }
vm = [{ name = "w", workload = "disk:1" }]
step = [
    { do = "wait", command = "test -s /disk/load" },
    { do = "local", command = "echo {{n}} >>begun; test $(wc -l <begun) != 2 || kill -9 $PPID" },
    { do = "exec", name = "product", command = "echo $((7 * {{n}}))" },
]
"""


def killed_and_finished(folder: Path, socket: str = "") -> str:
    """The name of the lab that the kill left behind."""
    file, out = folder / "killed.toml", folder / "out"
    file.write_text(FILE)
    command = [sys.executable, "-m", "lucos.cli", "experiment", "run", file, "-o", out, "--socket", socket]
    try:
        assert subprocess.run(command, check=False).returncode == -9
        made = json.loads((out / "made.json").read_text())
        assert Client(made["socket"]).call(requests.Ps("killed-experiment"))
    finally:
        again = subprocess.run(command, check=False)
    assert again.returncode == 0
    assert [row["product.value"] for row in Results(out).rows()] == [7, 14]
    assert (folder / "begun").read_text().split() == ["1", "2", "2"]
    return made["lab"]


def test_in_a_lab_of_its_own(tmp_path: Path) -> None:
    assert killed_and_finished(tmp_path) not in ("", *lab_list())


@pytest.mark.usefixtures("mini")
def test_on_a_running_luc(two_hosts: GuestLab, tmp_path: Path) -> None:
    socket = lab_state(two_hosts.name).host("h1").socket
    killed_and_finished(tmp_path, socket)
    assert "killed-experiment" not in [row.name for row in Client(socket).call(requests.Ves())]
