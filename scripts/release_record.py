"""The results of the release check: which source each holds for, and their table in the manual."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import tempfile
import threading
from dataclasses import asdict, dataclass, replace
from datetime import timedelta
from pathlib import Path

from suites import ROOT, Suite, load_suites

from lucos.common.atomic_files import write_durably

FOLDER = Path("build/release-check")
RESULTS = FOLDER / "results.json"
PUBLISHED = ROOT / "docs/reference/release-check.json"
PASSED, FAILED, INTERRUPTED, NOT_RUN, PENDING = "passed", "failed", "interrupted", "not run", "pending"
# They change which tests run, in any suite.
COMMON_VARIABLES = {"LUC_DATA": "", "PYTEST_ADDOPTS": ""}
NOT_SOURCE = ("docs", ":(glob)*.md", "tests")


@dataclass(frozen=True)
class Record:
    """The latest run of a suite. `tree` and `tests` are hashes of the source and of the suite's own tests.

    `failures` counts all failed runs with this `tree`, these `tests` and these `variables`.
    `tests_changed` is set when the record is published.
    """

    tree: str
    variables: dict[str, str]
    tests: str = ""
    result: str = PENDING
    detail: str = ""
    commit: str = ""
    started: str = ""
    duration_s: int = 0
    failures: int = 0
    tests_changed: bool = False

    @property
    def duration(self) -> str:
        return str(timedelta(seconds=self.duration_s)) if self.started else ""

    @property
    def notes(self) -> str:
        notes = [self.detail, *(f"{key}={value}" for key, value in self.variables.items())]
        if self.failures and self.result != FAILED:
            notes.append(f"earlier failures: {self.failures}")
        return "; ".join(filter(None, notes))


def git(*words: str, **variables: str) -> str:
    done = subprocess.run(["git", *words], env=os.environ | variables, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"error: the release check needs a git clone that it can write to: {done.stderr.strip()}")
    return done.stdout.strip()


def hash_files(without: tuple[str, ...] = ()) -> str:
    """Git's hash of the files that it does not ignore, committed or not."""
    with tempfile.TemporaryDirectory() as folder:
        index = {"GIT_INDEX_FILE": f"{folder}/index"}
        git("read-tree", "HEAD", **index)
        git("add", "--all", **index)
        if without:
            git("rm", "-rfq", "--cached", "--ignore-unmatch", *without, **index)
        return git("write-tree", **index)


def load_records(path: Path) -> dict[str, Record]:
    try:
        stored = json.loads(path.read_text()) if path.exists() else {}
        return {name: Record(**fields) for name, fields in stored.items()}
    except (ValueError, TypeError, AttributeError) as error:
        sys.exit(f"error: {path} is damaged ({error}): delete it to run all suites again")


def save_records(path: Path, records: dict[str, Record]) -> None:
    stored = {name: asdict(record) for name, record in records.items()}
    write_durably(path, f"{json.dumps(stored, indent=2)}\n".encode(), 0o644)


class Results:
    """The newest records of this checkout and of the manual, as they apply to the current source."""

    def __init__(self) -> None:
        self.all_files, self._source = hash_files(), hash_files(NOT_SOURCE)
        self.commit = git("rev-parse", "--short=8", "HEAD")
        if self.all_files != git("rev-parse", "HEAD^{tree}"):
            self.commit += "-dirty"
        both = [*load_records(PUBLISHED).items(), *load_records(RESULTS).items()]
        self._records = dict(sorted(both, key=lambda item: item[1].started))
        self._lock = threading.Lock()

    def _hash_tests(self, suite: Suite) -> str:
        paths = suite.test_paths()
        files = git("ls-tree", "-r", self.all_files, *paths) if paths else ""
        return hashlib.sha256(f"{suite.run}{suite.variables}{files}".encode()).hexdigest()[:16]

    def get(self, suite: Suite) -> Record:
        defaults = COMMON_VARIABLES | suite.variables
        changed = {key: os.environ[key] for key, it in defaults.items() if (os.environ.get(key) or it) != it}
        pending = Record(self._source, changed, self._hash_tests(suite))
        record = self._records.get(suite.name, pending)
        if record.tree != pending.tree:
            return replace(pending, detail=f"its last run was on other source, at {record.commit}")
        if record.tests != pending.tests:
            return replace(pending, detail=f"its tests have changed since {record.commit}")
        if record.variables != changed:
            return replace(pending, detail="its last run had other variables")
        return record

    def update(self, suite: Suite, **fields: object) -> None:
        with self._lock:
            self._records[suite.name] = replace(self.get(suite), commit=self.commit, **fields)
            save_records(RESULTS, self._records)

    def publish(self) -> None:
        records = {
            suite.name: replace(record, tests_changed=record.tests != self._hash_tests(suite))
            for suite in load_suites([])
            if (record := self._records.get(suite.name))
        }
        save_records(PUBLISHED, records)

    def row(self, suite: Suite) -> str:
        it = self.get(suite)
        return f"{suite.name:18} {it.result:11} {it.commit:14} {it.duration:>8}  {it.notes}".rstrip()


def manual_table() -> str:
    """The published records in Markdown. Only those with the source of the newest record count."""
    records, names = load_records(PUBLISHED), [suite.name for suite in load_suites([])]
    if not records:
        return "No suite has a record.\n"
    newest = max(records.values(), key=lambda record: record.started)
    rows, passed = ["| suite | commit | duration | result | notes |", "| --- " * 5 + "|"], 0
    for name in filter(records.__contains__, names):
        it = records[name]
        result = it.result
        if it.tree != newest.tree:
            result += " on earlier source"
        elif it.tests_changed:
            result += " with earlier tests"
        passed += result == PASSED
        notes = "" if it.result in (FAILED, INTERRUPTED) else it.notes
        rows.append(f"| `{name}` | {it.commit} | {it.duration} | {result} | {notes} |")
    parts = [f"**{passed} of {len(names)} suites passed** on the source of {newest.commit}.", "\n".join(rows)]
    if missing := [f"`{name}`" for name in names if name not in records]:
        parts.append(f"The check has not reached {', '.join(missing)}.")
    return "\n\n".join(parts) + "\n"
