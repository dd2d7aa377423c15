"""Fixtures for tests of disk files."""

from __future__ import annotations

from pathlib import Path

import pytest
from disk_files import make_raw


@pytest.fixture(scope="module")
def raw(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("disks") / "disk.raw"
    make_raw(path)
    return path
