"""Runs each suite that has not passed on this source, and records the results in build/release-check."""

from __future__ import annotations

import argparse
import fcntl
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import IO

from suites import ROOT, Suite, load_suites

from lucos.common.atomic_files import write_durably

FOLDER = Path("build/release-check")
RESULTS = FOLDER / "results.json"
PASSED, FAILED, INTERRUPTED, NOT_RUN, PENDING = "passed", "failed", "interrupted", "not run", "pending"
# They change which tests run, in any suite.
COMMON_VARIABLES = {"LUC_DATA": "", "PYTEST_ADDOPTS": ""}
# A shell condition, and what is missing if it fails.
REQUIREMENTS = {
    "root": ('[ "$(id -u)" = 0 ]', "root"),
    "history": (
        '[ "$(git rev-parse --is-shallow-repository)" = false ]',
        "the commits of earlier releases (git fetch --unshallow)",
    ),
    "committed": ('[ -z "$(git status --porcelain)" ]', "all changes committed, as it tests a clone"),
    "memory": ("awk '/^MemTotal/ { exit $2 < 10 * 2^20 }' /proc/meminfo", "10 GiB of memory"),
    "minio": ("command -v minio && command -v mc", "minio and mc on PATH"),
}


@dataclass(frozen=True)
class Record:
    """The latest run of a suite. `failures` counts all failed runs with this `tree` and these `variables`."""

    tree: str
    variables: dict[str, str]
    result: str = PENDING
    detail: str = ""
    commit: str = ""
    started: str = ""
    duration_s: int = 0
    failures: int = 0


def git(*words: str, **variables: str) -> str:
    done = subprocess.run(["git", *words], env=os.environ | variables, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"error: the release check needs a git clone that it can write to: {done.stderr.strip()}")
    return done.stdout.strip()


def source_tree() -> str:
    """Git's hash of all files that it does not ignore, committed or not."""
    with tempfile.TemporaryDirectory() as folder:
        index = {"GIT_INDEX_FILE": f"{folder}/index"}
        git("read-tree", "HEAD", **index)
        git("add", "--all", **index)
        return git("write-tree", **index)


def missing_requirements(suite: Suite) -> list[str]:
    checks = (REQUIREMENTS[name] for name in suite.requires)
    return [what for test, what in checks if subprocess.run(test, shell=True, capture_output=True).returncode]


def count_tests(output: str) -> str:
    """The sum of pytest's summaries, such as `40 passed, 2 skipped`."""
    counts = Counter[str]()
    for summary in re.findall(r"^=* ?(\d+ \w+.*) in [\d.]+s", output, re.MULTILINE):
        for count, outcome in re.findall(r"(\d+) (passed|skipped)", summary):
            counts[outcome] += int(count)
    return ", ".join(f"{count} {outcome}" for outcome, count in counts.items())


class Results:
    """The records, as they apply to the current source."""

    def __init__(self) -> None:
        self.tree = source_tree()
        self.commit = git("rev-parse", "--short=8", "HEAD")
        if self.tree != git("rev-parse", "HEAD^{tree}"):
            self.commit += "-dirty"
        try:
            stored = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
            self._records = {name: Record(**fields) for name, fields in stored.items()}
        except (ValueError, TypeError, AttributeError) as error:
            sys.exit(f"error: {RESULTS} is damaged ({error}): delete it to run all suites again")

    def get(self, suite: Suite) -> Record:
        defaults = COMMON_VARIABLES | suite.variables
        changed = {key: os.environ[key] for key, it in defaults.items() if (os.environ.get(key) or it) != it}
        pending = Record(self.tree, changed)
        record = self._records.get(suite.name, pending)
        if record.tree != self.tree:
            return replace(pending, detail=f"its last run was on other source, at {record.commit}")
        if record.variables != changed:
            return replace(pending, detail="its last run had other variables")
        return record

    def update(self, suite: Suite, **fields: object) -> None:
        self._records[suite.name] = replace(self.get(suite), commit=self.commit, **fields)
        stored = {name: asdict(record) for name, record in self._records.items()}
        write_durably(RESULTS, json.dumps(stored, indent=2).encode(), 0o644)

    def row(self, suite: Suite) -> str:
        record = self.get(suite)
        notes = [record.detail, *(f"{key}={value}" for key, value in record.variables.items())]
        if record.failures and record.result != FAILED:
            notes.append(f"earlier failures: {record.failures}")
        duration = str(timedelta(seconds=record.duration_s)) if record.started else ""
        columns = f"{suite.name:18} {record.result:11} {record.commit:14} {duration:>8}"
        return f"{columns}  {'; '.join(filter(None, notes))}".rstrip()


class Runner:
    """Runs suites in their own sessions, so that a suite gets one SIGINT and no signal during its cleanup."""

    def __init__(self, results: Results, lock: IO[str]) -> None:
        self._results, self._lock = results, lock
        self._built: set[str] = set()
        self._interrupted = False
        signal.signal(signal.SIGINT, self._interrupt)
        signal.signal(signal.SIGTERM, self._interrupt)
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup
            signal.signal(signal.SIGHUP, self._interrupt)

    def _interrupt(self, *_: object) -> None:
        self._interrupted = True

    def run(self, suites: list[Suite]) -> None:
        results = self._results
        remaining = [suite for suite in suites if results.get(suite).result != PASSED]
        remaining.sort(key=lambda suite: results.get(suite).result == FAILED)
        for number, suite in enumerate(remaining, 1):
            if self._interrupted:
                return
            started = datetime.now(UTC).isoformat(timespec="seconds")
            # This record stays if the machine loses power.
            results.update(
                suite, result=INTERRUPTED, detail="or still running", started=started, duration_s=0
            )
            if missing := missing_requirements(suite):
                results.update(suite, result=NOT_RUN, detail=f"needs {' and '.join(missing)}")
            else:
                log = FOLDER / f"{suite.name}.log"
                say(f"[{number}/{len(remaining)}] {suite.name} is running, with its output in {log}")
                self._run_suite(suite, log)
            say(results.row(suite))

    def _run_suite(self, suite: Suite, log: Path) -> None:
        results, started_s = self._results, time.monotonic()
        with log.open("w") as output:
            status = self._build(suite, output) or self._call(suite.command(), suite, output)
        results.update(suite, duration_s=round(time.monotonic() - started_s), detail="")
        if self._interrupted:
            return
        if source_tree() != results.tree:
            sys.exit(
                f"error: the source changed during {suite.name}, so its result does not count: see git status"
            )
        if status:
            kept = log.replace(log.with_suffix(".failed.log"))
            results.update(
                suite, result=FAILED, detail=f"see {kept}", failures=results.get(suite).failures + 1
            )
        else:
            results.update(suite, result=PASSED, detail=count_tests(log.read_text(errors="replace")))

    def _build(self, suite: Suite, output: IO[str]) -> int:
        """Build each target once: a new package would have to be installed on the servers' disk again."""
        targets = sorted(set(suite.builds.split()) - self._built)
        status = self._call(["make", *targets], suite, output) if targets else 0
        if not status:
            self._built.update(targets)
        return status

    def _call(self, command: list[str], suite: Suite, output: IO[str]) -> int:
        with subprocess.Popen(
            command,
            env=suite.environment(),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
            pass_fds=[self._lock.fileno()],  # a suite outlives a check that is killed
        ) as process:
            while not self._interrupted:
                with suppress(subprocess.TimeoutExpired):
                    return process.wait(0.2)
            os.killpg(process.pid, signal.SIGINT)
            say(f"waiting for {suite.name} to clean up; kill -9 -{process.pid} stops it at once")
            return process.wait()


def say(text: str) -> None:
    with suppress(OSError):  # the terminal or the pipe may be gone
        print(text, flush=True)


def report(results: Results, suites: list[Suite]) -> bool:
    """Print the results. Returns whether all suites have passed."""
    say(f"\n{'SUITE':18} {'RESULT':11} {'COMMIT':14} DURATION")
    for suite in suites:
        say(results.row(suite))
    passed = sum(results.get(suite).result == PASSED for suite in suites)
    hint = "" if passed == len(suites) else ": make release-check runs the others"
    say(f"{passed} of {len(suites)} suites passed at {results.commit}{hint}")
    return passed == len(suites)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--status", action="store_true", help="only show the results")
    parser.add_argument("suites", nargs="*", help="default: all")
    asked = parser.parse_args()
    os.chdir(ROOT)
    suites = load_suites(asked.suites)
    if not asked.status:
        FOLDER.mkdir(parents=True, exist_ok=True)
        with (FOLDER / "lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                sys.exit("error: a release check or its suite is still running here: see make release-status")
            Runner(Results(), lock).run(suites)
    sys.exit(not report(Results(), suites))


if __name__ == "__main__":
    main()
