"""docs/reference/python.md says which names are public, and what a release has offered stays."""

from __future__ import annotations

import re
import subprocess
import sys
import warnings
from importlib import import_module
from pathlib import Path

import pytest
from documents import ROOT

from lucos.compat.moved_modules import MOVED
from lucos.placement.interchange import Numbered

OFFERED, _, DEPRECATED = (ROOT / "docs" / "reference/python.md").read_text().partition("\n## Deprecated\n")


def _listed(text: str) -> dict[str, list[str]]:
    """The names of each module in the tables of `text`."""
    rows = re.findall(r"^\| `(lucos[\w.]*)` \|[^|]*\|([^|\n]*)\|$", text, re.MULTILINE)
    return {module: re.findall(r"`(\w+)`", names) for module, names in rows}


def test_packages_export_what_the_page_lists() -> None:
    offered, deprecated = _listed(OFFERED), _listed(DEPRECATED)
    sources = ROOT / "src"
    exporting = {
        ".".join(path.parent.relative_to(sources).parts)
        for path in sources.rglob("__init__.py")
        if re.search(r"^__all__", path.read_text(), re.MULTILINE)
    }
    for package in sorted(exporting):
        listed = offered.get(package, []) + deprecated.get(package, [])
        assert sorted(import_module(package).__all__) == sorted(listed), (
            f"{package} in docs/reference/python.md"
        )


def test_offered_names_give_no_warning() -> None:
    for module, names in _listed(OFFERED).items():
        assert [name for name in names if not hasattr(import_module(module), name)] == [], module


def test_deprecated_names_warn_the_line_that_uses_them() -> None:
    used = [(module, name) for module, names in _listed(DEPRECATED).items() for name in names]
    assert ("lucos.overlay", "Directory") in used
    for module, name in used:
        with pytest.warns(DeprecationWarning, match=f"{module}.{name} is deprecated") as seen:
            getattr(import_module(module), name)
        assert [warning.filename for warning in seen] == [__file__]


@pytest.mark.parametrize("old", MOVED)
def test_an_old_path_warns_and_has_the_same_objects(old: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, old, raising=False)
    with pytest.warns(DeprecationWarning, match=f"{old} is deprecated: import {MOVED[old][0]}"):
        module = import_module(old)
    home = vars(import_module(MOVED[old][0]))
    assert all(getattr(module, name) is home[name] for name in home if not name.startswith("_"))


def test_a_leftover_folder_does_not_hide_a_moved_package(tmp_path, monkeypatch):
    (tmp_path / "dvms" / "__pycache__").mkdir(parents=True)
    parent = import_module("lucos.resources")
    monkeypatch.setattr(parent, "__path__", [*parent.__path__, str(tmp_path)])
    monkeypatch.delitem(sys.modules, "lucos.resources.dvms", raising=False)
    with pytest.warns(DeprecationWarning, match="is deprecated"):
        assert import_module("lucos.resources.dvms").DvmsSettings


def test_released_names_can_be_imported() -> None:
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        for line in Path(__file__).with_name("released-names.txt").read_text().splitlines():
            path, *names = line.split()
            module = import_module(path)
            assert [name for name in names if not hasattr(module, name)] == [], path


def test_a_program_of_the_first_release_runs_and_is_told_what_to_change() -> None:
    program = """
from lucos.resources.dvms import DvmsSettings
from lucos.simulator.campaign import SimulatedCampaign
SimulatedCampaign(1, 1).run()
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert ran.returncode == 0, ran.stderr
    assert "<string>:2: DeprecationWarning: lucos.resources.dvms is deprecated" in ran.stderr
    assert "<string>:3: DeprecationWarning: lucos.simulator.campaign.SimulatedCampaign" in ran.stderr


def test_the_numbers_of_a_problem_keep_their_released_positions() -> None:
    assert Numbered.__match_args__[6:] == ("ongoing", "vm_numbers", "node_numbers")
