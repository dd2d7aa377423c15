"""`make test` runs pytest three times. Its last lines say which run failed, and why."""

import os
import re
import shutil
import subprocess
import sys

import pytest
from documents import ROOT

SCRIPT = "scripts/run-tests.sh"
PASSING = "def test_passes(): pass\n"
FAILING = "def test_fails(): assert 1 + 1 == 3\n"
# The test passes. The process that has printed so then exits with a failure.
DYING = "import atexit, os\n@pytest.mark.lab\ndef test_dies_later(): atexit.register(os._exit, 7)\n"


def run_tests(root, more):
    """The real script, pytest and report of failures, on one small test for each part."""
    (computing,) = re.findall(r"^COMPUTING=\(tests/\{(.*)\}\)", (ROOT / SCRIPT).read_text(), re.MULTILINE)
    _, start, hook = (ROOT / "tests/conftest.py").read_text().partition("def pytest_runtest_logreport")
    files = {
        "pytest.ini": "[pytest]\nmarkers = lab",
        ".venv/bin/pytest": f'#!/bin/sh\nexec "{sys.executable}" -m pytest -p xdist.plugin "$@"',
        "tests/conftest.py": f"import pytest\n{start}{hook}",
        "tests/test_processes.py": f"import pytest\n{PASSING}{more}",
        "tests/test_guests.py": f"import pytest\n@pytest.mark.lab\n{PASSING}",
    }
    for name in computing.split(","):
        files[f"tests/{name}" if name.endswith(".py") else f"tests/{name}/test_{name}.py"] = PASSING
    for name, text in (files | {SCRIPT: ""}).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
        (root / name).chmod(0o755)
    shutil.copy(ROOT / SCRIPT, root / SCRIPT)
    variables = {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run([root / SCRIPT, "not slow"], env=variables, capture_output=True, text=True)
    return done.returncode, done.stdout.splitlines()


@pytest.mark.slow
def test_a_run_that_passed_ends_with_its_duration(tmp_path):
    status, lines = run_tests(tmp_path, "")
    assert status == 0
    assert re.fullmatch(r"test: \d+ s", lines[-1])


@pytest.mark.slow
def test_a_failure_in_the_first_part_is_repeated_at_the_end(tmp_path):
    status, lines = run_tests(tmp_path, FAILING)
    assert (status, lines[-1]) == (1, "test: FAILED: without guests (exit status 1)")
    assert {"tests/test_processes.py::test_fails failed:", "E   assert (1 + 1) == 3"} <= {*lines[-18:]}


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="the lab's part needs root")
def test_a_part_that_dies_after_its_tests_passed_is_named(tmp_path):
    status, lines = run_tests(tmp_path, DYING)
    assert (status, lines[-1]) == (1, "test: FAILED: with real guests (exit status 7)")
