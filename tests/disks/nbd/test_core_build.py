"""The compiled core is used only if it was built from the installed sources."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from lucos.api.answers import Status
from lucos.disks.nbd.core import build, library
from lucos.monitoring.doctor.checks.services import judge_core


def test_a_stale_build_is_not_loaded_and_doctor_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(build, "SOURCES", shutil.copytree(build.SOURCES, tmp_path / "core"))
    monkeypatch.setattr(library, "library", library.library.__wrapped__)
    assert build.library_path().exists()
    with (build.SOURCES / "ring.h").open("a") as source:
        source.write("\n")
    (finding,) = judge_core(library.unavailable.__wrapped__())
    assert finding.status == Status.WARNING
    assert "not built for this version" in repr(finding)
    assert "-m lucos.disks.nbd.core.build" in repr(finding)
    build.library_path().write_bytes(b"damaged")
    assert "cannot be loaded" in library.unavailable.__wrapped__().reason


def test_a_build_on_any_debian_runs_on_debian_12() -> None:
    versions = re.findall(rb"GLIBC_2\.(\d+)", build.library_path().read_bytes())
    assert max(map(int, versions)) <= 36
