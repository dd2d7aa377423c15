"""Runs each suite that has not passed on this source, and records the results in build/release-check."""

from __future__ import annotations

import argparse
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import IO

from release_record import FAILED, FOLDER, INTERRUPTED, NOT_RUN, PASSED, Results, hash_files
from suites import ROOT, Suite, load_suites

from lucos.common.file_locks import try_lock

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


class Runner:
    """Runs suites in their own sessions, so that a suite gets one SIGINT and no signal during its cleanup."""

    def __init__(self, results: Results, lock: IO[str]) -> None:
        self._results, self._lock = results, lock
        self._built: set[str] = set()
        self._build_lock = threading.Lock()
        self._interrupted = False
        signal.signal(signal.SIGINT, self._interrupt)
        signal.signal(signal.SIGTERM, self._interrupt)
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup
            signal.signal(signal.SIGHUP, self._interrupt)

    def _interrupt(self, *_: object) -> None:
        self._interrupted = True

    def run(self, suites: list[Suite], jobs: int) -> None:
        results = self._results
        waiting = [suite for suite in suites if results.get(suite).result != PASSED]
        waiting.sort(key=lambda suite: results.get(suite).result == FAILED)
        total, running = len(waiting), dict[Future[None], Suite]()
        with ThreadPoolExecutor(jobs) as pool:
            while running or (waiting and not self._interrupted):
                suite = next((it for it in waiting if all(map(it.can_run_beside, running.values()))), None)
                if suite and len(running) < jobs and not self._interrupted:
                    waiting.remove(suite)
                    running[pool.submit(self._check, suite, f"{total - len(waiting)}/{total}")] = suite
                else:
                    # Python handles a signal that another thread has received only when this one wakes.
                    for ended in wait(running, 0.2, FIRST_COMPLETED).done:
                        ended.result()
                        say(results.row(running.pop(ended)))

    def _check(self, suite: Suite, position: str) -> None:
        results, started = self._results, datetime.now(UTC).isoformat(timespec="milliseconds")
        # This record stays if the machine loses power.
        results.update(suite, result=INTERRUPTED, detail="or still running", started=started, duration_s=0)
        if missing := missing_requirements(suite):
            results.update(suite, result=NOT_RUN, detail=f"needs {' and '.join(missing)}")
        else:
            log = FOLDER / f"{suite.name}.log"
            say(f"[{position}] {suite.name} is running, with its output in {log}")
            self._run_suite(suite, log)

    def _run_suite(self, suite: Suite, log: Path) -> None:
        results, started_s = self._results, time.monotonic()
        with log.open("w") as output:
            status = self._build(suite, output) or self._call(suite.command(), suite, output)
        results.update(suite, duration_s=round(time.monotonic() - started_s), detail="")
        if self._interrupted:
            return
        if hash_files() != results.all_files:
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
        with self._build_lock:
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
        print(f"{text}\n", end="", flush=True)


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
    parser.add_argument("--publish", action="store_true", help="only copy the results to the manual")
    parser.add_argument("--jobs", type=int, default=1, help="how many suites run at once")
    parser.add_argument("suites", nargs="*", help="default: all")
    asked = parser.parse_args()
    os.chdir(ROOT)
    suites = load_suites(asked.suites)
    if asked.publish:
        Results().publish()
        return
    if not asked.status:
        FOLDER.mkdir(parents=True, exist_ok=True)
        with (FOLDER / "lock").open("w") as lock:
            if not try_lock(lock):
                sys.exit("error: a release check or its suite is still running here: see make release-status")
            Runner(Results(), lock).run(suites, max(asked.jobs, 1))
    sys.exit(not report(Results(), suites))


if __name__ == "__main__":
    main()
