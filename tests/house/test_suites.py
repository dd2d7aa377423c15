"""Every test is in a suite, and `make release-check` reports only what ran on this source."""

import ast
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib
from contextlib import contextmanager

import pytest
from documents import ROOT

from lucos.lab.processes import PATIENCE_S, wait_until

SUITES = tomllib.loads((ROOT / "tests/suites.toml").read_text())
TESTS = ROOT / "tests"
TABLE = """
[first]
description = ""
builds = "deb"
variables = { SEED = "1" }
run = "echo first$SEED$SUITE >>build/ran; echo '3 passed, 1 skipped in 0.1s'"

[broken]
description = ""
builds = "deb"
run = "echo broken >>build/ran; cat build/fixed; true"

[long]
description = ""
run = "echo long >>build/ran; [ -e build/fixed ] || .venv/bin/python long.py; true"

[clone]
description = ""
requires = ["committed"]
run = "echo clone >>build/ran"

[editor]
description = ""
run = "echo >>long.py"

[writer]
description = ""
builds = "deb"
run = "timeout 120 cp tests/story.py build/pipe"

[reader]
description = ""
run = "timeout 120 cat build/pipe; echo reader >>build/ran"
"""
LONG = """
import os, time
try:
    os.mkfifo("build/server")
    while True:
        time.sleep(0.05)
finally:
    open("build/server").read()
    os.remove("build/server")
"""


def files_of(script):
    for pattern in re.findall(r"\btests/[\w/.*-]+", script):
        paths = [*ROOT.glob(pattern)]
        assert paths, f"tests/suites.toml names {pattern}, which does not exist"
        for path in paths:
            yield from path.rglob("test_*.py") if path.is_dir() else [path]
    if "run-tests.sh 'slow or not slow'" in script:
        (ignored,) = re.findall(r"^collect_ignore = (\[[^]]*])", (TESTS / "conftest.py").read_text(), re.M)
        folders = ast.literal_eval(ignored)
        yield from (it for it in TESTS.rglob("test_*.py") if it.relative_to(TESTS).parts[0] not in folders)


def is_test_file(path):
    text = path.read_text()
    drives_servers = path.is_relative_to(TESTS / "servers") and path.name != "machines.py"
    has_tests = re.search(r"^((async )?def test_|class Test[A-Z])", text, re.MULTILINE)
    return path.name.startswith("test_") or has_tests or (drives_servers and '"__main__"' in text)


def test_every_test_file_belongs_to_a_suite():
    covered = {path for suite in SUITES.values() for path in files_of(suite["run"])}
    left_out = [
        str(it.relative_to(ROOT)) for it in TESTS.rglob("*.py") if it not in covered and is_test_file(it)
    ]
    assert not left_out, "add them to tests/suites.toml"


def test_every_wave_of_long_operations_belongs_to_one_suite():
    source = "".join(it.read_text() for it in TESTS.glob("servers/transfers/*.py"))
    waves = re.findall(r"^@wave\(.*?^def (\w+)", source, re.MULTILINE | re.DOTALL)
    named = re.findall(r'--waves "(.*?)"', "\n".join(suite["run"] for suite in SUITES.values()))
    assert sorted(waves) == sorted(" ".join(named).split())


def test_make_has_an_alias_for_each_suite_with_the_targets_of_the_table():
    aliases = {it: it for it in ("campaign", "campaign-servers", "explore", "fuzz", "histories-servers")}
    for target, name in (aliases | {f"test-{it}": it for it in SUITES}).items():
        steps = subprocess.run(["make", "-n", target], cwd=ROOT, capture_output=True, text=True, check=True)
        builds = SUITES[name].get("builds", "").split()
        found = [step in steps.stdout for step in ("setup-python.sh", "image build mini", "build-deb.sh")]
        assert found == [bool(builds), "image" in builds, "deb" in builds], target


def test_the_manual_and_ci_name_only_suites_that_exist():
    for path in (ROOT / ".ci/run", ROOT / "README.md", *ROOT.glob("docs/**/*.md")):
        assert {*re.findall(r"SUITE=([\w-]+)", path.read_text())} <= {*SUITES, "name"}, path


class Checkout:
    """The real Makefile and runner, with small suites."""

    def __init__(self, root):
        self.root, self.build = root, root / "build"
        files = {
            ".gitignore": "build\n__pycache__\n",
            "long.py": LONG,
            "tests/suites.toml": TABLE,
            ".venv/bin/python": f'#!/bin/sh\nexec "{sys.executable}" "$@"',
            "scripts/build-deb.sh": "#!/bin/sh\necho deb >>build/ran; [ ! -e build/full ]",
            **{f"scripts/setup-{it}.sh": "#!/bin/sh" for it in ("system", "python", "page")},
            "build/ran": "",
            "docs/reference/page.md": "",
            "scripts/generate_docs.py": "import release_record; print(release_record.manual_table())",
            "tests/story.py": "",
        }
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
            (root / name).chmod(0o755)
        for name in (
            "Makefile",
            "scripts/suites.py",
            "scripts/release_check.py",
            "scripts/release_record.py",
        ):
            shutil.copy(ROOT / name, root / name)
        self.sh("git init -q")
        self.head = self.commit()

    def start(self, line):
        return subprocess.Popen(
            ["env", "--default-signal", "bash", "-c", line],  # nohup ignores SIGHUP
            cwd=self.root,
            env={"PATH": os.environ["PATH"]},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def sh(self, line, *, fails=False):
        with self.start(line) as process:
            output, _ = process.communicate()
        assert bool(process.returncode) == fails, output
        return output

    def commit(self):
        self.sh("git add -A && git -c user.name=test -c user.email=test@example.org commit -qm test")
        return self.sh("git rev-parse HEAD")[:8]

    def ran(self):
        """What has run since the last call."""
        return self.sh("cat build/ran; : >build/ran").split()

    def records(self):
        return json.loads((self.build / "release-check/results.json").read_text())

    @contextmanager
    def cleaning_up(self, line, number):
        """Interrupt the suite `long` with a signal. Its cleanup lasts as long as the block."""
        with self.start(line) as make:
            try:
                wait_until((self.build / "server").exists, PATIENCE_S, "the suite's start")
            finally:
                os.killpg(make.pid, number)
            with (self.build / "server").open("w"):
                yield make
            make.communicate()


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


def test_a_suite_runs_by_its_name_or_its_alias(checkout):
    checkout.sh("make test SUITE=first && make -o deb test-first SEED=7")
    checkout.sh("make test-broken", fails=True)
    assert "did you mean first?" in checkout.sh("make test SUITE=frist", fails=True)
    assert checkout.ran() == ["deb", "first1", "first7", "deb", "broken"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP], ids=lambda it: it.name)
def test_an_interrupted_check_cleans_up_and_resumes(checkout, number):
    check = "exec make release-check SUITE='first broken long clone'"
    with checkout.cleaning_up(check, number) as make:
        os.killpg(make.pid, number)
        assert "is still running" in checkout.sh(check, fails=True)
    assert make.returncode
    assert not (checkout.build / "server").exists()
    assert checkout.ran() == ["deb", "first1", "broken", "long"]
    assert [it["result"] for it in checkout.records().values()] == ["passed", "failed", "interrupted"]

    report = checkout.sh(f"touch build/fixed; {check}")
    assert checkout.ran() == ["long", "clone", "deb", "broken"]
    assert re.search(rf"first +passed +{checkout.head} +0:\d\d:\d\d +3 passed, 1 skipped", report)
    assert re.search(r"broken +passed .* earlier failures: 1", report)
    assert "build/fixed" in (checkout.build / "release-check/broken.failed.log").read_text()


def test_a_result_counts_only_for_its_source_and_variables(checkout):
    status = "make release-status SUITE=first"
    checkout.sh("make release-check SUITE=first SEED=2")
    assert "other variables" in checkout.sh(status, fails=True)
    assert "other source" in checkout.sh(f"touch new.py; {status} SEED=2", fails=True)
    assert f"{checkout.head}-dirty" in checkout.sh("make release-check SUITE=first")
    checkout.commit()
    checkout.sh(status)

    assert "the source changed during editor" in checkout.sh("make release-check SUITE=editor", fails=True)
    assert "0 of 1" in checkout.sh("git checkout long.py; make release-status SUITE=editor", fails=True)


def test_only_suites_with_their_own_servers_run_beside_others(checkout):
    checkout.sh("mkfifo build/pipe; make release-check SUITE='reader clone writer' JOBS=2")
    assert checkout.ran() == ["deb", "reader", "clone"]


def test_a_suite_that_needs_the_machine_waits_until_it_is_alone(checkout):
    (checkout.root / "tests/suites.toml").write_text(TABLE.replace("[first]", "[first]\nalone = true"))
    checkout.sh("mkfifo build/pipe; make release-check SUITE='reader first writer' JOBS=2")
    assert checkout.ran() == ["deb", "reader", "first1"]


def test_a_changed_test_outdates_only_its_suite_and_a_document_none(checkout):
    status = "make release-status SUITE='first writer'"
    checkout.sh("make release-check SUITE='first writer'")
    checkout.sh(f"echo new | tee README.md docs/reference/page.md; {status}")
    report = checkout.sh(f"echo >>tests/story.py; {status}", fails=True)
    assert re.search(r"first +passed.*\nwriter +pending +its tests have changed", report)


def test_the_manual_shows_the_record_and_another_clone_continues_it(checkout):
    checkout.sh("make release-check SUITE='first broken'", fails=True)
    page = checkout.sh("make release-record")
    assert "1 of 7 suites passed" in page
    assert re.search(rf"`broken` \| {checkout.head} \| 0:\d\d:\d\d \| failed", page)
    assert "has not reached `long`" in page
    checkout.sh("rm -r build/release-check; make release-status SUITE=first")

    page = checkout.sh("touch new.py; make release-check SUITE=writer; make release-record")
    assert "1 of 7 suites passed" in page
    assert re.search(r"`first` .* passed on earlier source", page)

    page = checkout.sh("echo >>tests/story.py; make release-record")
    assert "0 of 7 suites passed" in page
    assert re.search(r"`writer` .* passed with earlier tests", page)


def test_a_suite_without_its_requirements_or_its_package_does_not_pass(checkout):
    checkout.sh("touch new.py build/full; make release-check SUITE='clone first'", fails=True)
    assert checkout.ran() == ["deb"]
    clone, first = checkout.records().values()
    assert (clone["result"], first["result"]) == ("not run", "failed")
    assert "all changes committed" in clone["detail"]
