"""Researchers' laptops: `luc solve` and `luc sim` run where Python lacks the modules of Linux."""

from __future__ import annotations

import json
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from lucos.common.memory_usage import peak_rss_mb

CLUSTER = {
    "lucos": 1,
    "type": "PlacementProblem",
    "value": {
        "nodes": [{"name": "n1", "capacity": {"cpu": 2}}, {"name": "n2", "capacity": {"cpu": 2}}],
        "vms": [{"name": f"vm{n}", "demand": {"cpu": 1}, "node": "n1"} for n in range(3)],
    },
}
WITHOUT_LINUX = """
import sys
for name in ("tty", "termios", "fcntl", "resource", "pwd", "grp", "libvirt"):
    sys.modules[name] = None  # importing it fails
from lucos.cli.main import main
for arguments in sys.argv[1:]:
    try:
        main(arguments.split())
    except SystemExit as end:
        print("code", end.code)
"""


def test_they_run_without_the_modules_of_linux(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text(json.dumps(CLUSTER))
    commands = ["--help", "solve cluster.json", "sim run demo --set duration_s=20 -o demo"]
    shell = [sys.executable, "-c", WITHOUT_LINUX, *commands]
    done = subprocess.run(shell, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.stdout.count("code 0") == 3, done.stdout + done.stderr
    assert "vm0" in done.stdout or "vm1" in done.stdout or "vm2" in done.stdout
    summary = json.loads((tmp_path / "demo" / "summary.json").read_text())
    assert summary["peak_rss_mb"] is None
    assert summary["events"] > 0


def test_memory_is_told_in_the_unit_of_the_system(monkeypatch: pytest.MonkeyPatch) -> None:
    class Usage:
        ru_maxrss = 3 * 2**20

    monkeypatch.setattr(resource, "getrusage", lambda _: Usage)
    for system, peak_mb in (("linux", 3072.0), ("darwin", 3.0)):
        monkeypatch.setattr(sys, "platform", system)
        assert peak_rss_mb() == peak_mb
