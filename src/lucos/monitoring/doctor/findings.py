"""Builds findings, and runs checks in parallel with a time limit."""

from __future__ import annotations

import time
from collections.abc import Mapping
from queue import Empty, SimpleQueue
from threading import Thread

import msgspec

from lucos.api.answers import Finding
from lucos.api.findings import Check, error, ok, warning
from lucos.common.errors import LucError

__all__ = ["Check", "error", "ok", "run_checks", "warning"]


def run_checks(node: str, checks: Mapping[str, Check], timeout_s: float) -> list[Finding]:
    """Run the checks in parallel; return findings in their order. A timeout or failure is a finding too."""
    answers: SimpleQueue[tuple[str, list[Finding]]] = SimpleQueue()

    def run(name: str, check: Check) -> None:
        try:
            found = list(check())
        except LucError as failure:
            found = [error(failure.message, failure.hint)]
        except Exception as failure:
            found = [warning(f"cannot be checked: {failure}", "")]
        answers.put((name, found))

    for name, check in checks.items():
        # Daemon threads, so that a hanging library cannot block the exit.
        Thread(target=run, args=(name, check), name=f"check {name}", daemon=True).start()
    found: dict[str, list[Finding]] = {}
    until_s = time.monotonic() + timeout_s
    while len(found) < len(checks):
        try:
            name, findings = answers.get(timeout=max(0.0, until_s - time.monotonic()))
        except Empty:
            break
        found[name] = findings
    late = [warning(f"no answer within {timeout_s:g} s", "run luc doctor again")]
    return [
        msgspec.structs.replace(finding, node=node, check=name)
        for name in checks
        for finding in found.get(name, late)
    ]
