"""Each example begins as its reader does: in an empty folder, with `luc` on the path and no lab."""

import os
import sys
from pathlib import Path

import pytest

from lucos.lab import lab_down


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.delenv("LUC_SOCKET", raising=False)


@pytest.fixture
def lab_name(monkeypatch):
    """The name of the lab that `luc lab up` makes and `luc` asks. There may be one of the usual name."""
    name = f"example{os.getpid()}"
    monkeypatch.setenv("LUC_LAB", name)
    yield name
    lab_down(name)
